//! Sources that list their splits, which the runtime assigns to tasks.

mod active;
mod stored;
mod task;

use std::collections::BTreeMap;
use std::io;

use crate::input::recognition::Listable;
use crate::{Fingerprint, Source, TaskError, Time};

pub(crate) use stored::combine_task_cursors;
pub(crate) use task::SplitBody;

/// An input that consists of splits, such as the files of a directory. Add it to a job with
/// [`Program::split_source`](crate::Program::split_source).
///
/// Each split is read once, by one task. It holds back the task's watermark from the time when it
/// is listed until it ends, even while it has no records.
pub trait SplitSource: Send {
    /// The source that reads one split.
    type Reader: Source;

    /// Returns the name and the version of each split that exists now. One clone of the source
    /// lists for all tasks. Each task also calls this before it opens splits of a new listing.
    ///
    /// The version describes the contents of a split, and the job fails if it changes. A split that
    /// may grow has a constant version. The job also fails if a split vanishes before it has ended.
    ///
    /// # Errors
    ///
    /// Fails if the input is unavailable.
    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError>;

    /// Opens a split at its beginning. The runtime may drop the reader after any read, and
    /// [seek](Source::seek) to its cursor in a new one.
    ///
    /// # Errors
    ///
    /// Fails if the split is unavailable.
    fn open(&mut self, name: &str) -> Result<Self::Reader, TaskError>;

    /// Returns the time between two listings, if the source waits for new splits and never ends.
    /// The unit is milliseconds, or steps under [`Local`](crate::Local). `MicroBatch` lists the
    /// splits for each batch.
    fn listing_interval(&self) -> Option<Time> {
        None
    }

    /// Returns the fingerprint of at most the first `length` bytes of a split. The runtime then
    /// knows splits by their contents instead of their versions, so they may be renamed and may
    /// grow. A source that wraps `DirectoryLines` should forward this method.
    ///
    /// # Errors
    ///
    /// Fails if the split is unavailable. If it is gone, the I/O error has the kind `NotFound`.
    fn fingerprint(&mut self, _name: &str, _length: u64) -> Result<Option<Fingerprint>, TaskError> {
        Ok(None)
    }

    /// Returns whether a split that vanishes before its end is skipped, instead of failing the job.
    fn skips_vanished(&self) -> bool {
        false
    }

    /// Returns whether a new split is read, instead of failing the job, if its
    /// [fingerprint](Self::fingerprint) suggests that it is a copy of a known one.
    fn allows_repeats(&self) -> bool {
        false
    }

    /// Returns whether the splits are logs that grow, such as the partitions of a topic. A task
    /// then opens all its readers before it reads one, and keeps them open. A split that has ended
    /// is continued by the next run, and a task without splits does not hold back the watermark.
    fn has_growing_splits(&self) -> bool {
        false
    }

    /// Returns whether a split ends where it ended when it was opened, and its cursor does not keep
    /// that end. `MicroBatch` refuses such a source, because it opens the splits for each batch.
    fn has_moving_ends(&self) -> bool {
        false
    }

    /// Returns the cursors at which a job without a snapshot begins. These splits have the empty
    /// version. All other splits are read from their beginning.
    ///
    /// # Errors
    ///
    /// Fails if the input is unavailable.
    fn first_cursors(&mut self) -> Result<BTreeMap<String, Vec<u8>>, TaskError> {
        Ok(BTreeMap::new())
    }

    /// Divides the cursor of a task of [`Program::source`](crate::Program::source) into cursors of
    /// splits with the empty version, so that this source can replace that one in a job. Returns
    /// `None` if it does not know the [format](Source::cursor_format).
    ///
    /// # Errors
    ///
    /// Fails if the cursor belongs to another input.
    fn divide_cursor(
        &mut self,
        _format: Option<&str>,
        _cursor: &[u8],
    ) -> Result<Option<BTreeMap<String, Vec<u8>>>, TaskError> {
        Ok(None)
    }

    /// Reports that a completed snapshot holds all records of a split that has ended, so that the
    /// job no longer needs it. After a restart, a split may be reported again.
    fn split_finished(&mut self, _name: &str) {}

    /// Returns whether [finished](Self::split_finished) splits may be deleted. The job then
    /// refuses to go back to an earlier snapshot or savepoint.
    fn may_delete_splits(&self) -> bool {
        false
    }

    /// Reports the cursors that a completed snapshot holds for the task's growing splits, for
    /// example to publish them for monitors. A cursor may be reported several times, or not at all.
    fn snapshot_completed(&mut self, _cursors: &BTreeMap<String, Vec<u8>>) {}
}

impl<S: SplitSource> Listable for S {
    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError> {
        SplitSource::list(self)
    }

    fn first_cursors(&mut self) -> Result<BTreeMap<String, Vec<u8>>, TaskError> {
        SplitSource::first_cursors(self)
    }

    fn listing_interval(&self) -> Option<Time> {
        SplitSource::listing_interval(self)
    }

    fn allows_repeats(&self) -> bool {
        SplitSource::allows_repeats(self)
    }

    fn fingerprint(&mut self, name: &str, length: u64) -> Result<Option<Fingerprint>, TaskError> {
        SplitSource::fingerprint(self, name, length)
    }
}

/// Returns whether a source's input continues in new splits, as that of a followed directory does.
/// Its tasks then share one event time.
pub(crate) fn awaits_finite_splits(source: &impl SplitSource) -> bool {
    source.listing_interval().is_some() && !source.has_growing_splits()
}

pub(crate) fn replicas_refused() -> TaskError {
    let text = "they may list different splits. Use Program::source, or another runtime";
    TaskError::io("starting replicas")(io::Error::new(io::ErrorKind::Unsupported, text))
}
