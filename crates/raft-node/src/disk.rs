//! Where a node keeps its log and its snapshots.

mod original;
mod spare_descriptors;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{self, Path, PathBuf};
use std::time::{Duration, Instant};

use durable_files::DirLock;
use parking_lot::Mutex;
use raft_log::wal::Files;
pub use raft_log::wal::{Storage, StorageError};
use rustix::fs::{StatVfs, fstatvfs, statvfs};

use crate::GroupId;
use crate::error::prefix_error_with;
use original::MarkedLog;
#[cfg(feature = "tokio")]
pub(crate) use spare_descriptors::SPARE_DESCRIPTORS;

/// The lock file in the subdirectory `log`, where the application has no files.
const LOCK_FILE: &str = "raft-node.lock";
/// The name of a marker file among the snapshots. It is created with the log, so that a lost log is
/// not mistaken for a new one.
pub(crate) const LOG_MARKER: &str = "has-log";

/// The storage of a node: one set of named files for the log, and one for snapshots. Several
/// threads may open a set at once, but they write different files.
pub trait Disk: Send + Sync + 'static {
    /// Opens the files of the log.
    fn log(&self) -> Box<dyn Storage + Send>;

    /// Opens the files of the snapshots.
    fn snapshots(&self) -> Box<dyn Storage + Send>;

    /// Returns the free space in bytes. This is called before each write, so it must be quick.
    fn free_bytes(&self) -> u64;

    /// Whether the files are known to be copies of those that the node has written. A copy may lack
    /// votes and entries, so no node starts with one.
    fn is_copy(&self) -> bool {
        false
    }
}

/// So much free space is not used up within that time, so each commit need not measure it again.
const PLENTY_BYTES: u64 = 1 << 30;
const PLENTY_LASTS: Duration = Duration::from_millis(10);

/// A directory with the subdirectories `log` and `snapshots`, locked against other nodes.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The open subdirectory `log`, which is used to query free space.
    log: File,
    is_copy: bool,
    /// The latest measurement of the free space and its time, if it has found plenty.
    plenty: Mutex<Option<(u64, Instant)>>,
    _lock: DirLock,
}

impl DataDir {
    /// Opens a data directory, or creates it for this user alone. The application may keep its own
    /// files in it, too.
    ///
    /// # Errors
    ///
    /// If it cannot be created, another node uses it, or `raft-server` has written it.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let open = |path: PathBuf| {
            if is_of_raft_server(&path) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "raft-server has written this directory, so it is left unchanged: import it \
                     into a new one with `raft-kv import` or the crate `raft-server-reader`",
                ));
            }
            let log = path.join("log");
            durable_files::create_dir_all(&path)?;
            durable_files::create_dir_all(&log)?;
            durable_files::create_dir_all(&path.join("snapshots"))?;
            match DirLock::try_acquire(&log, LOCK_FILE) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    "another node uses this directory: stop it first",
                )),
                locked => Ok(Self {
                    _lock: locked?,
                    is_copy: original::is_copy(&log)?,
                    log: File::open(log)?,
                    plenty: Mutex::default(),
                    path,
                }),
            }
        };
        path::absolute(&path)
            .and_then(open)
            .map_err(prefix_error_with(path.as_ref().display()))
    }

    /// Whether a node has run in this directory. A new one cannot be told from one that was wiped.
    pub fn has_log(&self) -> bool {
        self.path.join("snapshots").join(LOG_MARKER).exists()
    }
}

impl Disk for DataDir {
    fn log(&self) -> Box<dyn Storage + Send> {
        let log = self.path.join("log");
        match self.is_copy {
            true => Box::new(Files::new(&log)),
            false => Box::new(MarkedLog::new(&log)),
        }
    }

    fn snapshots(&self) -> Box<dyn Storage + Send> {
        Box::new(Files::new(&self.path.join("snapshots")))
    }

    fn free_bytes(&self) -> u64 {
        let mut plenty = self.plenty.lock();
        if let Some((bytes, _)) = plenty.filter(|(_, at)| at.elapsed() < PLENTY_LASTS) {
            return bytes;
        }
        let bytes = available_bytes(fstatvfs(&self.log).ok());
        *plenty = (bytes >= PLENTY_BYTES).then(|| (bytes, Instant::now()));
        bytes
    }

    fn is_copy(&self) -> bool {
        self.is_copy
    }
}

/// Returns the free space on the volume that has `path`, or `u64::MAX` if that is unknown.
pub fn free_bytes(path: &Path) -> u64 {
    available_bytes(statvfs(path).ok())
}

fn available_bytes(volume: Option<StatVfs>) -> u64 {
    // Some file systems have no limit, and report a total size of 0.
    let known = volume.filter(|it| it.f_blocks > 0);
    known.map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize))
}

/// Whether `raft-server` has written this directory. It has a `log` in the same container format.
fn is_of_raft_server(path: &Path) -> bool {
    path.join("identity").is_file()
        && path.join("log").is_dir()
        && !path.join("log").join(LOCK_FILE).exists()
        && !path.join("snapshots").join(LOG_MARKER).exists()
}

/// Lists the names of each group's files among the snapshots. The groups share a directory, so a
/// node does this only once, and each group tracks its own files from then on.
pub(crate) fn list_group_files(
    disk: &dyn Disk,
) -> Result<BTreeMap<GroupId, BTreeSet<String>>, StorageError> {
    let mut files = BTreeMap::<_, BTreeSet<_>>::new();
    for name in disk.snapshots().list()? {
        if let Some((group, name)) = name.split_once('-')
            && let Ok(group) = group.parse()
        {
            files.entry(group).or_default().insert(name.to_owned());
        }
    }
    Ok(files)
}

/// A view of a storage that contains only the files whose names start with a prefix.
pub(crate) struct Prefixed {
    storage: Box<dyn Storage + Send>,
    prefix: String,
}

impl Prefixed {
    pub(crate) fn for_log(disk: &dyn Disk) -> Self {
        Self {
            storage: disk.log(),
            prefix: String::new(),
        }
    }

    pub(crate) fn for_snapshots(disk: &dyn Disk, group: GroupId) -> Self {
        Self {
            storage: disk.snapshots(),
            prefix: format!("{group}-"),
        }
    }

    /// Removes the files with these names, if they exist.
    pub(crate) fn remove_all(&mut self, names: &[String]) -> Result<(), StorageError> {
        names.iter().try_for_each(|name| match self.remove(name) {
            Err(StorageError::NotFound) => Ok(()),
            result => result,
        })
    }

    fn prefixed_name(&self, name: &str) -> String {
        [&self.prefix, name].concat()
    }
}

impl Storage for Prefixed {
    fn lock_for_wal(&mut self) -> Result<(), StorageError> {
        self.storage.lock_for_wal()
    }

    fn list(&self) -> Result<Vec<String>, StorageError> {
        let all = self.storage.list()?;
        Ok(all
            .iter()
            .filter_map(|name| name.strip_prefix(&self.prefix))
            .map(str::to_owned)
            .collect())
    }

    fn len(&self, name: &str) -> Result<u64, StorageError> {
        self.storage.len(&self.prefixed_name(name))
    }

    fn read(&self, name: &str, offset: u64, bytes: &mut [u8]) -> Result<(), StorageError> {
        self.storage.read(&self.prefixed_name(name), offset, bytes)
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        self.storage.write(&self.prefixed_name(name), offset, bytes)
    }

    fn sync(&mut self, name: &str) -> Result<(), StorageError> {
        self.storage.sync(&self.prefixed_name(name))
    }

    fn remove(&mut self, name: &str) -> Result<(), StorageError> {
        self.storage.remove(&self.prefixed_name(name))
    }

    fn rename(&mut self, name: &str, new: &str) -> Result<(), StorageError> {
        self.storage
            .rename(&self.prefixed_name(name), &self.prefixed_name(new))
    }
}
