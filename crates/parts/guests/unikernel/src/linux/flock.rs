//! System calls for file locks between the processes of this machine.

use alloc::sync::Arc;
use core::sync::atomic::Ordering;

use linux_raw_sys::general::{F_RDLCK, F_UNLCK, F_WRLCK, SEEK_CUR, SEEK_END, SEEK_SET};
use syscalls::Errno;

use super::Result;
use super::locks::{self, Lock, Owner, file_id};
use super::open::OpenFile;
use super::process::Process;
use super::task::Task;
use crate::thread::waker;

/// Takes a lock once no other lock conflicts with it. The new lock replaces the owner's existing
/// locks in the same range.
fn acquire(task: &Arc<Task>, requested: Lock, is_blocking: bool) -> Result {
    while locks::find_conflict(&requested).is_some() {
        if !is_blocking {
            return Err(Errno::EAGAIN);
        }
        locks::register_waker(&waker());
        task.wait(None)?;
    }
    locks::acquire(requested);
    Ok(0)
}

pub(super) fn flock(task: &Arc<Task>, number: usize, operation: usize) -> Result {
    const LOCK_SH: usize = 1;
    const LOCK_EX: usize = 2;
    const LOCK_NB: usize = 4;
    const LOCK_UN: usize = 8;
    let open = task.process.files.get(number)?;
    // Report success for a pipe or socket without recording a lock, because no other process can
    // open it by name.
    let Some((node, _)) = open.object.node() else {
        return Ok(0);
    };
    let requested = Lock {
        file: file_id(node),
        owner: Owner::Flock(Arc::as_ptr(&open).addr()),
        range: [0, u64::MAX],
        is_exclusive: operation & LOCK_EX != 0,
    };
    match operation & !LOCK_NB {
        LOCK_UN => {
            locks::release(&requested);
            Ok(0)
        }
        LOCK_SH | LOCK_EX => {
            open.has_locks.store(true, Ordering::Relaxed);
            acquire(task, requested, operation & LOCK_NB == 0)
        }
        _ => Err(Errno::EINVAL),
    }
}

/// The operations of `fcntl` on a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockCommand {
    Get,
    Set,
    SetAndWait,
}

/// Implements the lock commands of `fcntl`. The lock belongs to the open file if `is_ofd` is set,
/// and to the process otherwise. `address` points to a `struct flock`.
pub(super) fn fcntl_lock(
    task: &Arc<Task>,
    open: &Arc<OpenFile>,
    command: LockCommand,
    is_ofd: bool,
    address: usize,
) -> Result {
    let process = &task.process;
    let (node, _) = open.object.node().ok_or(Errno::EBADF)?;
    let [kind, from] = process.read::<[u16; 2]>(address)?;
    let [start, length] = process.read::<[i64; 2]>(address + 8)?;
    let base = match u32::from(from) {
        SEEK_SET => 0,
        SEEK_CUR => open.object.seek(0, SEEK_CUR)?.cast_signed() as i64,
        SEEK_END => node.size().cast_signed() as i64,
        _ => return Err(Errno::EINVAL),
    };
    let start = base.checked_add(start).ok_or(Errno::EOVERFLOW)?;
    // A length of 0 locks to the end of the file, however far the file grows. A negative length
    // locks the bytes before `start`.
    let end = match length {
        0 => i64::MAX,
        length => start.checked_add(length).ok_or(Errno::EOVERFLOW)?,
    };
    let [first, end] = [start.min(end), start.max(end)].map(u64::try_from);
    let requested = Lock {
        file: file_id(node),
        owner: match is_ofd {
            true => Owner::OpenFile(Arc::as_ptr(open).addr()),
            false => Owner::Process(process.id),
        },
        range: [
            first.map_err(|_| Errno::EINVAL)?,
            end.map_err(|_| Errno::EINVAL)?,
        ],
        is_exclusive: u32::from(kind) == F_WRLCK,
    };
    match (command, u32::from(kind)) {
        (LockCommand::Get, F_RDLCK | F_WRLCK) => report_conflict(process, &requested, address),
        (LockCommand::Set | LockCommand::SetAndWait, F_UNLCK) => {
            locks::release(&requested);
            Ok(0)
        }
        (LockCommand::Set | LockCommand::SetAndWait, F_RDLCK) if !open.may_read() => {
            Err(Errno::EBADF)
        }
        (LockCommand::Set | LockCommand::SetAndWait, F_WRLCK) if !open.may_write() => {
            Err(Errno::EBADF)
        }
        (LockCommand::Set | LockCommand::SetAndWait, F_RDLCK | F_WRLCK) => {
            open.has_locks.fetch_or(is_ofd, Ordering::Relaxed);
            acquire(task, requested, command == LockCommand::SetAndWait)
        }
        _ => Err(Errno::EINVAL),
    }
}

/// Reports a lock that conflicts with the requested one, if there is any.
fn report_conflict(process: &Process, requested: &Lock, address: usize) -> Result {
    let Some(lock) = locks::find_conflict(requested) else {
        process.write(address, F_UNLCK as u16)?;
        return Ok(0);
    };
    let kind = if lock.is_exclusive { F_WRLCK } else { F_RDLCK };
    let [start, end] = lock.range;
    let length = if end == i64::MAX as u64 {
        0
    } else {
        end - start
    };
    let owner = match lock.owner {
        Owner::Process(number) => number,
        _ => u32::MAX,
    };
    process.write(address, [kind as u16, SEEK_SET as u16])?;
    process.write(address + 8, [start, length])?;
    process.write(address + 24, owner)?;
    Ok(0)
}
