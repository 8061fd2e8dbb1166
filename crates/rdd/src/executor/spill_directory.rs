//! An executor's temporary directory, and the removal of those that killed processes have left.
//!
//! A directory `rdd-*` holds a lock file and a directory for data. The owner creates the latter
//! once it has the lock, so a directory with both and a free lock has lost its owner.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fs, io};

use durable_files::FileLock;
use parking_lot::Mutex;
use tempfile::TempDir;
use twox_hash::XxHash3_64;

const PREFIX: &str = "rdd-";
const DATA: &str = "data";

/// On Linux it differs between hosts, because some shared file systems keep locks to one host.
static LOCK_NAME: LazyLock<String> = LazyLock::new(|| {
    let host = fs::read("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{:016x}.lock", XxHash3_64::oneshot(&host))
});

/// A private directory that is removed on drop, or by a later process.
#[derive(Debug)]
pub(crate) struct SpillDirectory {
    data: PathBuf,
    // It is dropped before `root`, because Windows cannot delete a locked file.
    _lock: Option<FileLock>,
    root: TempDir,
}

impl SpillDirectory {
    /// The first call of a process for each `parent` also removes the abandoned directories there.
    pub(crate) fn create(parent: &Path) -> io::Result<Self> {
        static CLEANED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
        let root = private_directory(parent)?;
        let lock_path = root.path().join(&*LOCK_NAME);
        // If the file system has no locks, a lock file would make the directory look abandoned.
        let lock =
            FileLock::try_acquire(&lock_path).inspect_err(|_| drop(fs::remove_file(&lock_path)));
        let data = root.path().join(DATA);
        fs::create_dir(&data)?;
        #[cfg(unix)]
        fs::set_permissions(&data, root.path().metadata()?.permissions())?;
        let directory = Self {
            data,
            _lock: lock.ok(),
            root,
        };
        if CLEANED.lock().insert(parent.to_owned()) {
            for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
                // Another process may be removing the same directory.
                let _ = directory.remove_if_abandoned(&entry);
            }
        }
        Ok(directory)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.data
    }

    fn remove_if_abandoned(&self, entry: &fs::DirEntry) -> io::Result<()> {
        if !entry.file_name().to_string_lossy().starts_with(PREFIX) || !entry.file_type()?.is_dir()
        {
            return Ok(());
        }
        let (path, lock) = (entry.path(), entry.path().join(&*LOCK_NAME));
        if owner(&entry.metadata()?) == owner(&self.root.path().metadata()?)
            && path.join(DATA).is_dir()
            && lock.is_file()
        {
            drop(FileLock::try_acquire(&lock)?);
            fs::remove_dir_all(path)?;
        }
        Ok(())
    }
}

/// Creates a temporary directory that only this user can enter, regardless of the umask.
pub(super) fn private_directory(parent: &Path) -> io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    builder.prefix(PREFIX).tempdir_in(parent)
}

#[cfg(unix)]
fn owner(metadata: &fs::Metadata) -> Option<u32> {
    Some(std::os::unix::fs::MetadataExt::uid(metadata))
}

#[cfg(not(unix))]
fn owner(_: &fs::Metadata) -> Option<u32> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_without_an_owner_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let paths = [
            ("rdd-killed", DATA, &**LOCK_NAME),
            ("rdd-running", DATA, &LOCK_NAME),
            ("rdd-starting", "", &LOCK_NAME),
            ("rdd-other-host", DATA, "0.lock"),
            ("other-name", DATA, &LOCK_NAME),
        ]
        .map(|(name, data, lock)| {
            let path = parent.path().join(name);
            fs::create_dir_all(path.join(data)).unwrap();
            fs::write(path.join(lock), "").unwrap();
            path
        });
        let _running = FileLock::try_acquire(&paths[1].join(&*LOCK_NAME)).unwrap();
        let own = SpillDirectory::create(parent.path()).unwrap();
        assert!(own.path().is_dir());
        assert_eq!(
            paths.map(|path| path.exists()),
            [false, true, true, true, true]
        );
    }
}
