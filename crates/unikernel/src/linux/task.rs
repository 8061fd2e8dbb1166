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
    pub(super) number: u32,
    pub(super) process: Arc<Process>,
    /// The thread's process has ended, or executes another program: the thread must end.
    pub(super) is_over: AtomicBool,
    /// The base of FS.
    pub(super) base: AtomicUsize,
    /// The `clear_child_tid` address, which is zeroed when the thread exits.
    pub(super) clears: AtomicUsize,
    /// Blocked signals, and pending ones.
    pub(super) blocked: AtomicU64,
    pub(super) pending: AtomicU64,
    /// The stack for signal handlers, if it is a separate one: address and size.
    pub(super) signal_stack: [AtomicUsize; 2],
    waker: Shared<Option<Waker>>,
    /// The thread's CPU time in nanoseconds, and the time up to which it is counted.
    time: AtomicU64,
    counted: AtomicU64,
}

/// The thread that runs now, for entries that do not receive it: page faults and the vDSO.
static PRESENT: Shared<Option<Arc<Task>>> = Shared::new(None);
static TASKS: Shared<Vec<Arc<Task>>> = Shared::new(Vec::new());
static NUMBERS: AtomicU32 = AtomicU32::new(FIRST);

/// The current thread.
pub(super) fn present() -> Arc<Task> {
    PRESENT.with(|present| Arc::clone(present.as_ref().expect("the program runs")))
}

/// Handles a page fault of the current thread. Returns `false` if it may not access the address, or
/// if there is no memory.
pub(super) fn fault(address: usize, is_write: bool) -> bool {
    PRESENT.with(|present| {
        present
            .as_ref()
            .is_some_and(|task| task.process.space(|space| space.fault(address, is_write)))
    })
}

pub(super) fn new_number() -> u32 {
    NUMBERS.fetch_add(1, Ordering::Relaxed)
}

/// The thread with this thread ID.
pub(super) fn find(number: u32) -> Option<Arc<Task>> {
    TASKS.with(|tasks| tasks.iter().find(|task| task.number == number).cloned())
}

/// A thread of the process with this PID.
pub(super) fn first_of(process: u32) -> Option<Arc<Task>> {
    TASKS.with(|tasks| {
        let mut tasks = tasks.iter();
        tasks.find(|task| task.process.number == process).cloned()
    })
}

/// Ends the threads of a process, except `but`.
pub(super) fn end_all(process: u32, but: Option<u32>) {
    let ended: Vec<_> = TASKS.with(|tasks| {
        let is_meant =
            |task: &mut Arc<Task>| task.process.number == process && Some(task.number) != but;
        tasks.extract_if(.., is_meant).collect()
    });
    for task in ended {
        task.is_over.store(true, Ordering::Relaxed);
    }
}

impl Task {
    /// A thread that does not run yet.
    pub(super) fn new(number: u32, process: Arc<Process>) -> Self {
        Self {
            number,
            process,
            is_over: AtomicBool::new(false),
            base: AtomicUsize::new(0),
            clears: AtomicUsize::new(0),
            blocked: AtomicU64::new(0),
            pending: AtomicU64::new(0),
            signal_stack: [const { AtomicUsize::new(0) }; 2],
            waker: Shared::new(None),
            time: AtomicU64::new(0),
            counted: AtomicU64::new(0),
        }
    }

    /// Registers the thread, so that others can send it signals.
    pub(super) fn register(self) -> Arc<Self> {
        let task = Arc::new(self);
        TASKS.with(|tasks| tasks.push(Arc::clone(&task)));
        task
    }

    /// The opposite of [`register`](Self::register).
    pub(super) fn remove(&self) {
        TASKS.with(|tasks| tasks.retain(|other| other.number != self.number));
    }

    /// Starts this task on the current kernel thread.
    pub(super) fn begin(self: &Arc<Self>) {
        self.waker.with(|place| *place = Some(waker()));
        self.arrive();
    }

    /// Prepares the return to the program, after other threads may have run.
    pub(super) fn arrive(self: &Arc<Self>) {
        while self.is_over.load(Ordering::Relaxed) {
            scheduler::park();
        }
        let last = PRESENT.with(|present| match present {
            Some(present) if Arc::ptr_eq(present, self) => None,
            _ => {
                self.process.space(|space| space.load());
                hardware::set_thread_base(self.base.load(Ordering::Relaxed));
                present.replace(Arc::clone(self))
            }
        });
        drop(last);
        let now = Instant::now().as_nanos();
        self.counted.store(now, Ordering::Relaxed);
        hardware::arm();
    }

    /// Lets other threads run until this one is woken, or the deadline is reached.
    ///
    /// # Errors
    ///
    /// `ETIMEDOUT` if the deadline is reached first, and `EINTR` if a signal is pending for the
    /// thread.
    pub(super) fn wait(self: &Arc<Self>, deadline: Option<Instant>) -> Result<()> {
        if self.pending.load(Ordering::Relaxed) & !self.blocked.load(Ordering::Relaxed) != 0 {
            return Err(Errno::EINTR);
        }
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(Errno::ETIMEDOUT);
        }
        self.count_time();
        match deadline {
            Some(deadline) => {
                let sleep = scheduler::wake_at(deadline);
                scheduler::park();
                scheduler::forget(sleep);
            }
            None => scheduler::park(),
        }
        self.arrive();
        Ok(())
    }

    /// Lets other threads run that are ready.
    pub(super) fn give_way(self: &Arc<Self>) {
        self.count_time();
        crate::thread::yield_now();
        self.arrive();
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

    /// Adds the time since the thread started to run, or since the last call, to its CPU time. It
    /// must be the current one.
    pub(super) fn count_time(&self) {
        let now = Instant::now().as_nanos();
        let ran = now.saturating_sub(self.counted.swap(now, Ordering::Relaxed));
        self.time.fetch_add(ran, Ordering::Relaxed);
        self.process.add_time(ran);
    }

    /// The CPU time of this thread, and of all threads of its process, in nanoseconds. It must be
    /// the current one.
    pub(super) fn times(&self) -> [u64; 2] {
        self.count_time();
        [self.time.load(Ordering::Relaxed), self.process.time()]
    }

    /// Makes the thread check for signals, if it waits.
    pub(super) fn wake(&self) {
        if let Some(waker) = self.waker.with(|waker| waker.clone()) {
            waker.wake();
        }
    }

    /// Resets the thread's state for `execve`.
    pub(super) fn begin_again(&self) {
        end_all(self.process.number, Some(self.number));
        let words = [&self.base, &self.clears];
        for word in words.into_iter().chain(&self.signal_stack) {
            word.store(0, Ordering::Relaxed);
        }
        hardware::set_thread_base(0);
    }
}

pub(super) fn arch_prctl(task: &Task, what: usize, address: usize) -> Result {
    const SET_FS: usize = 0x1002;
    const GET_FS: usize = 0x1003;
    match what {
        SET_FS => {
            task.base.store(address, Ordering::Relaxed);
            hardware::set_thread_base(address);
            Ok(0)
        }
        GET_FS => {
            let base = task.base.load(Ordering::Relaxed);
            task.process.write(address, base)?;
            Ok(0)
        }
        _ => Err(Errno::EINVAL),
    }
}

pub(super) fn set_tid_address(task: &Task, address: usize) -> Result {
    task.clears.store(address, Ordering::Relaxed);
    Ok(task.number as usize)
}

/// The number of the first process, and of its first thread.
pub(super) const FIRST: u32 = 1;
