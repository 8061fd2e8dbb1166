//! File descriptor and disk space limits. Requests are rejected before either runs out.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_log::snapshot_files::FileError;
use raft_log::wal::{StorageError, WalError};
use rustix::fs::statvfs;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::store::StoreError;

/// File descriptors reserved for the WAL, the database, DNS and metrics.
const RESERVED_FDS: u64 = 32;
/// Interval between checks of free disk space.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Raises the process's soft limit of open files (`RLIMIT_NOFILE`) to the hard limit.
pub fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // Ignore errors: if the call fails, the old limit remains in effect.
    let _kept = setrlimit(Resource::Nofile, limit).is_err();
}

/// The number of connections that the file descriptor limit allows.
pub(super) fn connections_max() -> usize {
    let Some(files) = getrlimit(Resource::Nofile).current else {
        return usize::MAX;
    };
    let open = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    let reserved = RESERVED_FDS.min(files / 4) + u64::try_from(open).unwrap_or(0);
    usize::try_from(files.saturating_sub(reserved)).unwrap_or(usize::MAX)
}

/// The free space that each kind of work must leave, in MiB.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reserve {
    /// The reserve for new writes, which leaves room for the next WAL segment and the next database
    /// commit.
    Writes = 32,
    /// The reserve for replicated entries. A follower must accept the entries that the leader
    /// appended before it learned of the full disk, because later deletions can only be applied
    /// after them.
    Replication = 12,
    /// The reserve for deletions, and for the snapshots that free their space.
    Cleanup = 2,
}

/// Monitors free space on the data directory's file system.
#[derive(Debug)]
pub(super) struct Disk {
    dir: PathBuf,
    next_check: Duration,
    is_low: bool,
}

impl Disk {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_path_buf(),
            next_check: Duration::ZERO,
            is_low: false,
        }
    }

    /// Whether free space is below the reserve. The result is cached briefly.
    pub(super) fn is_low(&mut self, now: Duration) -> bool {
        if now >= self.next_check {
            self.next_check = now + DISK_CHECK_INTERVAL;
            self.is_low = !self.has_space_for(0, Reserve::Writes);
        }
        self.is_low
    }

    /// Whether `bytes` more bytes leave enough free space.
    pub(super) fn has_space_for(&self, bytes: u64, reserve: Reserve) -> bool {
        // If `statvfs` fails, assume there is space; a full disk then fails the write.
        statvfs(&self.dir).map_or(true, |disk| {
            disk.f_bavail.saturating_mul(disk.f_frsize)
                >= bytes.saturating_add((reserve as u64) << 20)
        })
    }
}

/// Whether the error means that file descriptors, disk space or memory ran out, which may be
/// temporary.
pub(super) fn is_exhaustion(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOSPC | Errno::DQUOT | Errno::MFILE | Errno::NFILE | Errno::NOMEM)
    )
}

/// Whether any cause in the error's chain is resource exhaustion.
pub(super) fn caused_by_exhaustion(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        if let Some(error) = cause.downcast_ref() {
            return is_exhaustion(error);
        }
        if let Some(StoreError::Redb(error)) = cause.downcast_ref() {
            return matches!(&**error, redb::Error::Io(error) if is_exhaustion(error));
        }
        let ((Some(WalError::Storage(error)), _) | (_, Some(FileError::Storage(error)))) =
            (cause.downcast_ref(), cause.downcast_ref())
        else {
            return false;
        };
        match error {
            StorageError::NoSpace => true,
            StorageError::Failed { code } => is_exhaustion(&io::Error::from_raw_os_error(*code)),
            StorageError::NotFound => false,
        }
    })
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn exhaustion_is_distinguished_from_io_failure() {
        let full = || io::Error::from_raw_os_error(28);
        let wal_error = |code| {
            let error = StorageError::Failed { code };
            anyhow::Error::from(WalError::from(error)).context("the log")
        };
        assert!(caused_by_exhaustion(&wal_error(24)));
        assert!(!caused_by_exhaustion(&wal_error(5)));
        assert!(caused_by_exhaustion(
            &WalError::from(StorageError::NoSpace).into()
        ));
        assert!(caused_by_exhaustion(
            &StoreError::from(redb::Error::Io(full())).into()
        ));
        let created: anyhow::Result<()> = Err(full()).context("a file");
        assert!(caused_by_exhaustion(&created.unwrap_err()));
    }
}
