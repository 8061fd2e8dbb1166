//! Common code of the row readers: options, splits, batching and bad-row counts.

use std::collections::BTreeMap;
use std::io;
use std::mem::needs_drop;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::data::Data;
use crate::files::condition::{Condition, Test, Tree};
use crate::files::file_system::{Location, invalid_data, map_concurrently, with_path};
use crate::files::listing::{InputFile, Listing};
use crate::files::partition_columns::stored_column_error;
use crate::files::row_type::{field_type, is_number, names_match};
use crate::plan::accumulator::Accumulator;
use crate::plan::context::Context;
use crate::plan::rdd::Rdd;
use crate::storage::batch::{BATCH_BYTES, Target, batch_length};
use crate::storage::task::{Halt, TaskContext};

/// The range of default split sizes.
const SPLIT_BYTES: Range<u64> = 1 << 20..64 << 20;

/// Options for reading rows, in any format.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ReadOptions {
    partitions: Option<usize>,
    bad_rows: Option<BadRows>,
    conditions: Vec<Tree<Test>>,
}

impl ReadOptions {
    /// Sets the number of partitions. The default is the context's parallelism, adjusted so that a
    /// partition has about 1 to 64 MiB of input.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn partitions(mut self, partitions: usize) -> Self {
        assert!(partitions > 0, "a dataset has at least one partition");
        self.partitions = Some(partitions);
        self
    }

    /// Reads only the rows that meet `condition`, and the conditions of earlier calls.
    ///
    /// In a partition directory that it excludes, only the column names of each file are read.
    /// In Parquet it may also test stored columns, and row groups are then skipped by their
    /// statistics. The other formats refuse a column that is no directory, or that a file stores.
    pub fn filter(mut self, condition: Condition) -> Self {
        self.conditions.push(condition.0);
        self
    }

    /// Skips rows that cannot be converted, and counts them. By default they fail the action.
    pub fn skip_bad_rows(mut self, count: &BadRows) -> Self {
        self.bad_rows = Some(count.clone());
        self
    }
}

/// Counts the rows that readers have skipped. A row is counted once, even if several jobs read it.
///
/// ```
/// # let (context, directory) = (rdd::Context::local(2)?, tempfile::tempdir()?);
/// # let path = directory.path().join("numbers.jsonl");
/// std::fs::write(&path, "1\ntwo\n3\n")?;
/// let bad = rdd::BadRows::new(&context);
/// let options = rdd::ReadOptions::default().skip_bad_rows(&bad);
/// assert_eq!(context.read_json_lines_with::<u32>(&path, &options)?.collect()?, [1, 3]);
/// assert_eq!(bad.count(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct BadRows {
    counts: Accumulator<BadRowCounts>,
    datasets: Arc<AtomicU64>,
}

/// Counts by dataset and partition.
type BadRowCounts = BTreeMap<(u64, usize), u64>;

impl BadRows {
    /// Creates a counter for the datasets of `context`.
    pub fn new(context: &Context) -> Self {
        // Merge by maximum: a partition may be read repeatedly, or only in part by `take`.
        let merge = |all: &mut BadRowCounts, new: BadRowCounts| {
            for (partition, count) in new {
                let known = all.entry(partition).or_default();
                *known = count.max(*known);
            }
        };
        Self {
            counts: context.accumulator(BadRowCounts::new(), merge),
            datasets: Arc::default(),
        }
    }

    /// Returns the number of bad rows in the input that actions have read so far.
    pub fn count(&self) -> u64 {
        self.counts.value().values().sum()
    }
}

/// Receives the rows of one task.
pub(crate) struct RowSink<'a, T> {
    task: &'a TaskContext<'a>,
    target: Target<'a, T>,
    /// The number of single rows that the task has not counted yet.
    uncounted: usize,
    batch: Vec<T>,
    bytes: usize,
    /// The number of bad rows skipped, or `None` if bad rows are errors.
    skipped: Option<u64>,
}

impl<'a, T> RowSink<'a, T> {
    fn new(task: &'a TaskContext<'a>, target: Target<'a, T>) -> Self {
        Self {
            task,
            target,
            uncounted: 0,
            batch: Vec::new(),
            bytes: 0,
            skipped: None,
        }
    }

    /// Adds a row. `bytes` is the row's size in the file, which serves as a cheap estimate of its
    /// size in memory.
    #[inline(always)]
    pub(crate) fn push(&mut self, row: T, bytes: usize) -> Result<(), Halt> {
        if const { needs_drop::<T>() }
            && let Target::Elements(sink) = &mut self.target
        {
            self.uncounted += 1;
            if self.uncounted == batch_length::<T>() {
                self.task
                    .count_records(std::mem::take(&mut self.uncounted))?;
            }
            return sink(row);
        }
        self.batch.push(row);
        self.bytes += bytes;
        if self.batch.len() == batch_length::<T>() || self.bytes > BATCH_BYTES {
            self.flush()?;
            self.batch.reserve_exact(batch_length::<T>());
        }
        Ok(())
    }

    /// Counts a bad row if skipping is enabled, and otherwise fails with `error`.
    pub(crate) fn reject(&mut self, error: &dyn Fn() -> Halt) -> Result<(), Halt> {
        *self.skipped.as_mut().ok_or_else(error)? += 1;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Halt> {
        self.bytes = 0;
        self.task
            .count_records(self.batch.len() + std::mem::take(&mut self.uncounted))?;
        if self.batch.is_empty() {
            return Ok(());
        }
        self.target.send(std::mem::take(&mut self.batch))
    }
}

/// A task's share of one file: the rows, or row groups, that start in `range`.
pub(crate) struct FileSplit<'a> {
    pub(crate) listing: &'a Listing,
    pub(crate) file: &'a InputFile,
    pub(crate) range: Range<u64>,
}

/// Returns the names of the columns that a file stores, as far as they can be read, or `None` if
/// it has only a header.
type StoredNames<'a> = &'a (dyn Fn(&InputFile) -> Option<Vec<String>> + Sync);

impl Context {
    pub(crate) fn read_rows<T: Data, F>(
        &self,
        operator: &'static str,
        location: &Location,
        options: &ReadOptions,
        stored_names: StoredNames<'_>,
        read: F,
    ) -> io::Result<Rdd<T>>
    where
        F: Fn(&FileSplit<'_>, &mut RowSink<'_, T>) -> Result<(), Halt> + Send + Sync + 'static,
    {
        let (files, condition) = self.files_and_condition(location, options, field_type::<T>)?;
        let listing = self.list_selected(files, condition, stored_names)?;
        Ok(self.read_listed(operator, listing, options, read))
    }

    /// Lists the files whose directories meet the condition.
    fn list_selected(
        &self,
        mut files: Vec<InputFile>,
        mut condition: Tree<Test>,
        stored_names: StoredNames<'_>,
    ) -> io::Result<Listing> {
        let tests = condition.leaves();
        if !tests.is_empty() {
            for column in files
                .iter_mut()
                .flat_map(|file| &mut file.partition_columns)
            {
                column.is_tested = tests
                    .iter()
                    .any(|test| names_match(&test.column, &column.name));
            }
            let have_rows = self.io_on_driver(|| {
                map_concurrently(&files, &|file| {
                    let Some(names) = stored_names(file) else {
                        return Ok(false);
                    };
                    let hidden = file.partition_columns.iter().find(|column| {
                        column.is_tested && names.iter().any(|name| names_match(name, &column.name))
                    });
                    let has_rows = file.version.length != Some(0);
                    hidden.map_or(Ok(has_rows), |column| {
                        Err(with_path(
                            &file.path,
                            &invalid_data(stored_column_error(&column.name)),
                        ))
                    })
                })
            })?;
            // A partitioned save without rows leaves one file, and no directory.
            let mut have_rows = have_rows.into_iter();
            files.retain(|_| have_rows.next() == Some(true));
        }
        let mut selected = Vec::new();
        for file in files {
            if condition.selects(&file)? {
                selected.push(file);
            }
        }
        Ok(Listing::of(selected))
    }

    /// Returns the driver's files and condition in every process. A directory has no type, so it
    /// takes that of its field.
    pub(crate) fn files_and_condition(
        &self,
        location: &Location,
        options: &ReadOptions,
        field_type: fn(&str) -> Option<&'static str>,
    ) -> io::Result<(Vec<InputFile>, Tree<Test>)> {
        let mut files = Listing::from_driver(self, location)
            .map_err(|error| with_path(&location.path, &error))?
            .files;
        let is_no_text = |name: &str| {
            is_number(name)
                || name == "bool"
                || name.starts_with("chrono::")
                || name.starts_with("uuid::")
        };
        for column in files
            .iter_mut()
            .flat_map(|file| &mut file.partition_columns)
        {
            if matches!(column.value.as_deref(), Some("" | "NULL"))
                && field_type(&column.name).is_some_and(is_no_text)
            {
                column.value = None;
            }
        }
        let mut condition = self.on_driver(|| Tree::All(options.conditions.clone()));
        for test in condition.leaves() {
            let mut directories = files.iter().flat_map(|file| &file.partition_columns);
            if directories.any(|column| names_match(&column.name, &test.column))
                && field_type(&test.column).is_some_and(is_number)
            {
                test.parse_number();
            }
        }
        Ok((files, condition))
    }

    pub(crate) fn read_listed<T: Data, F>(
        &self,
        operator: &'static str,
        listing: Listing,
        options: &ReadOptions,
        read: F,
    ) -> Rdd<T>
    where
        F: Fn(&FileSplit<'_>, &mut RowSink<'_, T>) -> Result<(), Halt> + Send + Sync + 'static,
    {
        let (partitions, skips) = self.resolve_options(options, listing.bytes());
        let bad_rows = options.bad_rows.clone().filter(|_| skips);
        let bad_rows =
            bad_rows.map(|bad| (bad.counts, bad.datasets.fetch_add(1, Ordering::Relaxed)));
        self.unbatched_rdd(
            operator,
            partitions,
            vec![],
            None,
            move |p, task, mut target| {
                let mut rows = RowSink::new(task, target.reborrow());
                rows.skipped = bad_rows.as_ref().map(|_| 0);
                let result = listing.split(p, partitions).try_for_each(|(file, range)| {
                    read(
                        &FileSplit {
                            listing: &listing,
                            file,
                            range,
                        },
                        &mut rows,
                    )
                });
                if let (Some((counts, dataset)), Some(skipped @ 1..)) = (&bad_rows, rows.skipped) {
                    counts.add([((*dataset, p), skipped)].into());
                }
                result?;
                rows.flush()
            },
        )
    }

    /// Returns the number of partitions, and whether bad rows are skipped.
    fn resolve_options(&self, options: &ReadOptions, bytes: u64) -> (usize, bool) {
        let splits = |size| usize::try_from(bytes.div_ceil(size).max(1)).unwrap_or(usize::MAX);
        let default = self
            .parallelism()
            .clamp(splits(SPLIT_BYTES.end), splits(SPLIT_BYTES.start));
        self.on_driver(|| {
            (
                options.partitions.unwrap_or(default),
                options.bad_rows.is_some(),
            )
        })
    }
}

#[cfg(doctest)]
#[doc = include_str!("../../doc/files.md")]
struct Manual;
