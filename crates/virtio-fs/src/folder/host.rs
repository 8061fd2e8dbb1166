//! Host system calls that never follow a symbolic link.

use std::os::fd::{AsRawFd, OwnedFd};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, Statx, StatxFlags, StatxTimestamp, chmod, fchmod, makedev,
    open, openat, statx,
};
use rustix::io::{Errno, Result};

pub(super) const DESCRIPTORS: &str = "/proc/self/fd";

/// Seconds and nanoseconds.
pub(super) type Time = (i64, u32);
/// A file's size and modification time, by which Linux detects new content.
pub(super) type Version = (u64, Time);

/// The attributes of `name` in the directory `file`, or of `file` itself if `name` is empty.
pub(super) fn status(file: &OwnedFd, name: &[u8]) -> Result<Statx> {
    let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME | StatxFlags::MNT_ID;
    statx(
        file,
        name,
        AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH,
        wanted,
    )
}

/// Opens `name` with `O_PATH`, which has no effect on a device or pipe.
pub(super) fn open_path(directory: &OwnedFd, name: &[u8]) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(directory, name, flags, Mode::empty())
}

/// Opens `file` again. The caller has checked that it is a regular file or a directory.
pub(super) fn reopen(file: &OwnedFd, flags: OFlags) -> Result<OwnedFd> {
    open(path(file), flags | OFlags::CLOEXEC, Mode::empty())
}

/// A path that leads to exactly this file, even if it is a symbolic link.
pub(super) fn path(file: &OwnedFd) -> String {
    format!("{DESCRIPTORS}/{}", file.as_raw_fd())
}

/// Falls back to the slower `by_path` if a call has rejected `file` for its `O_PATH`.
pub(super) fn or_by_path(
    result: Result<()>,
    file: &OwnedFd,
    by_path: impl FnOnce(String) -> Result<()>,
) -> Result<()> {
    match result {
        Err(Errno::BADF) => by_path(path(file)),
        result => result,
    }
}

pub(super) fn set_mode(file: &OwnedFd, mode: u32) -> Result<()> {
    let mode = Mode::from_raw_mode(mode);
    or_by_path(fchmod(file, mode), file, |path| chmod(path, mode))
}

pub(super) fn kind(status: &Statx) -> FileType {
    FileType::from_raw_mode(status.stx_mode.into())
}

/// The mode without the file type.
pub(super) fn mode(status: &Statx) -> u32 {
    u32::from(status.stx_mode) & 0o7777
}

/// The mount ID, or 0 on a host that reports none. gVisor does not even clear the field.
pub(super) fn mount(status: &Statx) -> u64 {
    match StatxFlags::from_bits_retain(status.stx_mask).contains(StatxFlags::MNT_ID) {
        true => status.stx_mnt_id,
        false => 0,
    }
}

pub(super) fn device(status: &Statx) -> u64 {
    makedev(status.stx_dev_major, status.stx_dev_minor)
}

pub(super) fn time(time: StatxTimestamp) -> Time {
    (time.tv_sec, time.tv_nsec)
}

pub(super) fn version(status: &Statx) -> Version {
    (status.stx_size, time(status.stx_mtime))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_id_counts_only_if_reported() {
        let root = open("/", OFlags::PATH, Mode::empty()).unwrap();
        let mut status = status(&root, b"").unwrap();
        status.stx_mnt_id = 7;
        status.stx_mask = StatxFlags::MNT_ID.bits();
        assert_eq!(mount(&status), 7);
        status.stx_mask = StatxFlags::BASIC_STATS.bits();
        assert_eq!(mount(&status), 0);
    }
}
