//! System calls that manage descriptors: `close`, `dup`, `fcntl` and `ioctl`.

use alloc::sync::Arc;
use core::sync::atomic::Ordering;

use linux_raw_sys::general::{
    F_DUPFD, F_DUPFD_CLOEXEC, F_GETFD, F_GETFL, F_GETLK, F_SETFD, F_SETFL, F_SETLK, F_SETLKW,
    F_SETOWN, FD_CLOEXEC, O_APPEND, O_CLOEXEC, O_NONBLOCK,
};
use linux_raw_sys::ioctl::{FIOASYNC, FIOCLEX, FIONBIO, FIONCLEX, FIONREAD};
use syscalls::Errno;

use super::descriptors::FILES_MAX;
use super::flock::{self, LockCommand};
use super::process::Process;
use super::task::Task;
use super::{Result, locks};

pub(super) fn close(process: &Process, fd: usize) -> Result {
    let open = process.files.take(fd)?;
    if let Some((node, _)) = open.object.node() {
        locks::release_on_close(process.id, node);
    }
    Ok(0)
}

/// Closes the descriptors that have `FD_CLOEXEC` set.
pub(super) fn close_on_exec(process: &Process) {
    for fd in 0..process.files.table_size() {
        if process.files.closes_on_exec(fd) == Ok(true) {
            let _ = close(process, fd);
        }
    }
}

pub(super) fn close_range(process: &Process, first: usize, last: usize, flags: usize) -> Result {
    const CLOSE_RANGE_CLOEXEC: usize = 4;
    for fd in first..process.files.table_size().min(last.saturating_add(1)) {
        if flags & CLOSE_RANGE_CLOEXEC == 0 {
            let _ = close(process, fd);
        } else {
            let _ = process.files.set_closes_on_exec(fd, true);
        }
    }
    Ok(0)
}

pub(super) fn dup(process: &Process, fd: usize) -> Result {
    process.files.add(process.files.get(fd)?, 0)
}

pub(super) fn dup2(process: &Process, old: usize, new: usize, flags: usize) -> Result {
    let open = process.files.get(old)?;
    if new as u32 as usize >= FILES_MAX {
        return Err(Errno::EBADF);
    }
    if old != new {
        let _ = close(process, new);
        let closes_on_exec = flags as u32 & O_CLOEXEC != 0;
        process.files.add_from(new, open, closes_on_exec)?;
    }
    Ok(new)
}

pub(super) fn fcntl(task: &Arc<Task>, fd: usize, command: usize, argument: usize) -> Result {
    let files = &task.process.files;
    let open = files.get(fd)?;
    match command as u32 {
        F_DUPFD => files.add_from(argument, open, false),
        F_DUPFD_CLOEXEC => files.add_from(argument, open, true),
        F_GETFD => files.closes_on_exec(fd).map(usize::from),
        F_SETFD => files.set_closes_on_exec(fd, argument as u32 & FD_CLOEXEC != 0),
        F_GETFL => Ok(open.flags.load(Ordering::Relaxed) as usize),
        F_SETFL => {
            let unchanged = open.flags.load(Ordering::Relaxed) & !(O_APPEND | O_NONBLOCK);
            let new = argument as u32 & (O_APPEND | O_NONBLOCK);
            open.flags.store(unchanged | new, Ordering::Relaxed);
            open.object.set_append_mode(new & O_APPEND != 0);
            Ok(0)
        }
        F_GETLK => flock::fcntl_lock(task, &open, LockCommand::Get, false, argument),
        F_SETLK => flock::fcntl_lock(task, &open, LockCommand::Set, false, argument),
        F_SETLKW => flock::fcntl_lock(task, &open, LockCommand::SetAndWait, false, argument),
        F_OFD_GETLK => flock::fcntl_lock(task, &open, LockCommand::Get, true, argument),
        F_OFD_SETLK => flock::fcntl_lock(task, &open, LockCommand::Set, true, argument),
        F_OFD_SETLKW => flock::fcntl_lock(task, &open, LockCommand::SetAndWait, true, argument),
        F_SETOWN => Ok(0),
        _ => Err(Errno::EINVAL),
    }
}

pub(super) fn ioctl(process: &Process, fd: usize, request: usize, argument: usize) -> Result {
    let open = process.files.get(fd)?;
    match request as u32 {
        FIONBIO => {
            if process.read::<u32>(argument)? == 0 {
                open.flags.fetch_and(!O_NONBLOCK, Ordering::Relaxed);
            } else {
                open.flags.fetch_or(O_NONBLOCK, Ordering::Relaxed);
            }
            Ok(0)
        }
        // `FIOASYNC` is accepted, but `SIGIO` is never sent.
        FIOASYNC => Ok(0),
        FIOCLEX => process.files.set_closes_on_exec(fd, true),
        FIONCLEX => process.files.set_closes_on_exec(fd, false),
        FIONREAD => {
            process.write(argument, open.object.readable_bytes()? as u32)?;
            Ok(0)
        }
        _ => Err(Errno::ENOTTY),
    }
}

// `fcntl` commands for open file description locks.
const F_OFD_GETLK: u32 = 36;
const F_OFD_SETLK: u32 = 37;
const F_OFD_SETLKW: u32 = 38;
