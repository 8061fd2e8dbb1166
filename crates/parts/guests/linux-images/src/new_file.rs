//! Atomic, durable file replacement.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

pub use durable_files::{NewFile, link_target as target, sync_parent as sync_name};

/// Syncs the file system that contains a directory. Call it before marking a tree that other
/// programs wrote as complete.
///
/// # Errors
///
/// If the directory cannot be opened or `syncfs` fails.
pub fn sync_below(dir: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}

/// Replaces a file atomically and durably, with one that only this user can read.
///
/// # Errors
///
/// On I/O errors; see [`NewFile::keep`].
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    complete(NewFile::create(path)?, bytes)
}

/// Like [`write()`], but follows the umask. It is for results, and for the files of public
/// packages.
///
/// # Errors
///
/// On I/O errors; see [`NewFile::keep`].
pub fn publish(path: &Path, bytes: &[u8]) -> io::Result<()> {
    complete(NewFile::create_published(path)?, bytes)
}

fn complete(new: NewFile, bytes: &[u8]) -> io::Result<()> {
    new.file().write_all(bytes)?;
    new.keep().map(|_| ())
}
