//! Gives a log one writer at a time.
//!
//! Other processes are locked out. Within a process, a program may reopen its log before it drops
//! the old `Wal`. Both then share the lock, and the old one fails once the new one has written.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use alloc::vec::Vec;

use durable_files::FileLock;
use parking_lot::Mutex;

use crate::wal::StorageError;

/// Programs may hold their own lock on the directory, or on a file with a common name in it.
pub(super) const LOCK_FILE: &str = "raft-log.lock";

/// One lock of this process.
struct Held {
    directory: PathBuf,
    /// It is `None` on a file system without locks, where only this process is checked.
    lock: Option<Arc<FileLock>>,
    writers: usize,
    last_id: u64,
    newest_id: Arc<AtomicU64>,
}

static HELD: Mutex<Vec<Held>> = Mutex::new(Vec::new());

/// A share in this process's lock on a directory.
#[derive(Debug)]
pub(super) struct Writer {
    lock: Option<Arc<FileLock>>,
    /// Later writers have higher IDs.
    id: u64,
    /// The highest ID that has written.
    newest_id: Arc<AtomicU64>,
}

impl Writer {
    pub(super) fn new(directory: &Path) -> Result<Self, StorageError> {
        let directory = directory.canonicalize()?;
        let mut all = HELD.lock();
        // The file is tried first, because a directory that is held may have been replaced.
        let lock = match FileLock::try_acquire(&directory.join(LOCK_FILE)) {
            Ok(lock) => Some(Arc::new(lock)),
            Err(error) => {
                let shared = all.iter_mut().rfind(|held| held.directory == directory);
                match (error.kind(), shared) {
                    (ErrorKind::WouldBlock | ErrorKind::Unsupported, Some(held)) => {
                        return Ok(held.add_writer());
                    }
                    (ErrorKind::WouldBlock, None) => return Err(StorageError::IN_USE),
                    (ErrorKind::Unsupported, None) => None,
                    _ => return Err(error.into()),
                }
            }
        };
        let mut held = Held {
            directory,
            lock,
            writers: 0,
            last_id: 0,
            newest_id: Arc::default(),
        };
        let writer = held.add_writer();
        all.push(held);
        Ok(writer)
    }

    /// Announces a change. Fails if a later writer has made one, or if the lock file is gone,
    /// because another process may then have opened the log.
    pub(super) fn begin_change(&self) -> Result<(), StorageError> {
        let is_superseded = self.newest_id.fetch_max(self.id, Ordering::Relaxed) > self.id;
        match is_superseded || self.lock.as_deref().is_some_and(FileLock::is_deleted) {
            true => Err(StorageError::IN_USE),
            false => Ok(()),
        }
    }
}

impl Held {
    fn add_writer(&mut self) -> Writer {
        self.writers += 1;
        self.last_id += 1;
        Writer {
            lock: self.lock.clone(),
            id: self.last_id,
            newest_id: self.newest_id.clone(),
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Unlock under the mutex, or a new writer could find the file locked and no share in it.
        let mut all = HELD.lock();
        self.lock = None;
        all.retain_mut(|held| {
            held.writers -= usize::from(Arc::ptr_eq(&held.newest_id, &self.newest_id));
            held.writers > 0
        });
    }
}
