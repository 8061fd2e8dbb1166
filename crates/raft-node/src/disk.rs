//! Where a node keeps its log and its snapshots.

use std::fs::{self, File};
use std::io;
use std::path::{self, Path, PathBuf};

use raft_log::wal::Files;
pub use raft_log::wal::{Storage, StorageError};
use rustix::fs::{FlockOperation, flock, fstatvfs};

use crate::GroupId;
use crate::error::concerning;

/// Two sets of named files. Several threads open each set at once, but write different files.
pub trait Disk: Send + Sync + 'static {
    /// Opens the files of the log.
    fn log(&self) -> Box<dyn Storage + Send>;

    /// Opens the files of the snapshots.
    fn snapshots(&self) -> Box<dyn Storage + Send>;

    /// The space that is left. This is called before each write, so it must be quick.
    fn free_bytes(&self) -> u64;
}

/// A directory with the subdirectories `log` and `snapshots`, locked against other nodes.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    locked: File,
}

impl DataDir {
    /// Opens or creates a data directory. The application may keep its own files in it, too.
    ///
    /// # Errors
    ///
    /// If it cannot be created, or another node uses it.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let open = |path: PathBuf| {
            create_durably(&path.join("log"))?;
            create_durably(&path.join("snapshots"))?;
            let locked = File::open(path.join("log"))?;
            match flock(&locked, FlockOperation::NonBlockingLockExclusive) {
                Err(rustix::io::Errno::WOULDBLOCK) => Err(io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    "another node uses this directory: stop it first",
                )),
                result => result.map(|()| Self { path, locked }).map_err(Into::into),
            }
        };
        path::absolute(&path)
            .and_then(open)
            .map_err(concerning(path.as_ref().display()))
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // A child process shares the lock between its fork and its exec.
        let _closed_anyway = flock(&self.locked, FlockOperation::Unlock);
    }
}

fn create_durably(directory: &Path) -> io::Result<()> {
    if let Some(parent) = directory.parent().filter(|_| !directory.is_dir()) {
        create_durably(parent)?;
        fs::create_dir_all(directory)?;
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

impl Disk for DataDir {
    fn log(&self) -> Box<dyn Storage + Send> {
        Box::new(Files::new(&self.path.join("log")))
    }

    fn snapshots(&self) -> Box<dyn Storage + Send> {
        Box::new(Files::new(&self.path.join("snapshots")))
    }

    fn free_bytes(&self) -> u64 {
        // Some file systems report no size at all.
        let known = fstatvfs(&self.locked).ok().filter(|disk| disk.f_blocks > 0);
        known.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

/// The files of a storage whose names have a prefix.
pub(crate) struct Prefixed {
    storage: Box<dyn Storage + Send>,
    prefix: String,
}

impl Prefixed {
    pub(crate) fn log(disk: &dyn Disk) -> Self {
        Self {
            storage: disk.log(),
            prefix: String::new(),
        }
    }

    pub(crate) fn snapshots(disk: &dyn Disk, group: GroupId) -> Self {
        Self {
            storage: disk.snapshots(),
            prefix: format!("{group}-"),
        }
    }

    pub(crate) fn remove_all_except(&mut self, kept: Option<&str>) -> Result<(), StorageError> {
        let mut unused = self
            .list()?
            .into_iter()
            .filter(|name| Some(name.as_str()) != kept);
        unused.try_for_each(|name| self.remove(&name))
    }

    fn full(&self, name: &str) -> String {
        [&self.prefix, name].concat()
    }
}

impl Storage for Prefixed {
    fn list(&self) -> Result<Vec<String>, StorageError> {
        let all = self.storage.list()?;
        Ok(all
            .iter()
            .filter_map(|name| name.strip_prefix(&self.prefix))
            .map(str::to_owned)
            .collect())
    }

    fn len(&self, name: &str) -> Result<u64, StorageError> {
        self.storage.len(&self.full(name))
    }

    fn read(&self, name: &str, offset: u64, bytes: &mut [u8]) -> Result<(), StorageError> {
        self.storage.read(&self.full(name), offset, bytes)
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        self.storage.write(&self.full(name), offset, bytes)
    }

    fn sync(&mut self, name: &str) -> Result<(), StorageError> {
        self.storage.sync(&self.full(name))
    }

    fn remove(&mut self, name: &str) -> Result<(), StorageError> {
        self.storage.remove(&self.full(name))
    }

    fn rename(&mut self, name: &str, new: &str) -> Result<(), StorageError> {
        self.storage.rename(&self.full(name), &self.full(new))
    }
}
