//! Snapshot storage in a local directory.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{format, thread};

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use durable_files::{DirLock, NewFile};

use crate::Storage;
use crate::name::TEMPORARY_PREFIX;
use crate::storage::StorageLock;

const LOCK_FILE: &str = ".job.lock";
/// Number of attempts to take the lock. Retries are needed because a killed job holds the lock
/// until the kernel has freed the job's memory.
const LOCK_ATTEMPTS: u32 = 25;
const LOCK_BACKOFF: Duration = Duration::from_millis(20);

/// Snapshot storage in a local directory. Each file is written under a temporary name, synced and
/// renamed; then the directory is synced. A job locks the file `.job.lock`, which is not listed.
///
/// ```
/// use chandy_lamport::{Directory, Storage};
///
/// # let temporary = tempfile::tempdir()?;
/// # let path = temporary.path();
/// let mut storage = Directory::open(path)?;
/// let _lock = storage.lock_for_job()?;
/// storage.put("state-0.0-1.0", b"state")?;
/// assert_eq!(storage.names()?, ["state-0.0-1.0"]);
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Directory(PathBuf);

impl Directory {
    /// Opens the directory at `path`, creating it if necessary.
    ///
    /// # Errors
    ///
    /// If the directory cannot be created or its parents cannot be synced.
    pub fn open(path: &Path) -> io::Result<Self> {
        durable_files::create_dir_all(path)?;
        Ok(Self(path.into()))
    }
}

impl Storage for Directory {
    type Error = io::Error;

    fn put(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.0.join([TEMPORARY_PREFIX, name].concat());
        let new = NewFile::create_at(temporary, &self.0.join(name))?;
        new.file().write_all(bytes)?;
        new.keep().map(drop)
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.0.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let entry = entry?;
            // Skip subdirectories such as `lost+found`.
            if entry.file_type()?.is_dir() {
                continue;
            }
            let name = entry.file_name();
            let name = Path::new(&name).file_name().and_then(OsStr::to_str);
            let name = name.filter(|&name| name != LOCK_FILE);
            names.extend(name.map(ToString::to_string));
        }
        Ok(names)
    }

    fn delete(&mut self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.0.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            deleted => deleted,
        }
    }

    #[cfg(any(unix, windows))]
    fn lock_for_job(&self) -> io::Result<StorageLock> {
        for _ in 0..LOCK_ATTEMPTS {
            match DirLock::try_acquire(&self.0, LOCK_FILE) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    thread::sleep(LOCK_BACKOFF);
                }
                locked => return locked.map(StorageLock::new),
            }
        }
        let path = self.0.display();
        let text = format!("{path} is in use by another job: stop it, or use another directory");
        Err(io::Error::new(io::ErrorKind::WouldBlock, text))
    }
}
