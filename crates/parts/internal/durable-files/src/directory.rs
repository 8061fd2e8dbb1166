//! Creates and syncs directories, so that changes to their entries survive a crash.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Makes the creations, renames and removals in `dir` durable. This does nothing on Windows, or on
/// a file system that cannot sync a directory.
///
/// # Errors
///
/// If the directory cannot be opened, or the disk fails.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    // Windows cannot open a directory as a file.
    if cfg!(not(unix)) {
        return Ok(());
    }
    match File::open(dir)?.sync_all() {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

/// Makes the name `path` durable, by syncing the directory that contains it.
///
/// # Errors
///
/// As [`sync_dir`].
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_dir(parent_dir(path))
}

/// Like [`fs::create_dir_all`], but also syncs the parent of each new directory.
///
/// # Errors
///
/// If a directory cannot be created or synced.
pub fn create_dir_all(dir: &Path) -> io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let missing: Vec<_> = dir.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(dir)?;
    missing.into_iter().try_for_each(sync_parent)
}

/// The directory that contains `path`, which is `.` for a bare name.
#[must_use]
pub fn parent_dir(path: &Path) -> &Path {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    dir.unwrap_or_else(|| Path::new("."))
}
