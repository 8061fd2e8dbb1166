//! Creates and syncs directories, so that changes to their entries survive a crash.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
#[cfg(unix)]
use std::os::unix::fs::DirBuilderExt;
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

/// Creates `dir` durably and for its owner alone, unless it exists. Missing parents follow the
/// umask, because they may also lead to published outputs.
///
/// # Errors
///
/// If a directory cannot be created or synced.
pub fn create_dir_all(dir: &Path) -> io::Result<()> {
    if dir.as_os_str().is_empty() || dir.is_dir() {
        return Ok(());
    }
    create_published_dir_all(parent_dir(dir))?;
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    // This accepts a directory that another process has just created.
    builder.recursive(true).create(dir)?;
    sync_parent(dir)
}

/// Like [`fs::create_dir_all`], which follows the umask, but also syncs the parent of each new
/// directory.
///
/// # Errors
///
/// If a directory cannot be created or synced.
pub fn create_published_dir_all(dir: &Path) -> io::Result<()> {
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
