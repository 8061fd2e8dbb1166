//! Chooses the next thread, and waits for events when none is ready.
#![expect(unsafe_code, reason = "changes stacks")]

use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use core::sync::atomic::Ordering;
use core::task::Waker;

use crate::held::Held;
use crate::interrupts;
use crate::shared::Shared;
use crate::stack::Stack;
use crate::thread::{Thread, waker};
use crate::time::{Duration, Instant};

struct Scheduler {
    present: Option<Arc<Thread>>,
    /// The previous thread, which may have ended. It is dropped on another stack than its own.
    last: Option<Arc<Thread>>,
    ready: VecDeque<Arc<Thread>>,
    /// Sleeping threads by the time at which they must wake up, and a number that distinguishes
    /// those with the same time.
    sleepers: BTreeMap<(Instant, u64), Waker>,
    slept: u64,
    /// The time at which devices were last polled.
    looked: Option<Instant>,
}

static SCHEDULER: Shared<Scheduler> = Shared::new(Scheduler {
    present: None,
    last: None,
    ready: VecDeque::new(),
    sleepers: BTreeMap::new(),
    slept: 0,
    looked: None,
});

/// The current thread.
pub(crate) fn present() -> Arc<Thread> {
    SCHEDULER.with(|scheduler| {
        let present = &mut scheduler.present;
        Arc::clone(present.get_or_insert_with(|| Arc::new(Thread::main())))
    })
}

/// Adds a thread that is ready to run, unless it is queued already.
pub(crate) fn add(thread: Arc<Thread>) {
    SCHEDULER.with(|scheduler| {
        if !thread.is_queued.swap(true, Ordering::Relaxed) {
            scheduler.ready.push_back(thread);
        }
    });
}

/// Wakes the current thread at `time`, unless that is [cancelled](forget).
pub(crate) fn wake_at(time: Instant) -> (Instant, u64) {
    let waker = waker();
    SCHEDULER.with(|scheduler| {
        scheduler.slept += 1;
        let sleep = (time, scheduler.slept);
        scheduler.sleepers.insert(sleep, waker);
        sleep
    })
}

/// Cancels a wake-up.
#[cfg(feature = "linux")]
pub(crate) fn forget(sleep: (Instant, u64)) {
    let sleeper = SCHEDULER.with(|scheduler| scheduler.sleepers.remove(&sleep));
    drop(sleeper);
}

/// Lets other threads run until the current one is woken.
pub(crate) fn park() {
    without_preemption(|| {
        let thread = present();
        if thread.is_woken.load(Ordering::Relaxed) {
            add(Arc::clone(&thread));
        }
        go_on();
        thread.is_woken.store(false, Ordering::Relaxed);
    });
}

/// Lets the threads run that are ready. A wake-up stays pending for the next [`park`].
pub(crate) fn yield_now() {
    without_preemption(|| {
        add(present());
        go_on();
    });
}

fn without_preemption(switch: impl FnOnce()) {
    let interruptible = interrupts::off();
    let held = Held::new();
    switch();
    drop(held);
    interrupts::restore(interruptible);
}

/// Ends the current thread, which must have left no value on its stack that needs to be dropped.
pub(crate) fn leave() -> ! {
    interrupts::off();
    let ended = present();
    // Prevents later wake-ups.
    ended.is_queued.store(true, Ordering::Relaxed);
    SCHEDULER.with(|scheduler| {
        let ready = &mut scheduler.ready;
        ready.retain(|thread| !Arc::ptr_eq(thread, &ended));
    });
    drop(ended);
    core::mem::forget(Held::new());
    go_on();
    unreachable!("nobody wakes a thread that has ended");
}

/// The first function of a new thread: the equivalent of the code after `go_on` in others.
pub(crate) fn arrive() {
    forget_last();
    Held::taken_over();
    interrupts::begin();
}

fn go_on() {
    let next = next();
    next.is_queued.store(false, Ordering::Relaxed);
    let to = Arc::as_ptr(&next);
    let from = SCHEDULER.with(|scheduler| {
        let present = scheduler.present.replace(next);
        // The first thread to wait, before there are others, is the main thread.
        let last = present.unwrap_or_else(|| Arc::new(Thread::main()));
        let from = Arc::as_ptr(&last);
        scheduler.last = Some(last);
        from
    });
    if from != to {
        // SAFETY: a thread's address is that of its stack; `present` keeps the new thread, and
        // `last` the old one until it resumes or has ended for good.
        unsafe { Stack::change(from.cast(), to.cast()) };
    }
    forget_last();
}

/// Called by the timer's interrupt: the current thread's time slice has ended.
#[cfg(feature = "preemptive")]
pub(crate) fn preempt() {
    interrupts::set_timer(Instant::now() + interrupts::SLICE);
    if !Held::is_any() {
        yield_now();
    }
}

fn forget_last() {
    let last = SCHEDULER.with(|scheduler| scheduler.last.take());
    drop(last);
}

/// The next thread that is ready; sleeps if there is none.
fn next() -> Arc<Thread> {
    loop {
        let now = Instant::now();
        let (thread, is_late) = SCHEDULER.with(|scheduler| {
            let looked = scheduler.looked.get_or_insert(now);
            let is_late = now - *looked > LOOK;
            if scheduler.ready.is_empty() || is_late {
                *looked = now;
                (None, is_late)
            } else {
                (scheduler.ready.pop_front(), false)
            }
        });
        if let Some(thread) = thread {
            return thread;
        }
        receive();
        let woken = wake_sleepers(now);
        if is_late {
            // Threads that are always ready must not prevent others from receiving events of
            // devices.
            send();
        }
        if let Some(thread) = SCHEDULER.with(|scheduler| scheduler.ready.pop_front()) {
            return thread;
        }
        let deadline = [send(), woken].into_iter().flatten().min();
        // Sending wakes the threads of a connection that has timed out.
        if SCHEDULER.with(|scheduler| scheduler.ready.is_empty()) && may_sleep() {
            interrupts::wait(deadline);
        }
    }
}

/// Wakes the threads whose time has come; returns the next wake-up time.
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

/// Replaces the functions for devices in images without any.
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

/// How long devices may wait while threads are ready.
const LOOK: Duration = Duration::from_micros(200);
