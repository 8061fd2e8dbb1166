//! The rows of the table.

use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use linux_guests::output::say;

use super::{format_per_million, seconds, with_thousands_separators};

/// A table of events, each with its total and its rate per million guest instructions.
pub(crate) struct Rows {
    table: Table,
    /// The number of guest instructions executed, if the engine counts them.
    instructions: Option<u64>,
}

impl Rows {
    pub(super) fn new(instructions: Option<u64>) -> Self {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED);
        table.set_header(["", "total", "per million instructions"]);
        Self {
            table,
            instructions: instructions.filter(|&count| count > 0),
        }
    }

    /// Begins a group of rows.
    pub(crate) fn heading(&mut self, text: &str) {
        self.table.add_row([&text.to_uppercase(), "", ""]);
    }

    pub(crate) fn text(&mut self, label: &str, value: &str) {
        self.table.add_row([label, value, ""]);
    }

    pub(crate) fn time(&mut self, label: &str, time: Duration) {
        self.text(label, &seconds(time));
    }

    pub(crate) fn count(&mut self, label: &str, count: u64) {
        let rate = self.instructions.map(|all| format_per_million(count, all));
        self.table.add_row([
            label,
            &with_thousands_separators(count),
            &rate.unwrap_or_default(),
        ]);
    }

    /// Adds a row for a rare event, unless its count is zero.
    pub(crate) fn count_if_any(&mut self, label: &str, count: u64) {
        if count > 0 {
            self.count(label, count);
        }
    }

    pub(super) fn print(self) {
        print(self.table);
    }
}

/// Prints a table with names in the first column and numbers in the others.
pub(super) fn print(mut table: Table) {
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    say(&table);
}
