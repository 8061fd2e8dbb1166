//! Processes. Each process has its own memory, open files and signal handlers. A child begins as a
//! copy of its parent, and the two share pages copy-on-write.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use core::task::Waker;

use super::Result;
use super::actions::Actions;
use super::descriptors::FdTable;
use super::space::AddressSpace;
use super::wait_queue::WaitQueue;
use crate::shared::Shared;

/// A process.
pub(super) struct Process {
    pub(super) id: u32,
    pub(super) parent: u32,
    /// The address space. A `vfork` child shares its parent's address space until it calls `execve`
    /// or exits.
    space: Shared<Arc<AddressSpace>>,
    pub(super) files: FdTable,
    pub(super) actions: Actions,
    pub(super) fs: Shared<FsContext>,
    /// Children that have exited: their PIDs and exit statuses.
    pub(super) zombies: Shared<Vec<[u32; 2]>>,
    /// Threads blocked in `wait4` on this process's children, or in the `vfork` that created it.
    pub(super) wait_queue: WaitQueue,
    time: AtomicU64,
    /// The main thread's exit status, used if the process ends without `exit_group` or a signal.
    pub(super) status: AtomicU32,
    /// Whether the process has stopped borrowing its parent's memory, so that a parent blocked in
    /// `vfork` can continue.
    is_vfork_done: AtomicBool,
}

/// A process's settings for new files and relative paths.
#[derive(Clone, Debug)]
pub(super) struct FsContext {
    /// The path of the current directory; empty for the root.
    pub(super) cwd: Vec<u8>,
    /// The umask: the permission bits that are cleared in the mode of a new file.
    pub(super) mask: u32,
}

impl Default for FsContext {
    fn default() -> Self {
        Self {
            cwd: Vec::new(),
            mask: 0o022,
        }
    }
}

static PROCESSES: Shared<Vec<Arc<Process>>> = Shared::new(Vec::new());

impl Process {
    /// Creates the first process, with no mappings and no open files.
    pub(super) fn new_init(id: u32) -> Result<Arc<Self>> {
        Ok(Self::register(Self {
            id,
            parent: 0,
            space: Shared::new(Arc::new(AddressSpace::new()?)),
            files: FdTable::default(),
            actions: Actions::default(),
            fs: Shared::default(),
            zombies: Shared::default(),
            wait_queue: WaitQueue::new(),
            time: AtomicU64::new(0),
            status: AtomicU32::new(0),
            is_vfork_done: AtomicBool::new(true),
        }))
    }

    /// Creates a child process that has no threads yet. `self` must be the current process. The
    /// child shares the address space if `shares_space` is set, and gets a copy otherwise.
    pub(super) fn fork(&self, id: u32, shares_space: bool) -> Result<Arc<Self>> {
        let space = self.space.with(|space| match shares_space {
            true => Ok(Arc::clone(space)),
            false => space.copy().map(Arc::new),
        })?;
        Ok(Self::register(Self {
            id,
            parent: self.id,
            space: Shared::new(space),
            files: self.files.clone_for_fork(),
            actions: self.actions.clone_for_fork(),
            fs: Shared::new(self.fs.with(|fs| fs.clone())),
            zombies: Shared::default(),
            wait_queue: WaitQueue::new(),
            time: AtomicU64::new(0),
            status: AtomicU32::new(0),
            is_vfork_done: AtomicBool::new(!shares_space),
        }))
    }

    fn register(process: Self) -> Arc<Self> {
        let process = Arc::new(process);
        PROCESSES.with(|all| all.push(Arc::clone(&process)));
        process
    }

    /// Calls `f` with the address space. `f` must not access the program's memory, because the page
    /// fault handler needs the address space too.
    pub(super) fn with_address_space<T>(&self, f: impl FnOnce(&AddressSpace) -> T) -> T {
        self.space.with(|space| f(space))
    }

    /// Replaces the address space of the current process, and wakes a parent that is blocked in
    /// `vfork`. The old address space is freed unless another process still uses it.
    pub(super) fn replace_address_space(&self, new: AddressSpace) {
        new.load();
        let old = self
            .space
            .with(|space| core::mem::replace(space, Arc::new(new)));
        drop(old);
        self.is_vfork_done.store(true, Ordering::Relaxed);
        self.wait_queue.wake_all();
    }

    /// Returns whether this `vfork` child has called `execve` or exited. Also registers `waker` to
    /// be woken when that happens.
    pub(super) fn is_vfork_done(&self, waker: &Waker) -> bool {
        self.wait_queue.add(waker);
        self.is_vfork_done.load(Ordering::Relaxed)
    }

    /// Returns the total CPU time of the process's threads, in nanoseconds.
    pub(super) fn cpu_time(&self) -> u64 {
        self.time.load(Ordering::Relaxed)
    }

    pub(super) fn add_cpu_time(&self, ns: u64) {
        self.time.fetch_add(ns, Ordering::Relaxed);
    }

    /// Removes this process from the list of running processes. Returns whether it was the last
    /// one.
    pub(super) fn unregister(&self) -> bool {
        PROCESSES.with(|all| {
            all.retain(|other| other.id != self.id);
            all.is_empty()
        })
    }
}

/// Returns the process with this PID, unless it has exited.
pub(super) fn find(id: u32) -> Option<Arc<Process>> {
    find_by(|process| process.id == id)
}

/// Returns the first live process for which `is_match` is true.
pub(super) fn find_by(is_match: impl Fn(&Process) -> bool) -> Option<Arc<Process>> {
    PROCESSES.with(|all| all.iter().find(|process| is_match(process)).cloned())
}

/// Returns whether a process with this PID exists, including zombies.
pub(super) fn exists(id: u32) -> bool {
    let has_ended = |process: &Process| {
        let zombies = &process.zombies;
        zombies.with(|zombies| zombies.iter().any(|[child, _]| *child == id))
    };
    find_by(|process| process.id == id || has_ended(process)).is_some()
}
