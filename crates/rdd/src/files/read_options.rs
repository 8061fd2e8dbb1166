//! The options of all readers.

use std::io;

use crate::Row;
use crate::files::bad_rows::BadRows;
use crate::files::condition::{Condition, Test, Tree};
use crate::files::layout::{Layout, invalid_input};
use crate::files::rule::{Epoch, Spelling, TimeZone};
use crate::row::schema::Leaf;

/// Options for reading rows, in any format.
///
/// A path such as `address.zip` names a nested field. That of a list also stands for its elements.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ReadOptions {
    pub(super) settings: Settings,
    pub(super) bad_rows: Option<BadRows>,
}

/// The options that the driver sends to its workers.
#[derive(Clone, Debug, Default, Row)]
pub(crate) struct Settings {
    pub(super) partitions: Option<usize>,
    pub(super) conditions: Vec<Tree<Test>>,
    pub(super) file_column: Option<String>,
    pub(super) skips_bad_rows: bool,
    pub(super) bad_rows_max: Option<u64>,
    optional_columns: Vec<String>,
    spellings: Vec<(String, Spelling)>,
    time_zone: Option<String>,
}

impl ReadOptions {
    /// Sets the number of partitions. The default is a multiple of the context's parallelism, or
    /// less for a small input, so that a partition has about 1 to 64 MiB of input.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn partitions(mut self, partitions: usize) -> Self {
        assert!(partitions > 0, "a dataset has at least one partition");
        self.settings.partitions = Some(partitions);
        self
    }

    /// Reads only the rows that meet `condition`, and the conditions of earlier calls.
    ///
    /// In a partition directory that it excludes, only the column names of each file are read.
    /// In Parquet it may also test stored columns, and row groups are then skipped by their
    /// statistics. The other formats refuse a column that is no directory, or that a file stores.
    pub fn filter(mut self, condition: Condition) -> Self {
        self.settings.conditions.push(condition.0);
        self
    }

    /// States that files may lack these columns. Their fields are then `None`, empty or their
    /// default. Any other missing column is an error.
    pub fn may_be_absent(mut self, fields: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.settings
            .optional_columns
            .extend(fields.into_iter().map(Into::into));
        self
    }

    /// Adds a column of this name, which has the path of each row's file.
    pub fn file_column(mut self, name: &str) -> Self {
        self.settings.file_column = Some(name.to_owned());
        self
    }

    /// States how the dates, times or timestamps of a field are written, as a pattern of
    /// [`chrono::format::strftime`] such as `%m/%d/%Y`.
    pub fn date_format(self, field: &str, pattern: &str) -> Self {
        self.spelled(field, Spelling::Date(pattern.to_owned()))
    }

    /// States how the numbers of a field are written. `example` is the number 1234.5 in that
    /// format, such as `$1,234.5` or `1.234,5 €`. A value may omit the currency and the separators
    /// of thousands.
    pub fn number_format(self, field: &str, example: &str) -> Self {
        self.spelled(field, Spelling::Number(example.to_owned()))
    }

    /// States that the dates or timestamps of a field are numbers, which count `unit` since 1970.
    pub fn epoch(self, field: &str, unit: Epoch) -> Self {
        self.spelled(field, Spelling::Epoch(unit))
    }

    /// States the zone of the dates and local times that are read as instants, such as a
    /// [`Timestamp`](crate::Timestamp). It is `UTC`, an offset such as `+02:00`, or with the
    /// feature `time-zones` a name such as `Europe/Berlin`. A time that the clocks of that zone
    /// skip or show twice makes its row a bad one.
    pub fn time_zone(mut self, zone: &str) -> Self {
        self.settings.time_zone = Some(zone.to_owned());
        self
    }

    /// Skips rows that cannot be converted, and counts them. By default they fail the action.
    pub fn skip_bad_rows(mut self, count: &BadRows) -> Self {
        self.settings.skips_bad_rows = true;
        self.settings.bad_rows_max = count.limit;
        self.bad_rows = Some(count.clone());
        self
    }

    fn spelled(mut self, field: &str, spelling: Spelling) -> Self {
        self.settings.spellings.push((field.to_owned(), spelling));
        self
    }
}

impl Settings {
    pub(super) fn names_columns(&self) -> bool {
        let names_fields = !self.optional_columns.is_empty() || !self.spellings.is_empty();
        names_fields || self.file_column.is_some() || self.time_zone.is_some()
    }

    /// Records in `layout` what the options say about its fields.
    pub(super) fn apply_to(&self, layout: &mut Layout) -> io::Result<()> {
        for path in &self.optional_columns {
            let slot = layout.find("may_be_absent", path)?;
            if !layout[slot].is_optional() {
                return Err(invalid_input(format!(
                    "may_be_absent names {path}, which is no Option: make it one, or give it \
                     #[row(default)]"
                )));
            }
            layout.slots[slot].may_be_absent = true;
        }
        for (path, spelling) in &self.spellings {
            let option = spelling.option();
            let slot = layout.innermost(layout.find(option, path)?);
            let slot = &mut layout.slots[slot];
            if slot.has_parser || !slot.leaf().is_some_and(|leaf| spelling.suits(leaf)) {
                return Err(invalid_input(format!(
                    "{option} names {path}, which has another type or its own parser: omit one"
                )));
            }
            slot.rule.get_or_insert_default().parser =
                Some(spelling.compile().map_err(invalid_input)?);
        }
        let Some(name) = &self.time_zone else {
            return Ok(());
        };
        let zone = TimeZone::new(name).map_err(invalid_input)?;
        for slot in &mut layout.slots {
            if slot.leaf().is_some_and(Leaf::is_instant) && !slot.has_parser {
                slot.rule.get_or_insert_default().zone = Some(zone);
            }
        }
        Ok(())
    }
}
