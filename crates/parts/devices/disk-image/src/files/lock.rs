//! Advisory locks that allow an image file to have either one writer or any number of readers.
//!
//! The locks follow QEMU's protocol (`block/file-posix.c`), which assigns two bytes of the file to
//! each permission. A program read-locks the first byte if it uses the permission, and the second
//! byte if it denies the permission to others.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_RDLCK, F_UNLCK, F_WRLCK, SEEK_SET, c_int, flock};

/// The kind of existing user that prevents a file from being locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// Another program writes to the file.
    Writer,
    /// Another program requires that the file does not change.
    Reader,
}

/// The locks on an open file.
///
/// OFD locks belong to the open file description, which a forked child shares until `exec`. Closing
/// our descriptor might not release them, so `drop` unlocks explicitly.
#[derive(Debug)]
pub(crate) struct Lock(Option<File>);

impl Lock {
    /// Creates a guard that holds no locks.
    pub(crate) fn none() -> Self {
        Self(None)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some(file) = &self.0 {
            for byte in [PERMISSION_BASE, UNSHARED_BASE] {
                let _ = set_lock(file, byte, RESIZE + 1, F_UNLCK);
            }
        }
    }
}

/// Locks a file. If the file system does not support locks, the file is not locked.
pub(crate) fn lock(file: &File, write: bool) -> Result<Lock, Conflict> {
    let permissions: &[i64] = if write {
        &[READ, WRITE, RESIZE]
    } else {
        &[READ]
    };
    let unshared = [WRITE, RESIZE];
    let lock = Lock(file.try_clone().ok());
    let permission_bytes = permissions
        .iter()
        .map(|permission| PERMISSION_BASE + permission);
    for byte in permission_bytes.chain(unshared.map(|permission| UNSHARED_BASE + permission)) {
        if set_lock(file, byte, 1, F_RDLCK).is_err() {
            return Ok(lock);
        }
    }
    // Check for conflicts only after taking our own locks. Two simultaneous attempts may then both
    // fail, but they can never both succeed.
    if unshared
        .iter()
        .any(|permission| is_locked(file, PERMISSION_BASE + permission))
    {
        return Err(Conflict::Writer);
    }
    if permissions
        .iter()
        .any(|permission| is_locked(file, UNSHARED_BASE + permission))
    {
        return Err(Conflict::Reader);
    }
    Ok(lock)
}

fn set_lock(file: &File, byte: i64, length: i64, kind: c_int) -> io::Result<()> {
    let range = byte_range(byte, length, kind);
    fcntl(file.as_fd(), FcntlArg::F_OFD_SETLK(&range))?;
    Ok(())
}

/// Returns whether another open file description has a lock on a byte.
fn is_locked(file: &File, byte: i64) -> bool {
    let mut found = byte_range(byte, 1, F_WRLCK);
    let result = fcntl(file.as_fd(), FcntlArg::F_OFD_GETLK(&mut found));
    result.is_ok() && c_int::from(found.l_type) != F_UNLCK
}

fn byte_range(byte: i64, length: i64, kind: c_int) -> flock {
    let short = |value: c_int| i16::try_from(value).unwrap_or(0);
    flock {
        l_type: short(kind),
        l_whence: short(SEEK_SET),
        l_start: byte,
        l_len: length,
        l_pid: 0,
    }
}

// The file offsets of the lock bytes for permissions in use and for permissions denied to others.
const PERMISSION_BASE: i64 = 100;
const UNSHARED_BASE: i64 = 200;

// QEMU's permission numbers, which are added to the base offsets above.
const READ: i64 = 0;
const WRITE: i64 = 1;
const RESIZE: i64 = 3;
