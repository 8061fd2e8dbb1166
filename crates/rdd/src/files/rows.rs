//! What the readers of all formats share: their input, its splits, and batching.

use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::Row;
use crate::files::bad_rows::{BadRow, BadRows, Place, Tally};
use crate::files::condition::{Test, Tree};
use crate::files::file_system::{Location, invalid_data, map_concurrently, with_path};
use crate::files::layout::Layout;
use crate::files::listing::{InputFile, Listing};
use crate::files::partition_columns::{PartitionColumn, stored_column_error};
use crate::files::read_options::{ReadOptions, Settings};
use crate::plan::context::Context;
use crate::plan::rdd::Rdd;
use crate::storage::batch::{BATCH_BYTES, Batcher, Target, batch_length};
use crate::storage::task::{Halt, TaskContext};

/// The range of default split sizes.
const SPLIT_BYTES: Range<u64> = 1 << 20..64 << 20;

/// What a task does with a row that it cannot convert.
enum OnBadRow<'a> {
    Fail,
    /// Skips it, unless the task has skipped so many already.
    Skip(Option<u64>),
    Report(&'a mut dyn FnMut(BadRow) -> Result<(), Halt>),
}

/// Receives the rows of one task.
pub(crate) struct RowSink<'a, T> {
    task: &'a TaskContext<'a>,
    target: Target<'a, T>,
    /// The number of single rows that the task has not counted yet.
    uncounted: usize,
    batch: Vec<T>,
    bytes: usize,
    on_bad_row: OnBadRow<'a>,
    tally: Tally,
}

impl<'a, T: Row> RowSink<'a, T> {
    fn new(task: &'a TaskContext<'a>, target: Target<'a, T>, on_bad_row: OnBadRow<'a>) -> Self {
        Self {
            task,
            target,
            uncounted: 0,
            batch: Vec::new(),
            bytes: 0,
            on_bad_row,
            tally: Tally::default(),
        }
    }

    /// Adds a row. `bytes` is the row's size in the file, which serves as a cheap estimate of its
    /// size in memory.
    #[inline(always)]
    pub(crate) fn push(&mut self, row: T, bytes: usize) -> Result<(), Halt> {
        if T::ALLOCATES
            && let Target::Elements(sink) = &mut self.target
        {
            self.uncounted += 1;
            if self.uncounted == batch_length::<T>() {
                let count = std::mem::take(&mut self.uncounted);
                self.tally.good += count as u64;
                self.task.count_records(count)?;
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

    /// Adds a batch whose size is within the limits.
    #[cfg(feature = "parquet")]
    pub(crate) fn push_batch(&mut self, rows: Vec<T>) -> Result<(), Halt> {
        self.flush()?;
        self.batch = rows;
        self.flush()
    }

    /// Handles a row that cannot be converted. `text` is the row as the file has it.
    #[cold]
    pub(crate) fn reject(
        &mut self,
        place: Place<'_>,
        text: &[u8],
        reason: &dyn Display,
    ) -> Result<(), Halt> {
        match &mut self.on_bad_row {
            OnBadRow::Fail => Err(place.error(reason)),
            OnBadRow::Skip(Some(limit)) if self.tally.bad == *limit => Err(place.error(&format!(
                "{reason}; over {limit} rows are bad: see BadRows::at_most"
            ))),
            OnBadRow::Skip(_) => {
                self.tally.bad += 1;
                Ok(())
            }
            OnBadRow::Report(report) => report(place.bad_row(text, reason)?),
        }
    }

    fn flush(&mut self) -> Result<(), Halt> {
        self.bytes = 0;
        let count = self.batch.len() + std::mem::take(&mut self.uncounted);
        self.tally.good += count as u64;
        self.task.count_records(count)?;
        if self.batch.is_empty() {
            return Ok(());
        }
        self.target.send(std::mem::take(&mut self.batch))
    }
}

/// A task's share of one file: the rows, or row groups, that start in `range`.
pub(crate) struct FileSplit<'a> {
    pub(crate) listing: &'a Listing,
    pub(crate) layout: &'a Layout,
    pub(crate) file: &'a InputFile,
    pub(crate) range: Range<u64>,
}

/// Returns the names of the columns that a file stores, as far as they can be read, or `None` if
/// it has only a header.
type StoredNames<'a> = &'a (dyn Fn(&InputFile) -> Option<Vec<String>> + Sync);

/// Reads one partition.
type ReadFn<T> = dyn Fn(usize, &mut RowSink<'_, T>) -> Result<(), Halt> + Send + Sync;

/// The files of a dataset, and the options with which they are read. It is the driver's in every
/// process.
pub(crate) struct Input {
    context: Context,
    pub(crate) files: Vec<InputFile>,
    pub(crate) layout: Arc<Layout>,
    pub(crate) condition: Tree<Test>,
    settings: Settings,
    bad_rows: Option<BadRows>,
}

impl Input {
    /// Keeps the files whose directories meet the condition, for a format in which only those can
    /// be tested.
    pub(crate) fn select_directories(&mut self, stored_names: StoredNames<'_>) -> io::Result<()> {
        let tests = self.condition.leaves();
        if tests.is_empty() {
            return Ok(());
        }
        let layout = &*self.layout;
        for column in self
            .files
            .iter_mut()
            .flat_map(|file| &mut file.partition_columns)
        {
            column.is_tested = tests.iter().any(|test| test.is_about(&column.name, layout));
        }
        let has_rows = |file: &InputFile| {
            let Some(names) = stored_names(file) else {
                return Ok(false);
            };
            let is_tested = |name: &&String| tests.iter().any(|test| test.is_about(name, layout));
            let mut directories = file.partition_columns.iter();
            match names
                .iter()
                .find(is_tested)
                .filter(|_| directories.any(|it| it.is_tested))
            {
                Some(name) => Err(with_path(
                    &file.path,
                    &invalid_data(stored_column_error(name)),
                )),
                None => Ok(file.version.length != Some(0)),
            }
        };
        let have_rows = self
            .context
            .io_on_driver(|| map_concurrently(&self.files, &has_rows))?;
        // A partitioned save without rows leaves one file, and no directory.
        for (file, has_rows) in std::mem::take(&mut self.files).into_iter().zip(have_rows) {
            if has_rows && self.condition.selects(&file, layout)? {
                self.files.push(file);
            }
        }
        Ok(())
    }

    fn partitions(&self, bytes: u64) -> usize {
        let splits = |size| usize::try_from(bytes.div_ceil(size).max(1)).unwrap_or(usize::MAX);
        let even = splits(SPLIT_BYTES.end).next_multiple_of(self.context.parallelism());
        let default = self.context.send(even.min(splits(SPLIT_BYTES.start)));
        self.settings.partitions.unwrap_or(default)
    }

    /// Returns the dataset, whose tasks call `read` for each of their files.
    pub(crate) fn read<T: Row, F>(mut self, operator: &'static str, read: F) -> Rdd<T>
    where
        F: Fn(&FileSplit<'_>, &mut RowSink<'_, T>) -> Result<(), Halt> + Send + Sync + 'static,
    {
        let listing = Listing::of(std::mem::take(&mut self.files));
        let partitions = self.partitions(listing.bytes());
        let layout = self.layout;
        let read_partition = Arc::new(move |p, rows: &mut RowSink<'_, T>| {
            for (file, range) in listing.split(p, partitions) {
                let split = FileSplit {
                    listing: &listing,
                    layout: &layout,
                    file,
                    range,
                };
                read(&split, rows)?;
            }
            rows.flush()
        });
        let limit = self.settings.bad_rows_max;
        let bad_rows = self.bad_rows.filter(|_| self.settings.skips_bad_rows);
        let counter = bad_rows.map(|bad_rows| {
            let read_partition = read_partition.clone();
            bad_rows.add_reader(Box::new(move |context| {
                context.find_bad_rows(partitions, read_partition.clone())
            }))
        });
        let for_tasks = counter.clone();
        let compute = move |p, task: &TaskContext<'_>, mut target: Target<'_, T>| {
            let on_bad_row = for_tasks
                .as_ref()
                .map_or(OnBadRow::Fail, |_| OnBadRow::Skip(limit));
            let mut rows = RowSink::new(task, target.reborrow(), on_bad_row);
            let result = read_partition(p, &mut rows);
            if let Some(counter) = &for_tasks {
                rows.tally.good += rows.uncounted as u64;
                counter.report(p, rows.tally);
            }
            result
        };
        let rdd = self
            .context
            .unbatched_rdd(operator, partitions, vec![], None, compute);
        if let Some(counter) = counter {
            rdd.lineage
                .verdict
                .get_or_init(|| Box::new(move || counter.judge(partitions, limit)));
        }
        rdd
    }
}

impl Context {
    pub(crate) fn find_input<T: Row>(
        &self,
        location: &Location,
        options: &ReadOptions,
    ) -> io::Result<Input> {
        let settings = self.send(options.settings.clone());
        let mut layout = Layout::of::<T>();
        settings.apply_to(&mut layout)?;
        let mut files = Listing::from_driver(self, location)
            .map_err(|error| with_path(&location.path, &error))?
            .files;
        for file in &mut files {
            for column in &mut file.partition_columns {
                let is_typed = layout
                    .field_for(&column.name)
                    .is_some_and(|field| layout[field].is_typed());
                column
                    .value
                    .take_if(|text| is_typed && matches!(text.as_str(), "" | "NULL"));
            }
            file.partition_columns
                .extend(settings.file_column.iter().map(|name| PartitionColumn {
                    name: name.clone(),
                    value: Some(file.path.display().to_string()),
                    is_tested: false,
                }));
        }
        let mut condition = Tree::All(settings.conditions.clone());
        for test in condition.leaves() {
            test.resolve(&layout, &files)?;
        }
        Ok(Input {
            context: self.clone(),
            files,
            layout: Arc::new(layout),
            condition,
            settings,
            bad_rows: options.bad_rows.clone(),
        })
    }

    fn find_bad_rows<T: Row>(&self, partitions: usize, read: Arc<ReadFn<T>>) -> Rdd<BadRow> {
        self.rdd("badRows", partitions, vec![], None, move |p, task, sink| {
            let mut bad_rows = Batcher::to(Target::Batches(sink));
            let (mut ignore, mut report) = (|_| Ok(()), |row| bad_rows.push(row));
            let good_rows = Target::Batches(&mut ignore);
            read(
                p,
                &mut RowSink::new(task, good_rows, OnBadRow::Report(&mut report)),
            )?;
            bad_rows.flush()
        })
    }
}

#[cfg(doctest)]
#[doc = include_str!("../../doc/files.md")]
struct Manual;
