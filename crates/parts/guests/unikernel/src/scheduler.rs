//! Chooses the next thread, and waits for events when none is ready.
#![expect(unsafe_code, reason = "changes stacks")]

use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use core::sync::atomic::Ordering;
use core::task::Waker;

use crate::interrupts;
use crate::preempt::PreemptGuard;
use crate::shared::Shared;
use crate::stack::Stack;
use crate::thread::{Thread, waker};
use crate::time::{Duration, Instant};

struct Scheduler {
    current: Option<Arc<Thread>>,
    /// The previous thread. It is dropped after the switch, since a thread cannot free the stack
    /// that it runs on.
    previous: Option<Arc<Thread>>,
    ready: VecDeque<Arc<Thread>>,
    /// Sleeping threads, keyed by deadline and a sequence number.
    sleepers: BTreeMap<(Instant, u64), Waker>,
    sleep_sequence: u64,
    /// The time at which devices were last polled.
    last_poll: Option<Instant>,
}

static SCHEDULER: Shared<Scheduler> = Shared::new(Scheduler {
    current: None,
    previous: None,
    ready: VecDeque::new(),
    sleepers: BTreeMap::new(),
    sleep_sequence: 0,
    last_poll: None,
});

/// Returns the current thread.
pub(crate) fn current() -> Arc<Thread> {
    SCHEDULER.with(|scheduler| {
        let current = &mut scheduler.current;
        Arc::clone(current.get_or_insert_with(|| Arc::new(Thread::main())))
    })
}

/// Adds a thread that is ready to run, unless it is queued already.
pub(crate) fn enqueue(thread: Arc<Thread>) {
    SCHEDULER.with(|scheduler| {
        if !thread.is_queued.swap(true, Ordering::Relaxed) {
            scheduler.ready.push_back(thread);
        }
    });
}

/// Wakes the current thread at `time`, unless that is [cancelled](cancel_wake_up).
pub(crate) fn wake_at(time: Instant) -> (Instant, u64) {
    let waker = waker();
    SCHEDULER.with(|scheduler| {
        scheduler.sleep_sequence += 1;
        let sleep = (time, scheduler.sleep_sequence);
        scheduler.sleepers.insert(sleep, waker);
        sleep
    })
}

/// Cancels a wake-up. `key` is the value that [`wake_at`] returned.
#[cfg(feature = "linux")]
pub(crate) fn cancel_wake_up(key: (Instant, u64)) {
    let sleeper = SCHEDULER.with(|scheduler| scheduler.sleepers.remove(&key));
    drop(sleeper);
}

/// Lets other threads run until the current one is woken.
pub(crate) fn park() {
    without_preemption(|| {
        let thread = current();
        // If the wake-up has already arrived, only yield. Sleeping would lose the wake-up.
        if thread.is_woken.load(Ordering::Relaxed) {
            enqueue(Arc::clone(&thread));
        }
        schedule();
        thread.is_woken.store(false, Ordering::Relaxed);
    });
}

/// Yields the CPU to other runnable threads. A wake-up stays pending for the next [`park`].
pub(crate) fn yield_now() {
    without_preemption(|| {
        enqueue(current());
        schedule();
    });
}

fn without_preemption(switch: impl FnOnce()) {
    let interruptible = interrupts::disable();
    let guard = PreemptGuard::new();
    switch();
    drop(guard);
    interrupts::restore(interruptible);
}

/// Ends the current thread, which must have left no value on its stack that needs to be dropped.
pub(crate) fn exit_thread() -> ! {
    interrupts::disable();
    let ended = current();
    // Pretend that the thread is queued, so that a later wake-up cannot enqueue it.
    ended.is_queued.store(true, Ordering::Relaxed);
    SCHEDULER.with(|scheduler| {
        let ready = &mut scheduler.ready;
        ready.retain(|thread| !Arc::ptr_eq(thread, &ended));
    });
    drop(ended);
    // Leak a preemption guard. The next thread releases it, as after any context switch.
    core::mem::forget(PreemptGuard::new());
    schedule();
    unreachable!("nobody wakes a thread that has ended");
}

/// Completes the first context switch to a new thread, and enables preemption.
pub(crate) fn finish_first_switch() {
    drop_previous();
    PreemptGuard::release_inherited();
    interrupts::enable_if_preemptive();
}

fn schedule() {
    let next = wait_for_next_thread();
    next.is_queued.store(false, Ordering::Relaxed);
    let to = Arc::as_ptr(&next);
    let from = SCHEDULER.with(|scheduler| {
        let current = scheduler.current.replace(next);
        // If no thread has been recorded as current yet, the caller is the main thread.
        let previous = current.unwrap_or_else(|| Arc::new(Thread::main()));
        let from = Arc::as_ptr(&previous);
        scheduler.previous = Some(previous);
        from
    });
    if from != to {
        // SAFETY: `Stack` is the first field of `Thread`, so the casts are valid. `current` keeps
        // the new thread alive, and `previous` keeps the old thread alive across the switch. The
        // old thread is freed only once it can never resume.
        unsafe { Stack::switch(from.cast(), to.cast()) };
    }
    drop_previous();
}

/// Ends the current thread's time slice. Called from the timer interrupt.
#[cfg(feature = "preemptive")]
pub(crate) fn preempt() {
    interrupts::set_timer(Instant::now() + interrupts::TIME_SLICE);
    if !PreemptGuard::is_preemption_disabled() {
        yield_now();
    }
}

fn drop_previous() {
    let previous = SCHEDULER.with(|scheduler| scheduler.previous.take());
    drop(previous);
}

/// Returns the next runnable thread. If no thread is runnable, the CPU sleeps until one is.
fn wait_for_next_thread() -> Arc<Thread> {
    loop {
        let now = Instant::now();
        let (thread, is_poll_due) = SCHEDULER.with(|scheduler| {
            let last_poll = scheduler.last_poll.get_or_insert(now);
            let is_poll_due = now - *last_poll > POLL_INTERVAL;
            if scheduler.ready.is_empty() || is_poll_due {
                *last_poll = now;
                (None, is_poll_due)
            } else {
                (scheduler.ready.pop_front(), false)
            }
        });
        if let Some(thread) = thread {
            return thread;
        }
        receive();
        let next_wake_up = wake_sleepers(now);
        if is_poll_due {
            // Transmit now, so that busy threads cannot starve the network.
            send();
        }
        if let Some(thread) = SCHEDULER.with(|scheduler| scheduler.ready.pop_front()) {
            return thread;
        }
        let deadline = [send(), next_wake_up].into_iter().flatten().min();
        // Check the run queue again, because `send` wakes the threads whose connections have timed
        // out.
        if SCHEDULER.with(|scheduler| scheduler.ready.is_empty()) && may_sleep() {
            interrupts::wait(deadline);
        }
    }
}

/// Wakes the threads whose deadlines have passed, and returns the next deadline.
fn wake_sleepers(now: Instant) -> Option<Instant> {
    loop {
        let due = SCHEDULER.with(|scheduler| {
            let first = scheduler.sleepers.first_entry()?;
            let time = first.key().0;
            Some((time, (time <= now).then(|| first.remove())))
        });
        match due {
            None => return None,
            Some((time, None)) => return Some(time),
            Some((_, Some(waker))) => waker.wake(),
        }
    }
}

#[cfg(feature = "net")]
use crate::net::{may_sleep, receive, send};

#[cfg(not(feature = "net"))]
use without_devices::{may_sleep, receive, send};

/// Stubs for the network functions, used without the `net` feature.
#[cfg(not(feature = "net"))]
mod without_devices {
    use crate::time::Instant;

    pub(super) fn receive() {}

    pub(super) fn send() -> Option<Instant> {
        None
    }

    pub(super) fn may_sleep() -> bool {
        true
    }
}

/// The interval at which devices are polled while threads are runnable.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
