//! Finds the host's programs that would not notice that a file has lost its name.

use std::fs::File;

use host_directory::{Export, FileLocks, Lock, LockClass, LockKind, has_writers, host};
use rustix::fs::{FileType, FlockOperation, OFlags, Statx, flock};
use rustix::io::Errno;

/// Whether a process has `file` locked or open for writing. Returns `None` if Linux cannot tell.
pub(super) fn is_in_use(export: &Export, file: &File, status: &Statx) -> Option<bool> {
    let kind = host::kind(status);
    if !matches!(kind, FileType::RegularFile | FileType::Directory) {
        return Some(false);
    }
    let opened = export.reopen(file, OFlags::RDONLY).ok()?;
    if flock(&opened, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
        return Some(true);
    }
    if kind.is_dir() {
        return Some(false);
    }
    let whole_file = Lock::new(LockClass::Record, LockKind::Exclusive, 0);
    let record_lock = FileLocks::new(export, file).and_then(|it| it.host_conflict(&whole_file));
    match record_lock {
        Ok(Some(_)) => Some(true),
        _ => has_writers(opened),
    }
}
