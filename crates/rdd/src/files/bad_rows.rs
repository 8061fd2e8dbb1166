//! The rows that readers skip.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::Row;
use crate::files::file_system::invalid_data;
use crate::files::listing::InputFile;
use crate::files::text_input::TextInput;
use crate::plan::accumulator::Accumulator;
use crate::plan::context::Context;
use crate::plan::rdd::Rdd;
use crate::storage::task::Halt;

/// Counts the rows that readers have skipped, and finds them again. A row is counted once, even if
/// several jobs read it.
///
/// An action still fails if all rows of an input are bad, or more than [`Self::at_most`] allows. A
/// save then publishes nothing.
///
/// ```
/// # let (context, directory) = (rdd::Context::local(2)?, tempfile::tempdir()?);
/// # let path = directory.path().join("numbers.jsonl");
/// std::fs::write(&path, "1\ntwo\n3\n")?;
/// let bad = rdd::BadRows::new(&context);
/// let options = rdd::ReadOptions::default().skip_bad_rows(&bad);
/// assert_eq!(context.read_json_lines_with::<u32>(&path, &options)?.collect()?, [1, 3]);
/// assert_eq!(bad.count(), 1);
/// assert_eq!(bad.rows().map(|row| (row.line, row.text)).collect()?, [(2, "two".into())]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct BadRows {
    context: Context,
    pub(super) limit: Option<u64>,
    counts: Accumulator<BadRowCounts>,
    /// For each reader, a function that creates the dataset of its bad rows.
    readers: Arc<Mutex<Vec<FindBadRows>>>,
}

/// Counts by reader and partition.
type BadRowCounts = BTreeMap<(usize, usize), Tally>;
type FindBadRows = Box<dyn Fn(&Context) -> Rdd<BadRow> + Send + Sync>;

/// The rows that a task has read.
#[derive(Clone, Copy, Debug, Default, Row)]
pub(super) struct Tally {
    pub(super) good: u64,
    pub(super) bad: u64,
}

/// The counts of one reader.
#[derive(Clone)]
pub(super) struct Counter {
    reader: usize,
    counts: Accumulator<BadRowCounts>,
}

impl Counter {
    pub(super) fn report(&self, partition: usize, tally: Tally) {
        self.counts.add([((self.reader, partition), tally)].into());
    }

    /// Returns what is wrong if too many of the rows that were read so far are bad.
    pub(super) fn judge(&self, partitions: usize, limit: Option<u64>) -> Option<String> {
        let counts = self.counts.value();
        let own = counts.range((self.reader, 0)..(self.reader + 1, 0));
        let tallies = Vec::from_iter(own.map(|(_, tally)| tally));
        let bad: u64 = tallies.iter().map(|tally| tally.bad).sum();
        let are_all_bad = tallies.len() == partitions && tallies.iter().all(|it| it.good == 0);
        let problem = match limit {
            Some(limit) if bad > limit => format!("{bad} rows are bad, and at most {limit} may be"),
            None if bad > 0 && are_all_bad => format!("all {bad} rows are bad"),
            _ => return None,
        };
        Some(format!(
            "{problem}: see their reasons in BadRows::rows, or allow them with BadRows::at_most"
        ))
    }
}

/// A row that a reader could not convert.
#[derive(Clone, Debug, PartialEq, Eq, Row)]
#[non_exhaustive]
pub struct BadRow {
    /// The path of its file.
    pub file: String,
    /// Its first line, or its row in a Parquet file. Both count from 1.
    pub line: u64,
    /// Why it was rejected.
    pub reason: String,
    /// The row as the file has it. It is empty for Parquet, and may be for text that is not UTF-8.
    pub text: String,
}

impl BadRows {
    /// Creates a counter for the datasets of `context`.
    pub fn new(context: &Context) -> Self {
        // Merge by maximum: a partition may be read repeatedly, or only in part by `take`.
        let merge = |all: &mut BadRowCounts, new: BadRowCounts| {
            for (partition, count) in new {
                let known = all.entry(partition).or_default();
                known.good = count.good.max(known.good);
                known.bad = count.bad.max(known.bad);
            }
        };
        Self {
            context: context.clone(),
            limit: None,
            counts: context.accumulator(BadRowCounts::new(), merge),
            readers: Arc::default(),
        }
    }

    /// Sets how many rows of each input may be bad. It applies to readers that are created later.
    #[must_use]
    pub fn at_most(mut self, rows: u64) -> Self {
        self.limit = Some(rows);
        self
    }

    /// Returns the number of bad rows in the input that actions have read so far.
    pub fn count(&self) -> u64 {
        self.counts.value().values().map(|tally| tally.bad).sum()
    }

    /// Returns the bad rows of all datasets that have been created with this counter, to save or
    /// examine them. Its actions read the input again, so any number of rows may be bad.
    pub fn rows(&self) -> Rdd<BadRow> {
        let readers = self.readers.lock();
        let datasets = readers.iter().map(|find| find(&self.context));
        let all = datasets.reduce(|all, next| all.union(&next));
        all.unwrap_or_else(|| self.context.parallelize([], 1))
    }

    /// Registers a reader.
    pub(super) fn add_reader(&self, find: FindBadRows) -> Counter {
        let mut readers = self.readers.lock();
        readers.push(find);
        Counter {
            reader: readers.len() - 1,
            counts: self.counts.clone(),
        }
    }
}

impl fmt::Debug for BadRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BadRows")
            .field("counts", &self.counts)
            .finish_non_exhaustive()
    }
}

/// Where a row is.
#[derive(Clone, Copy)]
pub(crate) enum Place<'a> {
    /// An offset in a text.
    Text(&'a TextInput<'a>, u64),
    /// The number of a row in a Parquet file.
    #[cfg_attr(not(feature = "parquet"), expect(dead_code))]
    Table(&'a InputFile, u64),
}

impl Place<'_> {
    pub(crate) fn error(self, reason: &dyn Display) -> Halt {
        match self {
            Self::Text(text, offset) => text.error_at(offset, reason),
            Self::Table(file, row) => {
                let error = invalid_data(format!("row {row}: {reason}"));
                file.error(error).into()
            }
        }
    }

    pub(super) fn bad_row(self, bytes: &[u8], reason: &dyn Display) -> Result<BadRow, Halt> {
        let (file, line): (_, io::Result<u64>) = match self {
            Self::Text(text, offset) => (text.file, text.line_number(offset)),
            Self::Table(file, row) => (file, Ok(row)),
        };
        let text = String::from_utf8_lossy(bytes);
        Ok(BadRow {
            file: file.path.display().to_string(),
            line: line.map_err(|error| file.error(error))?,
            reason: reason.to_string(),
            text: text.trim_end_matches(['\r', '\n']).to_owned(),
        })
    }
}
