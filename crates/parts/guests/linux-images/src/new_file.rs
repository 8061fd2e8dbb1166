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

/// Replaces a file atomically and durably.
///
/// # Errors
///
/// On I/O errors; see [`NewFile::keep`].
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = NewFile::create(path)?;
    new.file().write_all(bytes)?;
    new.keep().map(|_| ())
}
