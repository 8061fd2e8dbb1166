//! Advisory locks on image files: for one writer, or any number of readers.
//!
//! The locks are compatible with QEMU's programs: a read lock on one byte for each operation that a
//! program uses, and on another for each operation that others must not use (`block/file-posix.c`).

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_RDLCK, F_UNLCK, F_WRLCK, SEEK_SET, c_int, flock};

/// The conflicting user of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// Another program writes to the file.
    Writer,
    /// Another program requires that the file does not change.
    Reader,
}

/// The locks on an open file.
///
/// The locks belong to the open file description, which a child process shares until it executes
/// its program. So closing our descriptor is not enough.
#[derive(Debug)]
pub(crate) struct Lock(Option<File>);

impl Lock {
    /// Creates an empty lock.
    pub(crate) fn none() -> Self {
        Self(None)
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some(file) = &self.0 {
            for byte in [PERMISSION_BASE, UNSHARED_BASE] {
                let _ = set(file, byte, RESIZE + 1, F_UNLCK);
            }
        }
    }
}

/// Locks a file. If the file system does not support locks, the file is not locked.
pub(crate) fn lock(file: &File, write: bool) -> Result<Lock, Conflict> {
    let does: &[i64] = if write {
        &[READ, WRITE, RESIZE]
    } else {
        &[READ]
    };
    let forbids = [WRITE, RESIZE];
    let lock = Lock(file.try_clone().ok());
    let ours = does.iter().map(|what| PERMISSION_BASE + what);
    for byte in ours.chain(forbids.map(|what| UNSHARED_BASE + what)) {
        if set(file, byte, 1, F_RDLCK).is_err() {
            return Ok(lock);
        }
    }
    // Takes our locks first, then checks for conflicts: of two simultaneous attempts, both may
    // fail, but never both succeed.
    if forbids
        .iter()
        .any(|what| is_locked(file, PERMISSION_BASE + what))
    {
        return Err(Conflict::Writer);
    }
    if does
        .iter()
        .any(|what| is_locked(file, UNSHARED_BASE + what))
    {
        return Err(Conflict::Reader);
    }
    Ok(lock)
}

fn set(file: &File, byte: i64, length: i64, kind: c_int) -> io::Result<()> {
    let area = area(byte, length, kind);
    fcntl(file.as_fd(), FcntlArg::F_OFD_SETLK(&area))?;
    Ok(())
}

/// Returns whether another open file description has a lock on a byte.
fn is_locked(file: &File, byte: i64) -> bool {
    let mut found = area(byte, 1, F_WRLCK);
    let asked = fcntl(file.as_fd(), FcntlArg::F_OFD_GETLK(&mut found));
    asked.is_ok() && c_int::from(found.l_type) != F_UNLCK
}

fn area(byte: i64, length: i64, kind: c_int) -> flock {
    let short = |value: c_int| i16::try_from(value).unwrap_or(0);
    flock {
        l_type: short(kind),
        l_whence: short(SEEK_SET),
        l_start: byte,
        l_len: length,
        l_pid: 0,
    }
}

// The first byte of each group of locks.
const PERMISSION_BASE: i64 = 100;
const UNSHARED_BASE: i64 = 200;

// Operations that a program uses or forbids.
const READ: i64 = 0;
const WRITE: i64 = 1;
const RESIZE: i64 = 3;
