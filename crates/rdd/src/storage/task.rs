//! The environment, context and errors of a task. A task computes one partition of one stage.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::data::{RddId, ShuffleId};
use crate::storage::block::{Block, BlockError};
use crate::storage::output::Output;
use crate::storage::shared::SharedValues;

/// A task's interface to its executor, which provides the outputs of other tasks. The executor
/// creates an environment for each attempt.
pub trait TaskEnv {
    /// Returns the block that map task `map` of `shuffle` produced for partition `reduce`.
    ///
    /// # Errors
    ///
    /// [`FetchError`] if the block is lost or damaged. The scheduler then reruns the map task.
    fn fetch(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Result<Block, FetchError>;

    /// Returns a partition that an earlier task has cached, if it is still available.
    fn cached(&self, rdd: RddId, partition: usize) -> Option<Block>;

    /// Offers a computed partition of a persisted dataset for caching. The environment is free to
    /// discard it.
    fn cache(&self, rdd: RddId, partition: usize, level: StorageLevel, values: Output);

    /// Like [`cache`](Self::cache), but asks for replicas on several workers. The default
    /// implementation stores a single copy.
    fn cache_copies(
        &self,
        rdd: RddId,
        partition: usize,
        (level, _copies): (StorageLevel, u8),
        values: Output,
    ) {
        self.cache(rdd, partition, level, values);
    }

    /// Returns whether this attempt's result is no longer needed.
    fn cancelled(&self) -> bool {
        false
    }

    /// Called from time to time with the number of records read so far.
    fn progress(&self, records: u64) {
        let _ = records;
    }

    /// Returns the size in bytes at which each hash table, sort buffer or shuffle buffer of a task
    /// spills to disk. The size includes heap data.
    fn table_bytes(&self) -> usize {
        usize::MAX
    }

    /// Returns the directory for spill files, or `None` if the task cannot spill.
    fn spill_folder(&self) -> Option<PathBuf> {
        None
    }
}

/// Where a persisted dataset's partitions are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StorageLevel {
    /// Not persisted.
    #[default]
    None,
    /// Stores partitions as values in memory. When the budget is exhausted, the least recently used
    /// partitions are dropped.
    MemoryOnly,
    /// Stores partitions as values in memory. When the budget is exhausted, the least recently used
    /// partitions move to disk.
    MemoryAndDisk,
    /// Stores partitions on disk, in encoded form.
    DiskOnly,
}

/// The context of a running task.
pub struct TaskContext<'a> {
    env: &'a dyn TaskEnv,
    partition: usize,
    records: Cell<u64>,
    /// The job's shared values, and the version of this task's inputs if the executor tells it.
    shared: Option<(&'a SharedValues, u64)>,
}

impl std::fmt::Debug for TaskContext<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TaskContext")
            .field("partition", &self.partition)
            .finish_non_exhaustive()
    }
}

impl<'a> TaskContext<'a> {
    /// Creates a context for the task that computes `partition`.
    pub(crate) fn new(env: &'a dyn TaskEnv, partition: usize) -> Self {
        Self {
            env,
            partition,
            records: Cell::new(0),
            shared: None,
        }
    }

    pub(crate) fn sharing(self, shared: Option<(&'a SharedValues, u64)>) -> Self {
        Self { shared, ..self }
    }

    /// Returns the value that `build` derives from `rdd`. The job's other tasks in this process get
    /// the same one.
    pub(crate) fn shared<T: Send + Sync + 'static>(
        &self,
        rdd: RddId,
        build: impl FnOnce() -> Result<T, Halt>,
    ) -> Result<Arc<T>, Halt> {
        match self.shared {
            Some((values, input_version)) => values.get_or_build((rdd, input_version), build),
            None => build().map(Arc::new),
        }
    }

    /// Returns the partition that this task computes.
    pub(crate) fn partition(&self) -> usize {
        self.partition
    }

    pub(crate) fn env(&self) -> &'a dyn TaskEnv {
        self.env
    }

    /// Returns the buffer limit and the spill directory. Without a directory, the limit is
    /// infinite.
    pub(crate) fn spill_policy(&self) -> (usize, PathBuf) {
        match self.env.spill_folder() {
            Some(directory) => (self.env.table_bytes(), directory),
            None => (usize::MAX, PathBuf::new()),
        }
    }

    /// Counts records read from a source or a shuffle, and stops a task whose result is no longer
    /// needed.
    pub(crate) fn count_records(&self, records: usize) -> Result<(), Halt> {
        self.records.set(self.records.get() + records as u64);
        self.env.progress(self.records.get());
        if self.env.cancelled() {
            Err(Halt::Failed(TaskError::Cancelled))
        } else {
            Ok(())
        }
    }
}

/// The error returned when a shuffle block is missing or damaged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("block {map} -> {reduce} of shuffle {} is missing", shuffle.0)]
pub struct FetchError {
    /// The shuffle of the block.
    pub shuffle: ShuffleId,
    /// The map task that produced the block.
    pub map: usize,
    /// The partition that the block was produced for.
    pub reduce: usize,
    /// The decoding error if the block is damaged, or `None` if the block is missing.
    pub source: Option<BlockError>,
}

/// Why an attempt of a task failed.
#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    /// A user closure panicked.
    #[error("a closure panicked: {message}")]
    Panicked {
        /// The panic message.
        message: String,
    },
    /// A source cannot be read.
    #[error("cannot read {}", path.display())]
    Source {
        /// The source file that cannot be read.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A line is not UTF-8.
    #[error("{} is not UTF-8 in the line at byte {offset}", path.display())]
    NotUtf8 {
        /// The file with the invalid line.
        path: PathBuf,
        /// Offset of the line in the file.
        offset: u64,
    },
    /// A shuffle block is missing or damaged.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// A block, or a part of a checkpoint or saved dataset, cannot be written or read.
    #[error("cannot write or read {name}")]
    Storage {
        /// The name of the block or part.
        name: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A table exceeded its budget and could not be written to disk.
    #[error("cannot spill to {}", path.display())]
    Spill {
        /// The spill directory or file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A hash table exceeded its memory budget, and there is no directory to spill to.
    #[error("a table needs more than {budget} bytes and there is no directory to spill to")]
    Budget {
        /// The budget in bytes.
        budget: usize,
    },
    /// A block that this task wrote or received cannot be read.
    #[error(transparent)]
    Block(#[from] BlockError),
    /// Two partitions to zip differ in length.
    #[error("zip of partitions with {left} and {right} elements")]
    UnequalZip {
        /// Number of elements on the left.
        left: usize,
        /// Number of elements on the right.
        right: usize,
    },
    /// The attempt was cancelled, for example because another attempt finished first or the job
    /// ended.
    #[error("the attempt was cancelled")]
    Cancelled,
}

impl TaskError {
    /// Returns whether the data is at fault, so that another attempt would fail in the same way.
    ///
    /// A missing or forbidden file may be readable on another host, and a closure may panic because
    /// a service is down, so these are not permanent.
    pub(crate) fn is_permanent(&self) -> bool {
        use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof, Unsupported};
        match self {
            // Sources report an interrupted transfer as another kind, so the file is truncated.
            Self::Source { source, .. } if source.kind() == UnexpectedEof => true,
            Self::Source { source, .. }
            | Self::Storage { source, .. }
            | Self::Spill { source, .. } => {
                matches!(source.kind(), InvalidData | InvalidInput | Unsupported)
                    || source
                        .get_ref()
                        .is_some_and(|cause| cause.is::<Permanent>())
            }
            Self::NotUtf8 { .. } | Self::UnequalZip { .. } | Self::Budget { .. } => true,
            Self::Panicked { .. } | Self::Fetch(_) | Self::Block(_) | Self::Cancelled => false,
        }
    }

    pub(crate) fn spill(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Spill {
            path: path.to_owned(),
            source,
        }
    }
}

/// The message of an I/O error that is not retried, regardless of its kind.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Permanent(pub(crate) String);

/// Why a computation stops early.
#[derive(Debug)]
pub(crate) enum Halt {
    /// The receiver needs no more elements.
    LimitReached,
    /// The computation failed.
    Failed(TaskError),
}

impl<E: Into<TaskError>> From<E> for Halt {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}
