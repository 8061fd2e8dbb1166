//! Host system calls that never follow a symbolic link.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, Statx, StatxFlags, StatxTimestamp, chmod, fchmod, makedev,
    open, readlink, statx,
};
use rustix::io::{Errno, Result};

/// The procfs directory of this process's descriptors. Its links are used for system calls that do
/// not accept an `O_PATH` descriptor.
pub const DESCRIPTORS: &str = "/proc/self/fd";

const WANTED: StatxFlags = StatxFlags::BASIC_STATS
    .union(StatxFlags::BTIME)
    .union(StatxFlags::MNT_ID);

/// A timestamp, as seconds and nanoseconds since the Unix epoch.
pub type Time = (i64, u32);
/// Identifies a file by device, inode and the time of creation, because inode numbers are reused.
pub(crate) type FileKey = (u64, u64, Time);

/// The attributes of `file` as the host sees them.
///
/// # Errors
///
/// Returns the errors of `statx`.
pub fn status(file: &File) -> Result<Statx> {
    statx(
        file,
        c"",
        AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH,
        WANTED,
    )
}

/// Like [`status`], for the entry `name` of `directory`.
///
/// # Errors
///
/// Returns the errors of `statx` and [`checked`].
pub fn entry_status(directory: &File, name: &[u8]) -> Result<Statx> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    statx(directory, checked(name)?, flags, WANTED)
}

/// Checks that `name` is a single path component other than `.` and `..`, and returns it.
///
/// # Errors
///
/// `EINVAL` if the name is empty, is `.` or `..`, or contains `/` or NUL.
pub fn checked(name: &[u8]) -> Result<&[u8]> {
    match name {
        b"" | b"." | b".." => Err(Errno::INVAL),
        name if name.contains(&b'/') || name.contains(&0) => Err(Errno::INVAL),
        name => Ok(name),
    }
}

/// Reopens `file` with `O_PATH`. Unlike a duplicate, the new descriptor does not keep the file
/// busy, and does not share the locks of `file`.
///
/// # Errors
///
/// Returns the errors of `open`.
pub fn reference(file: &File) -> Result<File> {
    reopen(file, OFlags::PATH)
}

pub(crate) fn reopen(file: &File, flags: OFlags) -> Result<File> {
    open(proc_path(file), flags | OFlags::CLOEXEC, Mode::empty()).map(File::from)
}

/// Returns the `/proc/self/fd` path of `file`. The path refers to the file itself, even if the file
/// is a symbolic link.
pub(crate) fn proc_path(file: &File) -> String {
    format!("{DESCRIPTORS}/{}", file.as_raw_fd())
}

/// Returns the current path of `file`. If that path has been unlinked, the host kernel appends
/// ` (deleted)` to it.
///
/// # Errors
///
/// Returns the errors of `readlink`.
pub fn location(file: &File) -> Result<PathBuf> {
    Ok(OsString::from_vec(readlink(proc_path(file), [])?.into_bytes()).into())
}

pub(crate) fn set_mode(file: &File, mode: u32) -> Result<()> {
    let mode = Mode::from_raw_mode(mode);
    or_by_path(fchmod(file, mode), || chmod(proc_path(file), mode))
}

/// Falls back to calling `by_path` with the [`proc_path`] of the file if the system call rejected
/// an `O_PATH` descriptor. The descriptor is tried first, because resolving the path is several
/// times slower than most calls.
pub(crate) fn or_by_path<T>(result: Result<T>, by_path: impl FnOnce() -> Result<T>) -> Result<T> {
    match result {
        Err(Errno::BADF) => by_path(),
        result => result,
    }
}

/// The file's type.
#[must_use]
pub fn kind(status: &Statx) -> FileType {
    FileType::from_raw_mode(status.stx_mode.into())
}

/// The mode without the file type.
#[must_use]
pub fn mode(status: &Statx) -> u32 {
    u32::from(status.stx_mode) & 0o7777
}

/// Returns the mount ID, or 0 if the host reports none. The mask must be checked, because gVisor
/// leaves garbage in the field.
#[must_use]
pub fn mount(status: &Statx) -> u64 {
    match StatxFlags::from_bits_retain(status.stx_mask).contains(StatxFlags::MNT_ID) {
        true => status.stx_mnt_id,
        false => 0,
    }
}

/// The device number of the file system.
#[must_use]
pub fn device(status: &Statx) -> u64 {
    makedev(status.stx_dev_major, status.stx_dev_minor)
}

/// A timestamp that can be compared.
#[must_use]
pub fn time(time: StatxTimestamp) -> Time {
    (time.tv_sec, time.tv_nsec)
}

/// Whether the file changed so recently that another change could leave its ctime the same. File
/// systems take the time from the timer tick, and some round it to two seconds.
#[must_use]
pub fn is_racy(status: &Statx) -> bool {
    let (seconds, nanoseconds) = time(status.stx_ctime);
    let granularity = Duration::from_millis(if nanoseconds == 0 { 2020 } else { 20 });
    let changed = Duration::new(seconds.max(0).cast_unsigned(), nanoseconds);
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().abs_diff(changed) < granularity
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_id_is_zero_unless_statx_reports_it() {
        let root = open("/", OFlags::PATH, Mode::empty()).unwrap();
        let mut status = status(&root.into()).unwrap();
        status.stx_mnt_id = 7;
        status.stx_mask = StatxFlags::MNT_ID.bits();
        assert_eq!(mount(&status), 7);
        status.stx_mask = StatxFlags::BASIC_STATS.bits();
        assert_eq!(mount(&status), 0);
    }
}
