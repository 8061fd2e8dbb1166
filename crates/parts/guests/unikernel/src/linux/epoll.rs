//! Implements `epoll`. Files join a ready list when they have an event, so a waiting thread does
//! not have to scan all files.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::{Arc, Weak};
use alloc::task::Wake;
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use core::task::Waker;

use linux_raw_sys::general::{
    EPOLL_CTL_ADD, EPOLL_CTL_DEL, EPOLL_CTL_MOD, EPOLLERR, EPOLLET, EPOLLHUP, EPOLLONESHOT, O_RDWR,
    POLLIN, epoll_event,
};
use syscalls::Errno;

use super::open::{FileOps, OpenFile};
use super::process::Process;
use super::task::Task;
use super::tree::Kind;
use super::wait_queue::WaitQueue;
use super::{Result, time};
use crate::shared::Shared;
use crate::thread::waker;
use crate::time::Duration;

#[derive(Default)]
pub(super) struct Epoll {
    interests: Shared<BTreeMap<usize, Arc<Interest>>>,
    queue: Arc<Queue>,
}

/// Files that may be ready, and the threads that wait for them.
#[derive(Default)]
struct Queue {
    ready: Shared<VecDeque<Arc<Interest>>>,
    wait_queue: WaitQueue,
}

/// An entry of the interest list, which describes one watched file.
struct Interest {
    open: Weak<OpenFile>,
    /// The event mask and flags; 0 after an `EPOLLONESHOT` event.
    events: AtomicU32,
    data: AtomicU64,
    is_queued: AtomicBool,
    queue: Weak<Queue>,
}

impl Wake for Interest {
    fn wake(self: Arc<Self>) {
        if let Some(queue) = self.queue.upgrade()
            && !self.is_queued.swap(true, Ordering::Relaxed)
        {
            queue.ready.with(|ready| ready.push_back(self));
            queue.wait_queue.wake_all();
        }
    }
}

impl FileOps for Epoll {
    fn ready_events(&self) -> u32 {
        let has_some = self.queue.ready.with(|ready| !ready.is_empty());
        if has_some { POLLIN } else { 0 }
    }

    fn register_waker(&self, _: u32, waker: &Waker) {
        self.queue.wait_queue.add(waker);
    }
}

pub(super) fn epoll_create(process: &Process, flags: usize) -> Result {
    process
        .files
        .add(OpenFile::new(Epoll::default(), O_RDWR), flags as u32)
}

pub(super) fn epoll_ctl(
    process: &Process,
    epoll: usize,
    operation: usize,
    fd: usize,
    event: usize,
) -> Result {
    let epoll_file = process.files.get(epoll)?;
    let epoll = epoll_file.downcast::<Epoll>().ok_or(Errno::EINVAL)?;
    let open = process.files.get(fd)?;
    if Arc::ptr_eq(&epoll_file, &open) {
        return Err(Errno::EINVAL);
    }
    // As on Linux, regular files and directories cannot be added.
    if let Some((node, _)) = open.object.node()
        && !matches!(node.kind, Kind::Device(_))
    {
        return Err(Errno::EPERM);
    }
    let registered = epoll
        .interests
        .with(|interests| interests.get(&fd).cloned());
    // The registered file may have been closed, and its descriptor reused for a different file.
    let registered = registered.filter(|interest| interest.open.as_ptr() == Arc::as_ptr(&open));
    match operation as u32 {
        EPOLL_CTL_DEL => {
            registered
                .ok_or(Errno::ENOENT)?
                .events
                .store(0, Ordering::Relaxed);
            let old = epoll.interests.with(|interests| interests.remove(&fd));
            drop(old);
        }
        EPOLL_CTL_ADD if registered.is_some() => return Err(Errno::EEXIST),
        EPOLL_CTL_ADD => {
            let event = process.read::<epoll_event>(event)?;
            let interest = Arc::new(Interest {
                open: Arc::downgrade(&open),
                events: AtomicU32::new(event.events),
                data: AtomicU64::new(event.data),
                is_queued: AtomicBool::new(false),
                queue: Arc::downgrade(&epoll.queue),
            });
            let added = Arc::clone(&interest);
            let old = epoll
                .interests
                .with(|interests| interests.insert(fd, added));
            drop(old);
            interest.wake();
        }
        EPOLL_CTL_MOD => {
            let interest = registered.ok_or(Errno::ENOENT)?;
            let event = process.read::<epoll_event>(event)?;
            interest.events.store(event.events, Ordering::Relaxed);
            interest.data.store(event.data, Ordering::Relaxed);
            interest.wake();
        }
        _ => return Err(Errno::EINVAL),
    }
    Ok(0)
}

pub(super) fn wait(
    task: &Arc<Task>,
    epoll: usize,
    events: usize,
    count: usize,
    timeout: Option<Duration>,
) -> Result {
    if !(1..=1 << 20).contains(&count) {
        return Err(Errno::EINVAL);
    }
    let process = &task.process;
    let open = process.files.get(epoll)?;
    let epoll = open.downcast::<Epoll>().ok_or(Errno::EINVAL)?;
    let found = epoll.collect_events(process, events, count)?;
    if found > 0 || timeout == Some(Duration::ZERO) {
        // Yield, so that the network stack runs even if the program never blocks.
        task.yield_now();
        return if found > 0 {
            Ok(found)
        } else {
            epoll.collect_events(process, events, count)
        };
    }
    let deadline = time::deadline_after(timeout);
    loop {
        epoll.queue.wait_queue.add(&waker());
        match task.wait(deadline) {
            Ok(()) => {}
            Err(Errno::ETIMEDOUT) => return Ok(0),
            Err(error) => return Err(error),
        }
        match epoll.collect_events(process, events, count)? {
            0 => {}
            found => return Ok(found),
        }
    }
}

impl Epoll {
    /// Writes up to `count` events to the program's buffer, and registers wakers for files that are
    /// not ready.
    fn collect_events(&self, process: &Process, events: usize, count: usize) -> Result {
        let mut found = 0;
        // Level-triggered entries are requeued below, so bound the loop to report each only once.
        let queued = self.queue.ready.with(|ready| ready.len());
        for _ in 0..queued {
            if found == count {
                break;
            }
            let Some(interest) = self.queue.ready.with(VecDeque::pop_front) else {
                break;
            };
            interest.is_queued.store(false, Ordering::Relaxed);
            let wanted = interest.events.load(Ordering::Relaxed);
            let Some(open) = interest.open.upgrade().filter(|_| wanted != 0) else {
                continue;
            };
            let mask = wanted | EPOLLERR | EPOLLHUP;
            let ready = open.object.ready_events() & mask;
            if ready == 0 || wanted & EPOLLET != 0 {
                let waker = Waker::from(Arc::clone(&interest));
                open.object.register_waker(mask, &waker);
            }
            if ready == 0 {
                continue;
            }
            let event = epoll_event {
                events: ready,
                data: interest.data.load(Ordering::Relaxed),
            };
            process.write(events + found * size_of::<epoll_event>(), event)?;
            found += 1;
            if wanted & EPOLLONESHOT != 0 {
                interest.events.store(0, Ordering::Relaxed);
            } else if wanted & EPOLLET == 0 {
                interest.is_queued.store(true, Ordering::Relaxed);
                self.queue.ready.with(|ready| ready.push_back(interest));
            }
        }
        Ok(found)
    }
}
