//! Threads on a single CPU, with an API like `std::thread`. A thread runs until it blocks or
//! yields. With the `preemptive` feature, it is also preempted after at most 2 ms.
//!
//! A context switch is an ordinary function call, so it saves only the six callee-saved registers.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::task::Wake;
use core::any::Any;
use core::fmt;
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::Waker;

use crate::scheduler;
use crate::shared::Shared;
use crate::stack::Stack;
use crate::time::{Duration, Instant};

/// The result of joining a thread, for compatibility with `std`. It is never an error, because a
/// panic shuts the guest down.
pub type Result<T> = core::result::Result<T, Box<dyn Any + Send>>;

/// Starts a thread.
///
/// # Panics
///
/// Panics if there is no memory for the thread's stack.
pub fn spawn<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    Builder::new().spawn(run)
}

/// Yields the CPU to other runnable threads.
pub fn yield_now() {
    scheduler::yield_now();
}

/// Sleeps for `duration`.
pub fn sleep(duration: Duration) {
    let until = Instant::now() + duration;
    while Instant::now() < until {
        scheduler::wake_at(until);
        scheduler::park();
    }
}

/// Blocks until the current thread's [`waker`] is woken. Does not block if the waker was already
/// woken since the last `park` returned. As in `std`, spurious wake-ups are possible.
pub fn park() {
    scheduler::park();
}

/// Returns a waker that unparks the current thread.
#[must_use]
pub fn waker() -> Waker {
    scheduler::current().into()
}

/// Configures a new thread, like `std::thread::Builder`.
#[derive(Debug)]
pub struct Builder {
    stack_size: usize,
}

impl Default for Builder {
    fn default() -> Self {
        Self::new()
    }
}

impl Builder {
    /// Creates a builder with a stack size of 16 KiB.
    #[must_use]
    pub fn new() -> Self {
        let stack_size = 16 << 10;
        Self { stack_size }
    }

    /// Sets the size of the thread's stack in bytes.
    #[must_use]
    pub fn stack_size(self, stack_size: usize) -> Self {
        Self { stack_size }
    }

    /// Starts the thread.
    ///
    /// # Panics
    ///
    /// Panics if there is no memory for the thread's stack.
    pub fn spawn<T: Send + 'static>(
        self,
        run: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        self.try_spawn(run)
            .expect("memory for a thread's stack, or `try_spawn`")
    }

    /// Starts the thread if there is memory for its stack; otherwise `run` is dropped.
    pub fn try_spawn<T: Send + 'static>(
        self,
        run: impl FnOnce() -> T + Send + 'static,
    ) -> Option<JoinHandle<T>> {
        let stack = Stack::new(self.stack_size, thread_entry)?;
        let result = Arc::new(Shared::new(Packet {
            value: None,
            waiter: None,
        }));
        let packet = Arc::clone(&result);
        let run = Box::new(move || {
            let value = run();
            let waiter = packet.with(|packet| {
                packet.value = Some(value);
                packet.waiter.take()
            });
            if let Some(waiter) = waiter {
                waiter.wake();
            }
        });
        let thread = Arc::new(Thread {
            stack,
            is_queued: AtomicBool::new(false),
            is_woken: AtomicBool::new(false),
            start_data: Shared::new(None),
        });
        let keep_alive = Arc::clone(&thread);
        thread
            .start_data
            .with(|start_data| *start_data = Some(StartData { run, keep_alive }));
        scheduler::enqueue(thread);
        Some(JoinHandle { result })
    }
}

/// A handle to wait for a thread. Dropping it detaches the thread.
pub struct JoinHandle<T> {
    result: Arc<Shared<Packet<T>>>,
}

struct Packet<T> {
    value: Option<T>,
    waiter: Option<Waker>,
}

impl<T> JoinHandle<T> {
    /// Waits until the thread has ended; returns its result.
    ///
    /// # Errors
    ///
    /// Never fails: see [`Result`].
    pub fn join(self) -> Result<T> {
        loop {
            let value = self.result.with(|packet| {
                packet.waiter = Some(waker());
                packet.value.take()
            });
            match value {
                Some(value) => return Ok(value),
                None => park(),
            }
        }
    }

    /// Returns whether the thread has ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.result.with(|packet| packet.value.is_some())
    }
}

impl<T> fmt::Debug for JoinHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinHandle").finish_non_exhaustive()
    }
}

/// A thread control block. `stack` must be the first field, because the scheduler casts a `Thread`
/// pointer to a `Stack` pointer.
#[repr(C)]
pub(crate) struct Thread {
    stack: Stack,
    /// Whether the thread is in the queue of ready threads.
    pub(crate) is_queued: AtomicBool,
    /// Whether the waker was called since the last `park` returned. `is_queued` cannot serve this
    /// purpose, because a preempted thread is queued without having been woken.
    pub(crate) is_woken: AtomicBool,
    start_data: Shared<Option<StartData>>,
}

/// The closure that a new thread runs.
struct StartData {
    run: Box<dyn FnOnce() + Send>,
    /// Keeps the thread alive while it is blocked, when there may be no other reference to it.
    keep_alive: Arc<Thread>,
}

impl Thread {
    /// Creates the control block for the main thread, which runs on the boot stack.
    pub(crate) fn main() -> Self {
        Self {
            stack: Stack::current(),
            is_queued: AtomicBool::new(false),
            is_woken: AtomicBool::new(false),
            start_data: Shared::new(None),
        }
    }
}

impl Wake for Thread {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Relaxed);
        scheduler::enqueue(self);
    }
}

/// The first function on a thread's stack.
extern "C" fn thread_entry() -> ! {
    scheduler::finish_first_switch();
    let thread = scheduler::current();
    let start_data = thread.start_data.with(Option::take);
    drop(thread);
    if let Some(StartData { run, keep_alive }) = start_data {
        run();
        drop(keep_alive);
    }
    scheduler::exit_thread()
}
