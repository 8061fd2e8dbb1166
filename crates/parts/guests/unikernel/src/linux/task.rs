//! The program's threads.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use core::task::Waker;

use syscalls::Errno;

use super::process::Process;
use super::{Result, hardware};
use crate::scheduler;
use crate::shared::Shared;
use crate::thread::waker;
use crate::time::Instant;

/// A thread of the program.
pub(super) struct Task {
    pub(super) id: u32,
    pub(super) process: Arc<Process>,
    /// Whether the thread must stop running, because its process has exited or called `execve`.
    pub(super) is_killed: AtomicBool,
    /// The base of FS.
    pub(super) fs_base: AtomicUsize,
    /// The `clear_child_tid` address, which is zeroed when the thread exits.
    pub(super) clear_child_tid: AtomicUsize,
    /// The mask to restore once signals are delivered, or `signal::NO_SAVED_MASK`.
    pub(super) saved_mask: AtomicU64,
    /// The bitmap of blocked signals. `pending` has the same layout.
    pub(super) blocked: AtomicU64,
    pub(super) pending: AtomicU64,
    /// The address and size of the alternate signal stack. The size is 0 if there is no such stack.
    pub(super) signal_stack: [AtomicUsize; 2],
    waker: Shared<Option<Waker>>,
    /// The thread's CPU time in nanoseconds, counted up to `accounted_until`.
    time: AtomicU64,
    accounted_until: AtomicU64,
}

/// The running task. The page fault handler and the vDSO need this, because they get no task
/// argument.
static CURRENT: Shared<Option<Arc<Task>>> = Shared::new(None);
static TASKS: Shared<Vec<Arc<Task>>> = Shared::new(Vec::new());
static NEXT_ID: AtomicU32 = AtomicU32::new(INIT_PID);

/// Returns the current thread.
pub(super) fn current() -> Arc<Task> {
    CURRENT.with(|current| Arc::clone(current.as_ref().expect("the program runs")))
}

/// Handles a page fault of the current thread. Returns `false` if it may not access the address, or
/// if there is no memory.
pub(super) fn fault(address: usize, is_write: bool) -> bool {
    CURRENT.with(|current| {
        current.as_ref().is_some_and(|task| {
            task.process
                .with_address_space(|space| space.fault(address, is_write))
        })
    })
}

pub(super) fn allocate_id() -> u32 {
    NEXT_ID.fetch_add(1, Ordering::Relaxed)
}

/// Returns the thread with this thread ID.
pub(super) fn find(id: u32) -> Option<Arc<Task>> {
    TASKS.with(|tasks| tasks.iter().find(|task| task.id == id).cloned())
}

/// Returns the oldest live thread of the process with this PID.
pub(super) fn first_in_process(process: u32) -> Option<Arc<Task>> {
    TASKS.with(|tasks| {
        let mut tasks = tasks.iter();
        tasks.find(|task| task.process.id == process).cloned()
    })
}

/// Kills all threads of a process, apart from the thread whose ID is `except`.
pub(super) fn kill_threads(process: u32, except: Option<u32>) {
    let ended: Vec<_> = TASKS.with(|tasks| {
        let is_match = |task: &mut Arc<Task>| task.process.id == process && Some(task.id) != except;
        tasks.extract_if(.., is_match).collect()
    });
    for task in ended {
        task.is_killed.store(true, Ordering::Relaxed);
    }
}

impl Task {
    /// Creates a thread without starting it.
    pub(super) fn new(id: u32, process: Arc<Process>) -> Self {
        Self {
            id,
            process,
            is_killed: AtomicBool::new(false),
            fs_base: AtomicUsize::new(0),
            clear_child_tid: AtomicUsize::new(0),
            saved_mask: AtomicU64::new(super::signal::NO_SAVED_MASK),
            blocked: AtomicU64::new(0),
            pending: AtomicU64::new(0),
            signal_stack: [const { AtomicUsize::new(0) }; 2],
            waker: Shared::new(None),
            time: AtomicU64::new(0),
            accounted_until: AtomicU64::new(0),
        }
    }

    /// Registers the thread, so that others can send it signals.
    pub(super) fn register(self) -> Arc<Self> {
        let task = Arc::new(self);
        TASKS.with(|tasks| tasks.push(Arc::clone(&task)));
        task
    }

    /// Undoes [`register`](Self::register).
    pub(super) fn unregister(&self) {
        TASKS.with(|tasks| tasks.retain(|other| other.id != self.id));
    }

    /// Binds this task to the current kernel thread, and switches to the task's address space.
    pub(super) fn attach_to_current_thread(self: &Arc<Self>) {
        self.waker.with(|slot| *slot = Some(waker()));
        self.resume();
    }

    /// Restores this task's address space, FS base and timer after a context switch. Never returns
    /// if the task was killed.
    pub(super) fn resume(self: &Arc<Self>) {
        while self.is_killed.load(Ordering::Relaxed) {
            scheduler::park();
        }
        let last = CURRENT.with(|current| match current {
            Some(current) if Arc::ptr_eq(current, self) => None,
            _ => {
                self.process.with_address_space(|space| space.load());
                hardware::set_thread_base(self.fs_base.load(Ordering::Relaxed));
                current.replace(Arc::clone(self))
            }
        });
        drop(last);
        let now = Instant::now().as_nanos();
        self.accounted_until.store(now, Ordering::Relaxed);
        hardware::rearm_timer();
    }

    /// Lets other threads run until this one is woken, or the deadline is reached.
    ///
    /// # Errors
    ///
    /// Fails with `EINTR` if an unblocked signal is pending, or with `ETIMEDOUT` if the deadline
    /// has passed. Both are checked only before sleeping, so callers must loop.
    pub(super) fn wait(self: &Arc<Self>, deadline: Option<Instant>) -> Result<()> {
        if self.pending.load(Ordering::Relaxed) & !self.blocked.load(Ordering::Relaxed) != 0 {
            return Err(Errno::EINTR);
        }
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(Errno::ETIMEDOUT);
        }
        self.account_cpu_time();
        match deadline {
            Some(deadline) => {
                let sleep = scheduler::wake_at(deadline);
                scheduler::park();
                scheduler::cancel_wake_up(sleep);
            }
            None => scheduler::park(),
        }
        self.resume();
        Ok(())
    }

    /// Yields the CPU to other runnable threads.
    pub(super) fn yield_now(self: &Arc<Self>) {
        self.account_cpu_time();
        crate::thread::yield_now();
        self.resume();
    }

    pub(super) fn sleep_until(self: &Arc<Self>, until: Instant) -> Result {
        loop {
            match self.wait(Some(until)) {
                Ok(()) => {}
                Err(Errno::ETIMEDOUT) => return Ok(0),
                Err(error) => return Err(error),
            }
        }
    }

    /// Charges the thread for the CPU time since it resumed, or since the last call. `self` must be
    /// the current thread.
    pub(super) fn account_cpu_time(&self) {
        let now = Instant::now().as_nanos();
        let ran = now.saturating_sub(self.accounted_until.swap(now, Ordering::Relaxed));
        self.time.fetch_add(ran, Ordering::Relaxed);
        self.process.add_cpu_time(ran);
    }

    /// Returns the CPU times of this thread and of its whole process, in nanoseconds. `self` must
    /// be the current thread.
    pub(super) fn cpu_times(&self) -> [u64; 2] {
        self.account_cpu_time();
        [self.time.load(Ordering::Relaxed), self.process.cpu_time()]
    }

    /// Wakes the thread if it is waiting, so that it checks for signals.
    pub(super) fn wake(&self) {
        if let Some(waker) = self.waker.with(|waker| waker.clone()) {
            waker.wake();
        }
    }

    /// Resets the thread's state for `execve`.
    pub(super) fn reset_for_exec(&self) {
        kill_threads(self.process.id, Some(self.id));
        let words = [&self.fs_base, &self.clear_child_tid];
        for word in words.into_iter().chain(&self.signal_stack) {
            word.store(0, Ordering::Relaxed);
        }
        hardware::set_thread_base(0);
    }
}

pub(super) fn arch_prctl(task: &Task, option: usize, address: usize) -> Result {
    const SET_FS: usize = 0x1002;
    const GET_FS: usize = 0x1003;
    match option {
        SET_FS => {
            task.fs_base.store(address, Ordering::Relaxed);
            hardware::set_thread_base(address);
            Ok(0)
        }
        GET_FS => {
            let fs_base = task.fs_base.load(Ordering::Relaxed);
            task.process.write(address, fs_base)?;
            Ok(0)
        }
        _ => Err(Errno::EINVAL),
    }
}

pub(super) fn set_tid_address(task: &Task, address: usize) -> Result {
    task.clear_child_tid.store(address, Ordering::Relaxed);
    Ok(task.id as usize)
}

/// The ID of the first process and of its main thread.
pub(super) const INIT_PID: u32 = 1;
