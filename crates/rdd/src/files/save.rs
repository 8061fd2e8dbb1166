//! The output commit protocol that all file formats share.
//!
//! Each task attempt stages its parts where readers do not see them, and returns their receipts.
//! The job's result therefore lists the parts of the winning attempts, which the driver publishes
//! together. Attempts that were retried, were rolled back or are still running cannot change the
//! output.

#[cfg(feature = "zstd")]
mod compressed;
mod directories;

use std::fmt::Display;
use std::io::{self, BufWriter, Write};

use self::directories::{Directories, find_columns};
use crate::Row;
use crate::files::file_system::{AttemptFile, Location, Part, Save, with_sharing_hint};
use crate::files::layout::Layout;
use crate::files::listing::commits::check_accepts_files;
use crate::files::save_mode::{PLACEHOLDER_PREFIX, SaveMode};
use crate::plan::context::Context;
use crate::plan::job::{Job, JobError};
use crate::plan::rdd::{ComputeEachFn, Rdd};
use crate::storage::batch::{CowSink, for_each_owned};
use crate::storage::block_reader::OpenBlock;
use crate::storage::block_writer::BlockWriter;
use crate::storage::output::Output;
use crate::storage::task::{Halt, TaskContext, TaskError};

pub(crate) const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// Parquet compresses its pages itself. The other formats are compressed as whole files.
pub(crate) const PARQUET_SUFFIX: &str = ".parquet";

pub(crate) type PartWriter = BufWriter<Box<dyn AttemptFile>>;
/// Converts a write error into a task error that names the part file.
pub(crate) type PartError<'a> = &'a dyn Fn(io::Error) -> TaskError;

impl<T: Row + Display> Rdd<T> {
    /// Saves the dataset in a new directory, with one file per partition (`part-00000` and so on)
    /// and one line per element.
    ///
    /// The directory appears atomically and includes an empty `_SUCCESS` file. Missing parent
    /// directories are created.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails, or the directory exists and the [`Location`] has no mode
    /// such as [`Location::overwrite`].
    pub fn save_as_text_file(&self, location: impl Into<Location>) -> Result<(), JobError> {
        self.save_parts(&location.into(), "", |rows, part, failed| {
            rows.write_lines(part, failed, |value, line| write!(line, "{value}"))
        })
    }
}

/// The rows that a format writes to one file.
pub(crate) struct PartRows<'a, T> {
    pub(crate) task: &'a TaskContext<'a>,
    pub(crate) layout: &'a Layout,
    /// The slots that the file must omit, because its directory's name has their values.
    pub(crate) omitted: &'a [usize],
    #[cfg_attr(not(feature = "parquet"), expect(dead_code))]
    pub(crate) uses_zstd: bool,
    read: &'a dyn Fn(CowSink<'_, T>) -> Result<(), Halt>,
    /// A faster way to the same rows, if they are the task's whole partition.
    unbatched: Option<&'a ComputeEachFn<T>>,
}

impl<T: Row> PartRows<'_, T> {
    pub(crate) fn for_each_batch(&self, sink: CowSink<'_, T>) -> Result<(), Halt> {
        (self.read)(sink)
    }

    pub(crate) fn for_each(&self, mut f: impl FnMut(&T) -> Result<(), Halt>) -> Result<(), Halt> {
        self.for_each_slice(|rows| rows.iter().try_for_each(&mut f))
    }

    /// Passes the rows in batches, or singly if that is faster.
    pub(crate) fn for_each_slice(
        &self,
        mut f: impl FnMut(&[T]) -> Result<(), Halt>,
    ) -> Result<(), Halt> {
        match self.unbatched {
            Some(compute) => compute(self.task.partition(), self.task, &mut |row| f(&[row])),
            None => self.for_each_batch(&mut |batch| f(&batch)),
        }
    }

    pub(crate) fn write_lines(
        &self,
        part: &mut PartWriter,
        failed: PartError<'_>,
        write: impl Fn(&T, &mut PartWriter) -> io::Result<()>,
    ) -> Result<(), Halt> {
        self.for_each(|row| {
            write(row, part).map_err(failed)?;
            Ok(part.write_all(b"\n").map_err(failed)?)
        })
    }
}

type WriteFn<T> =
    dyn Fn(&PartRows<'_, T>, &mut PartWriter, PartError<'_>) -> Result<(), Halt> + Send + Sync;

impl<T: Row> Rdd<T> {
    /// Saves the dataset. `write` is called once for each file.
    pub(crate) fn save_parts(
        &self,
        location: &Location,
        suffix: &'static str,
        write: impl Fn(&PartRows<'_, T>, &mut PartWriter, PartError<'_>) -> Result<(), Halt>
        + Send
        + Sync
        + 'static,
    ) -> Result<(), JobError> {
        let committer = Committer::begin(&self.context, location, suffix, Layout::of::<T>())?;
        let (rdd, shared) = (self.clone(), committer.clone());
        let task =
            move |_, task: &TaskContext<'_>| rdd.write_parts(task, &shared, &write).map(Output::of);
        committer.finish(&self.context, self.results(&Job::new(self, Box::new(task))))
    }

    fn write_parts(
        &self,
        task: &TaskContext<'_>,
        committer: &Committer,
        write: &WriteFn<T>,
    ) -> Result<Vec<Part>, Halt> {
        let saving = &committer.location.saving;
        let partition = task.partition();
        let columns = &committer.partition_slots[..];
        let write_part = |directory: &str, read: &dyn Fn(CowSink<'_, T>) -> Result<(), Halt>| {
            let rows = PartRows {
                task,
                layout: &committer.layout,
                omitted: if directory.is_empty() { &[] } else { columns },
                uses_zstd: saving.uses_zstd,
                read,
                unbatched: self.unbatched().filter(|_| columns.is_empty()),
            };
            committer.stage(directory, partition, &|part, failed| {
                write(&rows, part, failed)
            })
        };
        if columns.is_empty() {
            return Ok(vec![write_part("", &|sink| {
                self.partition_cow(partition, task, sink)
            })?]);
        }
        // Grouping the rows first, within the task's budget, keeps only one file open.
        let (mut directories, mut groups) = (
            Directories::new(&committer.layout, columns),
            BlockWriter::new(task, 0),
        );
        self.partition_cow(partition, task, &mut |batch| {
            for_each_owned(batch, |row| {
                let number = directories
                    .number_of(&row)
                    .map_err(|error| committer.error("", error))?;
                groups.grow_to(number + 1);
                groups.push(number, row)
            })
        })?;
        let groups = groups.finish()?;
        // The whole dataset may be empty, and readers need a file for its columns.
        if groups.is_empty() && partition == 0 {
            return Ok(vec![write_part("", &|_| Ok(()))?]);
        }
        let parts = directories
            .into_paths()
            .into_iter()
            .map(|(directory, number)| {
                let rows = OpenBlock::new(&groups[number].block())?;
                write_part(&directory, &|sink| rows.read(task, &Halt::from, sink))
            });
        parts.collect()
    }
}

#[derive(Clone)]
struct Committer {
    location: Location,
    save: Save,
    suffix: &'static str,
    layout: Layout,
    partition_slots: Vec<usize>,
}

impl Committer {
    fn begin(
        context: &Context,
        location: &Location,
        suffix: &'static str,
        layout: Layout,
    ) -> Result<Self, JobError> {
        context.check_runs_any_job("a save")?;
        let saving = context.send(location.saving.clone());
        if !location.others.is_empty() {
            return Err(write_error(
                location,
                &"Location::all is for reading: save to one place",
            ));
        }
        let partition_slots = find_columns(&saving.partition_columns, &layout)
            .map_err(|error| write_error(location, &error))?;
        if partition_slots.is_empty() && saving.mode == SaveMode::ReplacePartitions {
            let message = "replace_partitions needs partition_by: add it, or use overwrite";
            return Err(write_error(location, &message));
        }
        let typed = partition_slots
            .iter()
            .map(|slot| &layout[*slot])
            .filter(|slot| slot.is_typed());
        let typed_columns = typed
            .filter_map(|slot| Some((slot.name().to_owned(), slot.leaf()?)))
            .collect();
        let save = context.io_on_driver(|| {
            let destination = location.file_system.absolute(&location.path)?.into();
            let save = Save {
                destination,
                id: random_name(),
                mode: saving.mode,
                typed_columns,
            };
            if save.mode != SaveMode::Create {
                check_accepts_files(&*location.file_system, save.destination.as_ref())?;
            }
            location.file_system.begin_save(&save)?;
            Ok(save)
        });
        let save = save.map_err(|error| write_error(location, &error))?;
        Ok(Self {
            location: Location {
                saving,
                ..location.clone()
            },
            save,
            suffix,
            layout,
            partition_slots,
        })
    }

    fn error(&self, name: &str, source: io::Error) -> TaskError {
        TaskError::Storage {
            name: format!("{}/{name}", self.save.destination.display()),
            source: with_sharing_hint(source),
        }
    }

    fn compresses_files(&self) -> bool {
        self.location.saving.uses_zstd && self.suffix != PARQUET_SUFFIX
    }

    fn part_name(&self, directory: &str, partition: usize) -> String {
        let (id, suffix) = (&self.save.id, self.suffix);
        let is_placeholder =
            directory.is_empty() && !self.location.saving.partition_columns.is_empty();
        // With the ID, no name of an existing dataset ever gets other content.
        let stem = match self.save.mode {
            _ if is_placeholder => format!("{PLACEHOLDER_PREFIX}{id}-part-{partition:05}"),
            SaveMode::Create => format!("part-{partition:05}"),
            _ => format!("part-{partition:05}-{id}"),
        };
        let compression = if self.compresses_files() { ".zst" } else { "" };
        format!("{directory}{stem}{suffix}{compression}")
    }

    fn create_attempt(&self, attempt: &str, name: &str) -> io::Result<Box<dyn AttemptFile>> {
        let file = self
            .location
            .file_system
            .create_attempt(&self.save, attempt, name)?;
        #[cfg(feature = "zstd")]
        if self.compresses_files() {
            return compressed::zstd(file);
        }
        Ok(file)
    }

    fn stage(
        &self,
        directory: &str,
        partition: usize,
        write: &dyn Fn(&mut PartWriter, PartError<'_>) -> Result<(), Halt>,
    ) -> Result<Part, Halt> {
        let name = self.part_name(directory, partition);
        let failed = |source| self.error(&name, source);
        let attempt = format!("{partition}-{}", random_name());
        let file = self.create_attempt(&attempt, &name);
        let mut part = BufWriter::with_capacity(WRITE_BUFFER_BYTES, file.map_err(failed)?);
        write(&mut part, &failed)?;
        let file = part.into_inner().map_err(|error| failed(error.into()))?;
        let receipt = file.finish().map_err(failed)?;
        Ok(Part {
            name,
            attempt,
            receipt,
        })
    }

    fn finish(
        &self,
        context: &Context,
        parts: Result<Vec<Part>, JobError>,
    ) -> Result<(), JobError> {
        let file_system = &self.location.file_system;
        context.on_driver(|| {
            let mut parts = parts.map_err(|error| self.abort(&[], error))?;
            // The file that stands for an empty dataset is not needed beside partition directories.
            if parts.iter().any(|part| part.name.contains('/')) {
                parts.retain(|part| part.name.contains('/'));
            }
            file_system
                .commit_save(&self.save, &mut parts)
                .map_err(|error| {
                    self.abort(
                        &parts,
                        write_error(&self.location, &with_sharing_hint(error)),
                    )
                })?;
            file_system
                .clean_up_save(&self.save, &parts)
                .map_err(|error| JobError::Executor {
                    message: format!(
                        "{} is complete, but temporary files are left ({error}): remove them",
                        self.location.path.display()
                    ),
                })
        })
    }

    /// Removes the output of a save that has failed with `error`, and returns the error to report.
    fn abort(&self, parts: &[Part], mut error: JobError) -> JobError {
        let Err(cause) = self.location.file_system.abort_save(&self.save, parts) else {
            return error;
        };
        let note = format!("; the unfinished output is left ({cause}): remove it");
        match &mut error {
            JobError::Task { message, .. } | JobError::Executor { message } => {
                message.push_str(&note);
            }
            other => return write_error(&self.location, &format!("{other}{note}")),
        }
        error
    }
}

pub(crate) fn write_error(location: &Location, error: &dyn Display) -> JobError {
    JobError::Executor {
        message: format!("cannot write {}: {error}", location.path.display()),
    }
}

pub(crate) fn random_name() -> String {
    let number = getrandom::u64().expect("the operating system has random numbers");
    format!("{number:016x}")
}
