//! System calls that read and write open files.

mod vectored;

use alloc::sync::Arc;

use linux_raw_sys::general::{O_RDONLY, O_WRONLY, SIGPIPE};
use syscalls::Errno;

use super::open::OpenFile;
use super::process::Process;
use super::task::Task;
use super::{Result, signal};
use crate::time::Instant;

pub(super) use vectored::{for_each_iovec, preadv, pwritev, readv, sendfile, writev};

/// Calls `attempt`, and returns its result. If the file is blocking and `attempt` fails with
/// `EAGAIN`, waits for an event on the file and tries again.
pub(super) fn wait_for<T>(
    task: &Arc<Task>,
    open: &OpenFile,
    deadline: Option<Instant>,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    loop {
        match attempt() {
            Err(Errno::EAGAIN) if open.is_blocking() => {
                open.object.register_waker(!0, &crate::thread::waker());
                task.wait(deadline)?;
            }
            done => return done,
        }
    }
}

pub(super) fn read(task: &Arc<Task>, fd: usize, address: usize, length: usize) -> Result {
    let open = task.process.files.get(fd)?;
    open.reject_access_mode(O_WRONLY)?;
    let into = task.process.bytes_mut(address, length)?;
    wait_for(task, &open, None, || open.object.read(into))
}

pub(super) fn write(task: &Arc<Task>, fd: usize, address: usize, length: usize) -> Result {
    let open = task.process.files.get(fd)?;
    let from = task.process.bytes(address, length)?;
    raise_sigpipe_on_epipe(task, write_all(task, &open, from))
}

/// Raises `SIGPIPE` if a write failed with `EPIPE`.
pub(super) fn raise_sigpipe_on_epipe(task: &Task, written: Result) -> Result {
    if written == Err(Errno::EPIPE) {
        signal::send(task, SIGPIPE as usize)?;
    }
    written
}

/// Writes all bytes, unless the file is non-blocking or an error occurs.
pub(super) fn write_all(task: &Arc<Task>, open: &OpenFile, from: &[u8]) -> Result {
    open.reject_access_mode(O_RDONLY)?;
    let mut done = 0;
    loop {
        match wait_for(task, open, None, || open.object.write(&from[done..])) {
            Ok(count) => done += count,
            Err(error) if done == 0 => return Err(error),
            Err(_) => return Ok(done),
        }
        if done == from.len() || !open.is_blocking() {
            return Ok(done);
        }
    }
}

pub(super) fn pread(
    process: &Process,
    fd: usize,
    address: usize,
    length: usize,
    offset: usize,
) -> Result {
    let open = process.files.get(fd)?;
    open.reject_access_mode(O_WRONLY)?;
    let into = process.bytes_mut(address, length)?;
    open.object.read_at(offset, into)
}

pub(super) fn pwrite(
    process: &Process,
    fd: usize,
    address: usize,
    length: usize,
    offset: usize,
) -> Result {
    let open = process.files.get(fd)?;
    open.reject_access_mode(O_RDONLY)?;
    let from = process.bytes(address, length)?;
    open.object.write_at(offset, from)
}

pub(super) fn fsync(process: &Process, fd: usize) -> Result {
    process.files.get(fd)?.object.sync()
}

pub(super) fn lseek(process: &Process, fd: usize, offset: usize, from: usize) -> Result {
    let open = process.files.get(fd)?;
    open.object.seek(offset.cast_signed() as i64, from as u32)
}
