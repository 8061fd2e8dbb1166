//! WAL storage in a directory of the file system.

mod lock;

use std::fs::{self, File};
use std::io::{Error, ErrorKind, Read, Seek, SeekFrom, Write};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::{Storage, StorageError};
use lock::{LOCK_FILE, Writer};

/// WAL storage in a directory.
///
/// Files are synced with `fdatasync`. The first sync of a file also syncs the directory. Only
/// their owner can read new files.
///
/// A [`Wal`](super::Wal) locks the file `raft-log.lock` in the directory, so a second process gets
/// [`StorageError::IN_USE`]. The same process may reopen the log, after which the older `Wal` gets
/// that error. Reading, as [`Recovery::read`](super::Recovery::read) does, takes no lock.
///
/// ```
/// use raft_log::wal::{Files, Wal};
/// use raft_log::{Membership, Options, PersistentState, Raft};
///
/// # let temporary = tempfile::tempdir()?;
/// # let directory = temporary.path();
/// let segment_bytes = 1 << 20;
/// // Once, when the operator founds the cluster:
/// let state = PersistentState::bootstrap(Membership::of([1, 2, 3]));
/// Wal::create(Files::new(directory), segment_bytes, &state)?;
///
/// // At each start:
/// let (wal, recovery) = Wal::open(Files::new(directory), segment_bytes)?;
/// let raft = Raft::new(Options::new(1, 7), &recovery.boot, 0)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Files {
    directory: PathBuf,
    /// Cached descriptors of recently written files.
    open: BTreeMap<String, OpenFile>,
    /// Present once the directory is locked.
    writer: Option<Writer>,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    position: Option<u64>,
    /// Whether the file's directory entry is durable.
    is_directory_synced: bool,
    /// Whether all data written to the file is durable.
    is_clean: bool,
}

/// Once this many descriptors are cached, the files without unsynced data are closed. The limit is
/// enough for two segments.
const OPEN_FILES_MAX: usize = 4;

impl Files {
    /// Uses the files in `directory`, which must exist.
    pub fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_path_buf(),
            open: BTreeMap::new(),
            writer: None,
        }
    }

    fn sync_dir(&self) -> Result<(), StorageError> {
        Ok(durable_files::sync_dir(&self.directory)?)
    }

    fn begin_change(&self) -> Result<(), StorageError> {
        self.writer.as_ref().map_or(Ok(()), Writer::begin_change)
    }
}

impl Storage for Files {
    fn lock_for_wal(&mut self) -> Result<(), StorageError> {
        self.writer = Some(Writer::new(&self.directory)?);
        Ok(())
    }

    fn list(&self) -> Result<Vec<String>, StorageError> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| name != LOCK_FILE);
        Ok(names)
    }

    fn len(&self, name: &str) -> Result<u64, StorageError> {
        Ok(fs::metadata(self.directory.join(name))?.len())
    }

    fn read(&self, name: &str, offset: u64, bytes: &mut [u8]) -> Result<(), StorageError> {
        let mut file = File::open(self.directory.join(name))?;
        file.seek(SeekFrom::Start(offset))?;
        Ok(file.read_exact(bytes)?)
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        self.begin_change()?;
        if !self.open.contains_key(name) {
            if self.open.len() >= OPEN_FILES_MAX {
                // Files with unsynced data stay open: a new descriptor might not report the error
                // of an earlier write.
                self.open.retain(|_, opened| !opened.is_clean);
            }
            let mut options = durable_files::private_options();
            options.write(true).create(true).truncate(false);
            let opened = OpenFile {
                file: options.open(self.directory.join(name))?,
                position: None,
                is_directory_synced: false,
                is_clean: false,
            };
            self.open.insert(name.to_string(), opened);
        }
        let opened = self.open.get_mut(name).ok_or(StorageError::NotFound)?;
        opened.is_clean = false;
        // Most writes append, and need no seek. After an error, the position is unknown.
        if opened.position.take() != Some(offset) {
            opened.file.seek(SeekFrom::Start(offset))?;
        }
        opened.file.write_all(bytes)?;
        opened.position = offset.checked_add(bytes.len() as u64);
        Ok(())
    }

    fn sync(&mut self, name: &str) -> Result<(), StorageError> {
        let opened = self.open.get_mut(name).ok_or(StorageError::NotFound)?;
        opened.file.sync_data()?;
        opened.is_clean = true;
        // A new file survives a crash only once its directory is synced too.
        if !opened.is_directory_synced {
            durable_files::sync_dir(&self.directory)?;
            opened.is_directory_synced = true;
        }
        Ok(())
    }

    fn sync_both(&mut self, one: &str, other: &str) -> Result<(), StorageError> {
        let existing_file = |name| {
            self.open
                .get(name)
                .filter(|opened| opened.is_directory_synced)
        };
        let (Some(first), Some(second)) = (existing_file(one), existing_file(other)) else {
            self.sync(one)?;
            return self.sync(other);
        };
        thread::scope(|scope| {
            let worker = thread::Builder::new().spawn_scoped(scope, || second.file.sync_data());
            first.file.sync_data()?;
            match worker {
                Ok(worker) => worker.join().unwrap_or_else(|panic| resume_unwind(panic)),
                // If no thread can be spawned, sync sequentially.
                Err(_) => second.file.sync_data(),
            }
        })?;
        for name in [one, other] {
            if let Some(opened) = self.open.get_mut(name) {
                opened.is_clean = true;
            }
        }
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), StorageError> {
        self.begin_change()?;
        self.open.remove(name);
        fs::remove_file(self.directory.join(name))?;
        self.sync_dir()
    }

    fn rename(&mut self, name: &str, new: &str) -> Result<(), StorageError> {
        self.begin_change()?;
        self.open.remove(name);
        fs::rename(self.directory.join(name), self.directory.join(new))?;
        self.sync_dir()
    }
}

impl From<Error> for StorageError {
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::NotFound => Self::NotFound,
            ErrorKind::StorageFull => Self::NoSpace,
            _ => Self::Failed {
                code: error.raw_os_error().unwrap_or(0),
            },
        }
    }
}
