//! What can go wrong in a write-back.

use std::io;
use std::path::PathBuf;

use rustix::io::Errno;

pub(super) type Result<T, E = Errno> = std::result::Result<T, E>;

/// A reason why a private directory differs from what its guest saw. Paths are relative to it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteBackError {
    /// The guest has not sent all changes, and none was applied.
    #[error("the guest stopped before it had sent its changes, so none was written back")]
    Incomplete,
    /// A file could not be staged, and no change was applied.
    #[error("cannot store {0:?}, so no change was written back: {1}")]
    NotStored(PathBuf, io::Error),
    /// Another directory of the guest has failed, and no change was applied.
    #[error("the changes to another share have failed, so no change was written back")]
    Rejected,
    /// Both sides have changed the first path. The guest's version has the second.
    #[error("the host has changed {0:?} too: the guest's version is {1:?}")]
    Conflict(PathBuf, PathBuf),
    /// The guest has modified the first path, which the host has locked or open for writing. The
    /// guest's version has the second.
    #[error("the host has {0:?} open for writing or locked: the guest's version is {1:?}")]
    InUse(PathBuf, PathBuf),
    /// The guest has removed or renamed a file that the host has locked or open for writing.
    #[error("the host has {0:?} open for writing or locked: run again when it is not in use")]
    Locked(PathBuf),
    /// The host has changed a file that the guest has removed, renamed or given other metadata.
    #[error("the host has changed {0:?}, so the guest's removal or change of it was not applied")]
    Kept(PathBuf),
    /// The host has refused a change, and none was applied.
    #[error("cannot write back {0:?}: {1}")]
    Failed(PathBuf, io::Error),
    /// A file was written back without some of its metadata.
    #[error("cannot store the extended attributes, owner, mode or times of {0:?}: {1}")]
    Metadata(PathBuf, io::Error),
    /// A replaced file has hard links outside the directory.
    #[error("{0:?} was replaced, but its hard links outside the directory keep the old contents")]
    OutsideLinks(PathBuf),
    /// The changes were not applied, and this directory holds them.
    #[error(
        "the guest's changes were not written back, and are in {0:?}: see its file \"changes\""
    )]
    Left(PathBuf),
    /// The host changed a path while the write-back was applied, so that could not be undone.
    #[error(
        "the host has changed {0:?} in the middle of a write-back, so it may have the guest's \
         changes: compare it with its earlier version, in \"host\" among the kept changes"
    )]
    NotUndone(PathBuf),
    /// The write-back in this directory could be neither completed nor undone.
    #[error(
        "cannot finish the write-back in {0:?}: {1}: mend the cause and leave that directory \
         alone, so that the next run can finish it"
    )]
    Unfinished(PathBuf, io::Error),
}

/// Why a path prevents a write-back.
#[derive(Clone, Copy, Debug)]
pub(super) enum Conflict {
    Changed,
    InUse,
    Failed(Errno),
}

impl From<Errno> for Conflict {
    fn from(error: Errno) -> Self {
        Self::Failed(error)
    }
}

impl Conflict {
    /// `kept` is the guest's version of `path`, if it has one.
    pub(super) fn into_error(self, path: PathBuf, kept: Option<PathBuf>) -> WriteBackError {
        match (self, kept) {
            (Self::Changed, Some(kept)) => WriteBackError::Conflict(path, kept),
            (Self::Changed, None) => WriteBackError::Kept(path),
            (Self::InUse, Some(kept)) => WriteBackError::InUse(path, kept),
            (Self::InUse, None) => WriteBackError::Locked(path),
            (Self::Failed(error), _) => WriteBackError::Failed(path, error.into()),
        }
    }
}

pub(super) fn errno<T>(result: io::Result<T>) -> Result<T> {
    result.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
}
