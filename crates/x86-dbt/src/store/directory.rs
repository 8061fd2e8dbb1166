//! Manages a store's directory, which has one file per combination of build and host. Files are
//! replaced or removed but never truncated, so processes that have them open are not affected.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use durable_files::{Retention, evict};

use super::file::{BYTES_MAX, StoreFile};
use crate::host::arena::file_size_limit;

const EXTENSION: &str = "dbtcode";

fn path_of(directory: &Path, name: u64) -> PathBuf {
    directory.join(format!("{name:016x}.{EXTENSION}"))
}

pub(super) fn open_read_only(directory: &Path, fingerprint: u64) -> io::Result<StoreFile> {
    let file = open_private(&path_of(directory, fingerprint), File::options().read(true))?;
    StoreFile::new(file, None, fingerprint)
}

pub(super) fn open(directory: &Path, fingerprint: u64) -> io::Result<StoreFile> {
    // Exceeding the limit would raise SIGXFSZ.
    if file_size_limit() < 2 * BYTES_MAX {
        return Err(ErrorKind::FileTooLarge.into());
    }
    let path = path_of(directory, fingerprint);
    let opened = open_writable(&path, fingerprint).or_else(|_| {
        create(directory, fingerprint)?;
        open_writable(&path, fingerprint)
    });
    evict_others(directory, &path);
    opened
}

fn open_writable(path: &Path, fingerprint: u64) -> io::Result<StoreFile> {
    let file = open_private(path, File::options().read(true).write(true))?;
    let log = open_private(path, File::options().append(true))?;
    let metadata = file.metadata()?;
    if metadata.len() >= BYTES_MAX {
        return Err(ErrorKind::FileTooLarge.into());
    }
    // Ignore errors: the timestamp only affects the eviction order.
    let _ = file.set_modified(SystemTime::now());
    // Another process may have replaced the file in between.
    let is_same = log.metadata()?.ino() == metadata.ino();
    StoreFile::new(file, is_same.then_some(log), fingerprint)
}

#[expect(unsafe_code, reason = "the user ID has no safe interface")]
fn open_private(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    // Opening a FIFO must not block.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOATIME;
    let file = options.mode(0o600).custom_flags(flags).open(path)?;
    let metadata = file.metadata()?;
    // SAFETY: the call has no preconditions.
    let user = unsafe { libc::geteuid() };
    if !metadata.is_file() || metadata.uid() != user || metadata.mode() & 0o077 != 0 {
        let message = format!("{} is not private to this user: remove it", path.display());
        return Err(io::Error::new(ErrorKind::PermissionDenied, message));
    }
    Ok(file)
}

fn create(directory: &Path, fingerprint: u64) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    // If a crash leaves this temporary file behind, it is evicted like a file from another build.
    // Forked processes inherit the keys of `RandomState`.
    let temporary = path_of(directory, RandomState::new().hash_one(std::process::id()));
    let path = path_of(directory, fingerprint);
    let created = open_private(&temporary, File::options().write(true).create_new(true))
        .and_then(|file| StoreFile::format(file, fingerprint))
        // If another process has created the file in the meantime, share that file instead of
        // replacing it.
        .and_then(|()| match open_writable(&path, fingerprint) {
            Ok(_) => Ok(()),
            Err(_) => fs::rename(&temporary, &path),
        });
    let _ = fs::remove_file(temporary);
    created
}

/// Deletes the least recently used files of other builds, until the remaining files total at most
/// `BYTES_MAX`.
fn evict_others(directory: &Path, own: &Path) {
    evict(directory, BYTES_MAX, |path, metadata| {
        match path != own && path.extension().is_some_and(|it| it == EXTENSION) {
            true => Retention::Weight(metadata.len()),
            false => Retention::Keep,
        }
    });
}
