//! `poll` and `select`.

use alloc::sync::Arc;
use alloc::vec::Vec;

use linux_raw_sys::general::{POLLERR, POLLHUP, POLLIN, POLLNVAL, POLLOUT, POLLPRI, pollfd};
use syscalls::Errno;

use super::descriptors::FILES_MAX;
use super::open::OpenFile;
use super::task::Task;
use super::{Result, time};
use crate::thread::waker;
use crate::time::Duration;

/// Waits until one of the files is ready; returns the events of each. Entries with a negative
/// descriptor are ignored.
fn wait(
    task: &Arc<Task>,
    files: &[(Option<usize>, u32)],
    timeout: Option<Duration>,
) -> Result<Vec<u32>> {
    let opened: Vec<Option<Option<Arc<OpenFile>>>> = files
        .iter()
        .map(|(fd, _)| fd.map(|fd| task.process.files.get(fd).ok()))
        .collect();
    let deadline = time::deadline_after(timeout);
    let mut is_first = true;
    loop {
        let ready: Vec<u32> = opened
            .iter()
            .zip(files)
            .map(|(open, (_, events))| match open {
                None => 0,
                Some(None) => POLLNVAL,
                Some(Some(open)) => open.object.ready_events() & (events | POLLERR | POLLHUP),
            })
            .collect();
        if ready.iter().any(|&ready| ready != 0) {
            return Ok(ready);
        }
        // Yield once even with a zero timeout, or a polling loop would starve other threads.
        if timeout == Some(Duration::ZERO) {
            if !is_first {
                return Ok(ready);
            }
            is_first = false;
            task.yield_now();
            continue;
        }
        let waker = waker();
        for (open, (_, events)) in opened.iter().zip(files) {
            if let Some(Some(open)) = open {
                open.object
                    .register_waker(events | POLLERR | POLLHUP, &waker);
            }
        }
        match task.wait(deadline) {
            Ok(()) => {}
            Err(Errno::ETIMEDOUT) => return Ok(ready),
            Err(error) => return Err(error),
        }
    }
}

pub(super) fn poll(
    task: &Arc<Task>,
    list: usize,
    count: usize,
    timeout: Option<Duration>,
) -> Result {
    let process = &task.process;
    if count > FILES_MAX {
        return Err(Errno::EINVAL);
    }
    let address = |index: usize| list + index * size_of::<pollfd>();
    let requests = (0..count)
        .map(|index| process.read::<pollfd>(address(index)))
        .collect::<Result<Vec<_>>>()?;
    let files: Vec<_> = requests
        .iter()
        .map(|entry| {
            (
                usize::try_from(entry.fd).ok(),
                entry.events.cast_unsigned().into(),
            )
        })
        .collect();
    let ready = wait(task, &files, timeout)?;
    for (index, (mut entry, ready)) in requests.into_iter().zip(&ready).enumerate() {
        entry.revents = *ready as i16;
        process.write(address(index), entry)?;
    }
    Ok(ready.iter().filter(|&&ready| ready != 0).count())
}

/// Implements `select`. `sets` holds the addresses of the descriptor bitmaps for reading, writing
/// and urgent data.
pub(super) fn select(
    task: &Arc<Task>,
    count: usize,
    sets: [usize; 3],
    timeout: Option<Duration>,
) -> Result {
    const EVENTS: [u32; 3] = [POLLIN | POLLHUP, POLLOUT, POLLPRI];
    let process = &task.process;
    if count > 1024 {
        return Err(Errno::EINVAL);
    }
    let mut files = Vec::new();
    let mut bit_positions = Vec::new();
    for (set, events) in sets.into_iter().zip(EVENTS) {
        for fd in 0..if set == 0 { 0 } else { count } {
            if process.read::<u8>(set + fd / 8)? >> (fd % 8) & 1 != 0 {
                files.push((Some(fd), events));
                bit_positions.push((set + fd / 8, 1_u8 << (fd % 8)));
            }
        }
    }
    let ready = wait(task, &files, timeout)?;
    if ready.contains(&POLLNVAL) {
        return Err(Errno::EBADF);
    }
    let mut found = 0;
    for ((address, bit), ready) in bit_positions.into_iter().zip(ready) {
        if ready == 0 {
            process.write(address, process.read::<u8>(address)? & !bit)?;
        } else {
            found += 1;
        }
    }
    Ok(found)
}
