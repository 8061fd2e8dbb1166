//! Vectored I/O and `sendfile`.

use alloc::sync::Arc;
use alloc::vec;

use linux_raw_sys::general::{O_WRONLY, SEEK_CUR, SEEK_SET};
use syscalls::Errno;

use super::super::Result;
use super::super::process::Process;
use super::super::task::Task;
use super::{pread, pwrite, raise_sigpipe_on_epipe, wait_for, write_all};

/// Calls `call` for each `iovec`, and stops after a short transfer.
pub(in crate::linux) fn for_each_iovec(
    process: &Process,
    list: usize,
    count: usize,
    mut call: impl FnMut(usize, usize, usize) -> Result,
) -> Result {
    if count > IOV_MAX {
        return Err(Errno::EINVAL);
    }
    let mut done = 0;
    for index in 0..count {
        let [address, length] = process.read::<[usize; 2]>(list + index * 16)?;
        if length > isize::MAX as usize {
            return Err(Errno::EINVAL);
        }
        if length == 0 {
            continue;
        }
        match call(done, address, length) {
            Ok(part) => {
                done += part;
                if part < length {
                    break;
                }
            }
            Err(error) if done == 0 => return Err(error),
            Err(_) => break,
        }
    }
    Ok(done)
}

pub(in crate::linux) fn readv(task: &Arc<Task>, fd: usize, list: usize, count: usize) -> Result {
    let process = &task.process;
    let open = process.files.get(fd)?;
    open.reject_access_mode(O_WRONLY)?;
    for_each_iovec(process, list, count, |done, address, length| {
        let into = process.bytes_mut(address, length)?;
        if done == 0 {
            wait_for(task, &open, None, || open.object.read(into))
        } else {
            open.object.read(into)
        }
    })
}

pub(in crate::linux) fn writev(task: &Arc<Task>, fd: usize, list: usize, count: usize) -> Result {
    let process = &task.process;
    let open = process.files.get(fd)?;
    raise_sigpipe_on_epipe(
        task,
        for_each_iovec(process, list, count, |_, address, length| {
            write_all(task, &open, process.bytes(address, length)?)
        }),
    )
}

pub(in crate::linux) fn preadv(
    process: &Process,
    fd: usize,
    list: usize,
    count: usize,
    offset: usize,
) -> Result {
    for_each_iovec(process, list, count, |done, address, length| {
        pread(process, fd, address, length, offset + done)
    })
}

pub(in crate::linux) fn pwritev(
    process: &Process,
    fd: usize,
    list: usize,
    count: usize,
    offset: usize,
) -> Result {
    for_each_iovec(process, list, count, |done, address, length| {
        pwrite(process, fd, address, length, offset + done)
    })
}

/// Copies data from one file to another. If `offset_address` is not null, reading starts at the
/// offset stored there, and that offset is updated instead of the file position.
pub(in crate::linux) fn sendfile(
    task: &Arc<Task>,
    to: usize,
    from: usize,
    offset_address: usize,
    length: usize,
) -> Result {
    let process = &task.process;
    let (to, from) = (process.files.get(to)?, process.files.get(from)?);
    let mut chunk = vec![0; SENDFILE_CHUNK_SIZE.min(length)];
    let start = match offset_address {
        0 => from.object.seek(0, SEEK_CUR)?,
        _ => process.read(offset_address)?,
    };
    let mut done = 0;
    while done < length {
        let wanted = chunk.len().min(length - done);
        let count = from.object.read_at(start + done, &mut chunk[..wanted])?;
        let sent = match write_all(task, &to, &chunk[..count]) {
            Err(error) if done == 0 => return Err(error),
            sent => sent.unwrap_or(0),
        };
        done += sent;
        if sent < wanted {
            break;
        }
    }
    match offset_address {
        0 => from
            .object
            .seek((start + done).cast_signed() as i64, SEEK_SET)?,
        _ => process.write(offset_address, start + done).map(|()| 0)?,
    };
    Ok(done)
}

const IOV_MAX: usize = 1024;
const SENDFILE_CHUNK_SIZE: usize = 16 << 10;
