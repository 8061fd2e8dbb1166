//! Saves datasets: one part per partition, then an empty `_SUCCESS`.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tempfile::NamedTempFile;

use crate::data::Data;
use crate::job::{Job, JobError};
use crate::output::Output;
use crate::rdd::Rdd;
use crate::task::{Halt, TaskContext, TaskError};

/// A directory, or a prefix in an object store.
pub(crate) trait Destination: Send + Sync {
    /// The name for errors.
    fn name(&self) -> String;
    /// Fails if the destination exists.
    fn create(&self) -> io::Result<()>;
    fn start_part(&self, name: &str) -> io::Result<Box<dyn Part>>;
    fn has_part(&self, name: &str) -> io::Result<bool>;
}

/// A part that is being written. It appears only on commit, since two attempts may write at once.
pub(crate) trait Part: Write + Send {
    fn commit(self: Box<Self>) -> io::Result<()>;
}

/// Turns an error of writing into an error of the task that names the part.
pub(crate) type PartError<'a> = &'a dyn Fn(io::Error) -> TaskError;

impl<T: Data + Display> Rdd<T> {
    /// Writes each partition to a file `part-00000` and so on in a new directory, one line per
    /// element. An empty file `_SUCCESS` marks a complete directory.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails or the directory exists.
    pub fn save_as_text_file(&self, folder: impl AsRef<Path>) -> Result<(), JobError> {
        self.save_text(Arc::new(self.context.path_of_driver(folder.as_ref())))
    }

    pub(crate) fn save_text(&self, destination: Arc<dyn Destination>) -> Result<(), JobError> {
        self.save(destination, "", |rdd, task, part, failed| {
            let mut writer = BufWriter::new(part);
            rdd.partition_ref(task.partition(), task, &mut |batch| {
                for value in batch {
                    writeln!(writer, "{value}").map_err(failed)?;
                }
                Ok(())
            })?;
            Ok(writer.flush().map_err(failed)?)
        })
    }
}

impl<T: Data> Rdd<T> {
    pub(crate) fn save(
        &self,
        destination: Arc<dyn Destination>,
        suffix: &'static str,
        write: impl Fn(&Self, &TaskContext<'_>, &mut dyn Part, PartError<'_>) -> Result<(), Halt>
        + Send
        + Sync
        + 'static,
    ) -> Result<(), JobError> {
        let part_name = move |p: usize| format!("part-{p:05}{suffix}");
        let (rdd, target) = (self.clone(), destination.clone());
        let step = move |step: &dyn Fn(&dyn Destination) -> io::Result<()>| {
            self.context.on_driver(|| {
                step(&*destination).map_err(|error| JobError::Executor {
                    message: format!("cannot write {}: {error}", destination.name()),
                })
            })
        };
        step(&|destination| destination.create())?;
        let task = move |p: usize, task: &TaskContext<'_>| {
            let failed = |source| TaskError::Storage {
                name: format!("{}/{}", target.name(), part_name(p)),
                source,
            };
            let mut part = target.start_part(&part_name(p)).map_err(failed)?;
            write(&rdd, task, &mut *part, &failed)?;
            part.commit().map_err(failed)?;
            Ok(Output::of(vec![()]))
        };
        self.context.runner().run(&Job::new(self, Box::new(task)))?;
        step(&|destination| {
            for name in (0..self.num_partitions()).map(part_name) {
                if !destination.has_part(&name)? {
                    let message = format!("{name} is missing: use storage that all workers share");
                    return Err(io::Error::other(message));
                }
            }
            destination.start_part("_SUCCESS")?.commit()
        })
    }
}

impl Destination for PathBuf {
    fn name(&self) -> String {
        self.display().to_string()
    }

    fn create(&self) -> io::Result<()> {
        fs::create_dir(self)
    }

    fn start_part(&self, name: &str) -> io::Result<Box<dyn Part>> {
        let mut builder = tempfile::Builder::new();
        #[cfg(unix)]
        builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o666));
        Ok(Box::new(FilePart {
            file: builder.prefix(".part-").tempfile_in(self)?,
            directory: self.clone(),
            name: name.to_owned(),
        }))
    }

    fn has_part(&self, name: &str) -> io::Result<bool> {
        self.join(name).try_exists()
    }
}

struct FilePart {
    file: NamedTempFile,
    directory: PathBuf,
    name: String,
}

impl Write for FilePart {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Part for FilePart {
    fn commit(self: Box<Self>) -> io::Result<()> {
        // After a power failure, the name must not exist without the content.
        self.file.as_file().sync_all()?;
        self.file.persist(self.directory.join(self.name))?;
        File::open(self.directory)?.sync_all()
    }
}
