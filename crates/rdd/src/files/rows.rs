//! Common code of the row readers: options, splits and batching.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::mem::needs_drop;
use std::ops::Range;
use std::sync::Arc;

use crate::data::Data;
use crate::files::bad_rows::{BadRow, BadRows, Place};
use crate::files::condition::{Condition, Test, Tree};
use crate::files::contract::Contract;
use crate::files::file_system::{Location, invalid_data, map_concurrently, with_path};
use crate::files::listing::{InputFile, Listing};
use crate::files::partition_columns::{PartitionColumn, stored_column_error};
use crate::files::row_type::{FieldInfo, field_type, is_no_text, is_number, names_match};
use crate::plan::context::Context;
use crate::plan::rdd::Rdd;
use crate::storage::batch::{BATCH_BYTES, Batcher, Target, batch_length};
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
    optional_columns: Vec<String>,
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

    /// States that files may lack these columns, whose fields are then `None`. Any other missing
    /// column is an error. In Parquet, a path such as `address.zip` names a nested field.
    pub fn may_be_absent(mut self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let columns = columns.into_iter().map(Into::into);
        self.optional_columns.extend(columns);
        self
    }

    pub(crate) fn contract<T: Data>(&self) -> io::Result<Contract> {
        Contract::of::<T>(&self.optional_columns)
    }

    /// Lets each condition find its column under any name that a field of `T` accepts.
    pub(crate) fn with_aliases<T: Data>(&self) -> Self {
        let mut options = self.clone();
        let fields = FieldInfo::all::<T>();
        for test in options.conditions.iter_mut().flat_map(Tree::leaves) {
            let field = fields.iter().find(|it| it.has_name(&test.column));
            let names = field.into_iter().flat_map(|field| &field.names);
            test.aliases = names.map(ToString::to_string).collect();
        }
        options
    }

    pub(crate) fn tests_column(&self, column: &str) -> bool {
        let mut condition = Tree::All(self.conditions.clone());
        let tests = condition.leaves();
        tests.iter().any(|test| test.is_about(column))
    }

    /// Fails if the options name columns, for a format that has none.
    pub(crate) fn check_no_columns(&self) -> io::Result<()> {
        if self.optional_columns.is_empty() {
            return Ok(());
        }
        let message = "these lines have no columns: omit may_be_absent";
        Err(io::Error::new(ErrorKind::InvalidInput, message))
    }

    /// Skips rows that cannot be converted, and counts them. By default they fail the action.
    pub fn skip_bad_rows(mut self, count: &BadRows) -> Self {
        self.bad_rows = Some(count.clone());
        self
    }
}

/// What a task does with a row that it cannot convert.
enum OnBadRow<'a> {
    Fail,
    Count(&'a mut u64),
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
}

impl<'a, T> RowSink<'a, T> {
    fn new(task: &'a TaskContext<'a>, target: Target<'a, T>, on_bad_row: OnBadRow<'a>) -> Self {
        Self {
            task,
            target,
            uncounted: 0,
            batch: Vec::new(),
            bytes: 0,
            on_bad_row,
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

    /// Adds at most [`batch_length`] rows that have no data on the heap.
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
            OnBadRow::Count(count) => {
                **count += 1;
                Ok(())
            }
            OnBadRow::Report(report) => report(place.bad_row(text, reason)?),
        }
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

/// Reads one partition.
type ReadFn<T> = dyn Fn(usize, &mut RowSink<'_, T>) -> Result<(), Halt> + Send + Sync;
/// Checks the selected files against the row type.
type CheckFiles<'a> = &'a dyn Fn(&[InputFile]) -> io::Result<()>;

impl Context {
    pub(crate) fn read_rows<T: Data, F>(
        &self,
        operator: &'static str,
        location: &Location,
        options: &ReadOptions,
        stored_names: StoredNames<'_>,
        check: CheckFiles<'_>,
        read: F,
    ) -> io::Result<Rdd<T>>
    where
        F: Fn(&FileSplit<'_>, &mut RowSink<'_, T>) -> Result<(), Halt> + Send + Sync + 'static,
    {
        let options = &options.with_aliases::<T>();
        let (files, condition) = self.files_and_condition(location, options, field_type::<T>)?;
        let listing = self.list_selected(files, condition, stored_names)?;
        self.io_on_driver(|| check(&listing.files))?;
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
                column.is_tested = tests.iter().any(|test| test.is_about(&column.name));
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
    /// takes that of its field. Without a field, it is a number if all its values are.
    pub(crate) fn files_and_condition(
        &self,
        location: &Location,
        options: &ReadOptions,
        field_type: fn(&str) -> Option<&'static str>,
    ) -> io::Result<(Vec<InputFile>, Tree<Test>)> {
        let mut files = Listing::from_driver(self, location)
            .map_err(|error| with_path(&location.path, &error))?
            .files;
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
            let directories = files.iter().flat_map(|file| &file.partition_columns);
            let mut tested = directories.filter(|column| test.is_about(&column.name));
            let is_numeric = match field_type(&test.column) {
                Some(name) => is_number(name),
                None => tested.clone().all(PartitionColumn::is_integer_or_null),
            };
            let has_directories = tested.next().is_some();
            if is_numeric && has_directories {
                test.parse_number();
            }
            if field_type(&test.column) == Some("char") {
                test.mark_character();
            }
            #[cfg(feature = "parquet")]
            if let Some(name) = field_type(&test.column).filter(|_| has_directories) {
                test.parse_time(name);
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
        let read_partition = Arc::new(move |p, rows: &mut RowSink<'_, T>| {
            for (file, range) in listing.split(p, partitions) {
                let split = FileSplit {
                    listing: &listing,
                    file,
                    range,
                };
                read(&split, rows)?;
            }
            rows.flush()
        });
        let bad_rows = options.bad_rows.as_ref().filter(|_| skips);
        let add_count = bad_rows.map(|bad_rows| {
            let read_partition = read_partition.clone();
            bad_rows.add_reader(Box::new(move |context| {
                context.find_bad_rows(partitions, read_partition.clone())
            }))
        });
        let compute = move |p, task: &TaskContext<'_>, mut target: Target<'_, T>| {
            let mut count = 0;
            let on_bad_row = match add_count {
                Some(_) => OnBadRow::Count(&mut count),
                None => OnBadRow::Fail,
            };
            let result = read_partition(p, &mut RowSink::new(task, target.reborrow(), on_bad_row));
            if let (Some(add_count), 1..) = (&add_count, count) {
                add_count(p, count);
            }
            result
        };
        self.unbatched_rdd(operator, partitions, vec![], None, compute)
    }

    fn find_bad_rows<T: Data>(&self, partitions: usize, read: Arc<ReadFn<T>>) -> Rdd<BadRow> {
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
