//! Pipes, socket pairs, and event counters.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use core::sync::atomic::{AtomicU64, Ordering};
use core::task::Waker;

use linux_raw_sys::general::{
    EFD_SEMAPHORE, O_CLOEXEC, O_NONBLOCK, O_RDONLY, O_RDWR, O_WRONLY, POLLERR, POLLHUP, POLLIN,
    POLLOUT,
};
use syscalls::Errno;

use super::Result;
use super::open::{FileOps, OpenFile};
use super::process::Process;
use super::wait_queue::WaitQueue;
use crate::shared::Shared;

/// Bytes in transit in one direction.
#[derive(Default)]
struct Channel {
    state: Shared<State>,
    wait_queue: WaitQueue,
}

#[derive(Default)]
struct State {
    bytes: VecDeque<u8>,
    /// Whether the read end (index 0) and the write end (index 1) are closed.
    is_closed: [bool; 2],
}

/// One end of a pipe or a socket pair. The ends of a socket pair can both read and write.
struct PipeEnd {
    from: Option<Arc<Channel>>,
    to: Option<Arc<Channel>>,
}

pub(super) fn pipe(process: &Process, fds_address: usize, flags: usize) -> Result {
    let flags = flags as u32;
    let channel = Arc::new(Channel::default());
    let reader = PipeEnd {
        from: Some(Arc::clone(&channel)),
        to: None,
    };
    let writer = PipeEnd {
        from: None,
        to: Some(channel),
    };
    install_fd_pair(
        process,
        fds_address,
        flags,
        [(reader, O_RDONLY), (writer, O_WRONLY)],
    )
}

pub(super) fn socketpair(process: &Process, kind: usize, fds_address: usize) -> Result {
    let [one, other] = [(); 2].map(|()| Arc::new(Channel::default()));
    let end = |from: &Arc<Channel>, to: &Arc<Channel>| PipeEnd {
        from: Some(Arc::clone(from)),
        to: Some(Arc::clone(to)),
    };
    // `SOCK_NONBLOCK` and `SOCK_CLOEXEC` have the same values as `O_NONBLOCK` and `O_CLOEXEC`.
    let ends = [(end(&one, &other), O_RDWR), (end(&other, &one), O_RDWR)];
    install_fd_pair(process, fds_address, kind as u32, ends)
}

fn install_fd_pair(
    process: &Process,
    fds_address: usize,
    flags: u32,
    ends: [(PipeEnd, u32); 2],
) -> Result {
    let mut fds = [0_u32; 2];
    for (fd, (end, mode)) in fds.iter_mut().zip(ends) {
        let open = OpenFile::new(end, mode | flags & O_NONBLOCK);
        *fd = process.files.add(open, flags & O_CLOEXEC)? as u32;
    }
    process.write(fds_address, fds)?;
    Ok(0)
}

impl FileOps for PipeEnd {
    fn read(&self, into: &mut [u8]) -> Result {
        let channel = self.from.as_ref().ok_or(Errno::EBADF)?;
        let count = channel.state.with(|state| {
            let count = into.len().min(state.bytes.len());
            if count == 0 && !into.is_empty() && !state.is_closed[1] {
                return Err(Errno::EAGAIN);
            }
            for (to, byte) in into.iter_mut().zip(state.bytes.drain(..count)) {
                *to = byte;
            }
            Ok(count)
        })?;
        channel.wait_queue.wake_all();
        Ok(count)
    }

    fn peek(&self, offset: usize, into: &mut [u8]) -> Result {
        // Peeking works only on a socket pair, whose ends have both a read and a write channel.
        let (Some(channel), Some(_)) = (&self.from, &self.to) else {
            return Err(Errno::ENOTSOCK);
        };
        channel.state.with(|state| {
            let count = into.len().min(state.bytes.len().saturating_sub(offset));
            if count == 0 && !into.is_empty() && !state.is_closed[1] {
                return Err(Errno::EAGAIN);
            }
            for (to, byte) in into.iter_mut().zip(state.bytes.iter().skip(offset)) {
                *to = *byte;
            }
            Ok(count)
        })
    }

    fn write(&self, from: &[u8]) -> Result {
        let channel = self.to.as_ref().ok_or(Errno::EBADF)?;
        let count = channel.state.with(|state| {
            let capacity = CAPACITY - state.bytes.len();
            if state.is_closed[0] {
                return Err(Errno::EPIPE);
            }
            // Writes of up to `PIPE_BUF` bytes are atomic, so they must wait until all the bytes
            // fit.
            if capacity == 0 || from.len() <= PIPE_BUF && capacity < from.len() {
                return Err(Errno::EAGAIN);
            }
            let count = from.len().min(capacity);
            state.bytes.extend(&from[..count]);
            Ok(count)
        })?;
        channel.wait_queue.wake_all();
        Ok(count)
    }

    fn ready_events(&self) -> u32 {
        let mut ready = 0;
        if let Some(channel) = &self.from {
            ready |= channel.state.with(|state| {
                let hangup = if state.is_closed[1] { POLLHUP } else { 0 };
                let has_bytes = if state.bytes.is_empty() { 0 } else { POLLIN };
                hangup | has_bytes
            });
        }
        if let Some(channel) = &self.to {
            ready |= channel.state.with(|state| {
                let hangup = if state.is_closed[0] { POLLERR } else { 0 };
                let has_room = state.bytes.len() + PIPE_BUF <= CAPACITY;
                hangup | if has_room { POLLOUT } else { 0 }
            });
        }
        ready
    }

    fn register_waker(&self, _: u32, waker: &Waker) {
        let channels = self.from.iter().chain(&self.to);
        channels.for_each(|channel| channel.wait_queue.add(waker));
    }

    fn readable_bytes(&self) -> Result {
        let channel = self.from.as_ref().ok_or(Errno::ENOTTY)?;
        Ok(channel.state.with(|state| state.bytes.len()))
    }
}

impl Drop for PipeEnd {
    fn drop(&mut self) {
        for (index, channel) in [&self.from, &self.to].into_iter().enumerate() {
            if let Some(channel) = channel {
                channel.state.with(|state| state.is_closed[index] = true);
                channel.wait_queue.wake_all();
            }
        }
    }
}

/// An `eventfd`.
struct EventFd {
    value: AtomicU64,
    is_semaphore: bool,
    wait_queue: WaitQueue,
}

pub(super) fn eventfd(process: &Process, value: usize, flags: usize) -> Result {
    let flags = flags as u32;
    let counter = EventFd {
        value: AtomicU64::new(value as u64),
        is_semaphore: flags & EFD_SEMAPHORE != 0,
        wait_queue: WaitQueue::default(),
    };
    let open = OpenFile::new(counter, O_RDWR | flags & O_NONBLOCK);
    process.files.add(open, flags & O_CLOEXEC)
}

impl FileOps for EventFd {
    fn read(&self, into: &mut [u8]) -> Result {
        let into = into.get_mut(..8).ok_or(Errno::EINVAL)?;
        let value = self.value.load(Ordering::Relaxed);
        if value == 0 {
            return Err(Errno::EAGAIN);
        }
        let taken = if self.is_semaphore { 1 } else { value };
        self.value.store(value - taken, Ordering::Relaxed);
        into.copy_from_slice(&taken.to_le_bytes());
        self.wait_queue.wake_all();
        Ok(8)
    }

    fn write(&self, from: &[u8]) -> Result {
        let bytes = from.first_chunk().ok_or(Errno::EINVAL)?;
        let more = u64::from_le_bytes(*bytes);
        let value = self.value.load(Ordering::Relaxed);
        let sum = value.checked_add(more).filter(|&sum| sum < u64::MAX);
        self.value
            .store(sum.ok_or(Errno::EAGAIN)?, Ordering::Relaxed);
        self.wait_queue.wake_all();
        Ok(8)
    }

    fn ready_events(&self) -> u32 {
        match self.value.load(Ordering::Relaxed) {
            0 => POLLOUT,
            _ => POLLIN | POLLOUT,
        }
    }

    fn register_waker(&self, _: u32, waker: &Waker) {
        self.wait_queue.add(waker);
    }
}

const CAPACITY: usize = 64 << 10;
/// Writes up to this number of bytes are atomic.
const PIPE_BUF: usize = 4096;
