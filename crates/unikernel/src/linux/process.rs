//! Processes. Each has its own memory, open files and signal handlers, and begins as a copy of
//! another: pages are copied when one of the two writes to them.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use core::task::Waker;

use super::Result;
use super::actions::Actions;
use super::descriptors::Descriptors;
use super::space::Space;
use super::watch::Watchers;
use crate::shared::Shared;

/// A process.
pub(super) struct Process {
    pub(super) number: u32,
    pub(super) parent: u32,
    /// The address space. After `vfork` it is the parent's, until the child calls `execve` or
    /// exits.
    space: Shared<Arc<Space>>,
    pub(super) files: Descriptors,
    pub(super) actions: Actions,
    pub(super) here: Shared<Here>,
    /// Children that have exited: their PIDs and exit statuses.
    pub(super) ended: Shared<Vec<[u32; 2]>>,
    /// Threads that wait for this process's children, or for it to leave their memory.
    pub(super) watchers: Watchers,
    time: AtomicU64,
    /// The status with which the process's first thread has ended. The process ends with it, unless
    /// something else ends all threads.
    pub(super) status: AtomicU32,
    /// The process no longer uses its parent's memory.
    is_apart: AtomicBool,
}

/// A process's settings for new files and relative paths.
#[derive(Clone, Debug)]
pub(super) struct Here {
    /// The path of the current directory; empty for the root.
    pub(super) folder: Vec<u8>,
    /// Permissions that new files do not get.
    pub(super) mask: u32,
}

impl Default for Here {
    fn default() -> Self {
        Self {
            folder: Vec::new(),
            mask: 0o022,
        }
    }
}

static PROCESSES: Shared<Vec<Arc<Process>>> = Shared::new(Vec::new());

impl Process {
    /// The first process, without memory or open files.
    pub(super) fn first(number: u32) -> Result<Arc<Self>> {
        Ok(Self::add(Self {
            number,
            parent: 0,
            space: Shared::new(Arc::new(Space::new()?)),
            files: Descriptors::default(),
            actions: Actions::default(),
            here: Shared::default(),
            ended: Shared::default(),
            watchers: Watchers::new(),
            time: AtomicU64::new(0),
            status: AtomicU32::new(0),
            is_apart: AtomicBool::new(true),
        }))
    }

    /// Creates a copy of this process, which must be the current one, without threads. Its memory
    /// is a copy, or with `shares_space` the same.
    pub(super) fn fork(&self, number: u32, shares_space: bool) -> Result<Arc<Self>> {
        let space = self.space.with(|space| match shares_space {
            true => Ok(Arc::clone(space)),
            false => space.copy().map(Arc::new),
        })?;
        Ok(Self::add(Self {
            number,
            parent: self.number,
            space: Shared::new(space),
            files: self.files.copy(),
            actions: self.actions.copy(),
            here: Shared::new(self.here.with(|here| here.clone())),
            ended: Shared::default(),
            watchers: Watchers::new(),
            time: AtomicU64::new(0),
            status: AtomicU32::new(0),
            is_apart: AtomicBool::new(!shares_space),
        }))
    }

    fn add(process: Self) -> Arc<Self> {
        let process = Arc::new(process);
        PROCESSES.with(|all| all.push(Arc::clone(&process)));
        process
    }

    /// Calls `use_it` with the address space; the function must not access the program's memory,
    /// because a page fault needs the address space, too.
    pub(super) fn space<T>(&self, use_it: impl FnOnce(&Space) -> T) -> T {
        self.space.with(|space| use_it(space))
    }

    /// Replaces the address space of the current process. The old one is freed, unless another
    /// process uses it; that one may continue.
    pub(super) fn set_space(&self, new: Space) {
        new.load();
        let old = self
            .space
            .with(|space| core::mem::replace(space, Arc::new(new)));
        drop(old);
        self.is_apart.store(true, Ordering::Relaxed);
        self.watchers.wake_all();
    }

    /// Whether the process has left its parent's memory; if not yet, `waker` will be called.
    pub(super) fn is_apart(&self, waker: &Waker) -> bool {
        self.watchers.add(waker);
        self.is_apart.load(Ordering::Relaxed)
    }

    /// The CPU time of the process's threads in nanoseconds.
    pub(super) fn time(&self) -> u64 {
        self.time.load(Ordering::Relaxed)
    }

    pub(super) fn add_time(&self, ns: u64) {
        self.time.fetch_add(ns, Ordering::Relaxed);
    }

    /// Removes this process from the list of running processes. Returns whether it was the last
    /// one.
    pub(super) fn remove(&self) -> bool {
        PROCESSES.with(|all| {
            all.retain(|other| other.number != self.number);
            all.is_empty()
        })
    }
}

/// The process with this PID, if it has not ended.
pub(super) fn find(number: u32) -> Option<Arc<Process>> {
    first_with(|process| process.number == number)
}

/// The first process that meets a condition, of those that have not ended.
pub(super) fn first_with(is_meant: impl Fn(&Process) -> bool) -> Option<Arc<Process>> {
    PROCESSES.with(|all| all.iter().find(|process| is_meant(process)).cloned())
}

/// Whether a process with this PID exists, including those that have ended and were not waited for.
pub(super) fn is_there(number: u32) -> bool {
    let has_ended = |process: &Process| {
        let ended = &process.ended;
        ended.with(|ended| ended.iter().any(|[child, _]| *child == number))
    };
    first_with(|process| process.number == number || has_ended(process)).is_some()
}
