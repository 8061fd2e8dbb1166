//! Prints the results.

use std::fmt;

use anyhow::{Result, ensure};
use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use crate::script::Part;
use crate::tally::{Row, rows, share};
use crate::watch::{ModelCounters, Watched};

/// All values are per fork, minus the cost of the loop itself.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    count: u32,
    forks: Vec<Fork>,
    /// Differences between Xen and the model.
    differences: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Fork {
    what: &'static str,
    ways: Vec<Row>,
    exits: f64,
    /// Calls that affect page tables: those to Xen, and those of the model in both variants.
    xen: Paging,
    model: [Paging; 2],
}

/// Exits that affect page tables, and the entries that they update.
#[derive(Clone, Copy, Debug, Serialize)]
struct Paging {
    calls: f64,
    updates: f64,
}

impl Report {
    /// # Errors
    ///
    /// If the shell has not forked as often as expected.
    pub(crate) fn new(watched: &Watched, count: u32) -> Result<Self> {
        let [idle, work @ ..] = &watched.parts[..] else {
            unreachable!("each part is counted");
        };
        let mut forks = Vec::new();
        for (part, counted) in Part::ALL[1..].iter().zip(work) {
            let tally = &counted.tally;
            let made = tally.forks;
            ensure!(
                made == i64::from(count) && idle.tally.forks == 0,
                "the shell made {made} processes in {count} turns"
            );
            let paging = |asked: ModelCounters, idle: ModelCounters| {
                let asked = asked.since(idle);
                Paging {
                    calls: share(asked.calls, made),
                    updates: share(asked.updates, made),
                }
            };
            forks.push(Fork {
                what: part.name(),
                ways: rows(tally, &idle.tally),
                exits: share(tally.exits() - idle.tally.exits(), made),
                xen: paging(tally.paging, idle.tally.paging),
                model: [0, 1].map(|n| paging(counted.asked[n], idle.asked[n])),
            });
        }
        Ok(Self {
            count,
            forks,
            differences: watched.differences.clone(),
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for fork in &self.forks {
            writeln!(f, "{}\n{}", fork.table(), fork.paging_table())?;
        }
        match &self.differences[..] {
            [] => write!(f, "the model agrees with Xen on each request"),
            differences => write!(f, "the model differs: {}", differences.join("; ")),
        }
    }
}

impl Fork {
    fn table(&self) -> Table {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED);
        table.set_header([self.what, "exits to Xen", "in multicalls", "entries"]);
        for row in &self.ways {
            let figures = [row.exits, row.listed, row.entries];
            table.add_row(cells(&row.way, figures));
        }
        table.add_row(cells("all", [self.exits, 0.0, 0.0]));
        for column in table.column_iter_mut().skip(1) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    }

    fn paging_table(&self) -> Table {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED);
        table.set_header(["its page tables", "exits", "entries"]);
        for (name, paging) in [
            ("Xen, as Debian's kernel asks it", self.xen),
            ("the model, a call for each update", self.model[0]),
            (
                "the model, updates kept until they are needed",
                self.model[1],
            ),
        ] {
            let figures = [paging.calls, paging.updates];
            table.add_row(cells(name, figures));
        }
        for column in table.column_iter_mut().skip(1) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    }
}

fn cells<const N: usize>(name: &str, figures: [f64; N]) -> Vec<String> {
    let figure = |figure: f64| match figure {
        0.0 => String::new(),
        figure => format!("{figure:.1}"),
    };
    std::iter::once(name.to_owned())
        .chain(figures.map(figure))
        .collect()
}
