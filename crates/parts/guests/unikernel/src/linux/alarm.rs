//! `alarm`, `setitimer`, and the expiry of [POSIX timers](super::timers).
//!
//! A kernel thread sends the signals. Signals are delivered only on return from a system call, so
//! the timer interrupt issues a `sched_yield` for a program that makes no calls.

use alloc::collections::BTreeMap;
use core::task::Waker;

use linux_raw_sys::general::{ITIMER_REAL, SIGALRM};
use syscalls::Errno;

use super::process::Process;
use super::time::read_timeval;
use super::{Result, entry, hardware, signal};
use crate::interrupts::set_timer;
use crate::scheduler::{cancel_wake_up, park, wake_at};
use crate::shared::Shared;
use crate::thread::{Builder, waker};
use crate::time::{Duration, Instant};

#[derive(Clone, Copy, Debug)]
struct Timer {
    deadline: Instant,
    /// The interval between signals, or zero for a one-shot timer.
    interval: Duration,
    target: Option<SignalTarget>,
}

/// The signal of a timer, and its receiver.
#[derive(Clone, Copy, Debug)]
pub(super) struct SignalTarget {
    pub(super) signal: u32,
    /// The thread that receives the signal. `None` sends it to the process as a whole.
    thread: Option<u32>,
}

impl SignalTarget {
    pub(super) fn for_process(signal: u32) -> Self {
        Self {
            signal,
            thread: None,
        }
    }

    pub(super) fn for_thread(signal: u32, thread: u32) -> Self {
        Self {
            signal,
            thread: Some(thread),
        }
    }

    fn send_signal(self, process: u32) {
        match self.thread {
            None => signal::send_to_process(process, self.signal),
            Some(thread) => {
                let _ = signal::tgkill(thread as usize, self.signal as usize);
            }
        }
    }
}

/// Armed timers, keyed by process ID and timer ID.
static TIMERS: Shared<BTreeMap<(u32, u32), Timer>> = Shared::new(BTreeMap::new());
/// The waker of the thread that sends timer signals. `None` until that thread has started.
static TIMER_THREAD: Shared<Option<Waker>> = Shared::new(None);

pub(super) fn alarm(process: &Process, seconds: usize) -> Result {
    let seconds = u64::from(seconds as u32);
    let [_, left] = set_real_timer(process, Duration::ZERO, Duration::from_secs(seconds))?;
    // Round the remaining time up to whole seconds.
    Ok(left.as_millis().div_ceil(1000) as usize)
}

pub(super) fn setitimer(process: &Process, kind: usize, new: usize, old: usize) -> Result {
    if kind as u32 != ITIMER_REAL {
        return Err(Errno::EINVAL);
    }
    let left = match new {
        0 => set_real_timer(process, Duration::ZERO, Duration::ZERO)?,
        _ => {
            let (interval, first) = (
                read_timeval(process, new)?,
                read_timeval(process, new + 16)?,
            );
            set_real_timer(process, interval, first)?
        }
    };
    write_itimerval(process, old, left)
}

pub(super) fn getitimer(process: &Process, kind: usize, to: usize) -> Result {
    if kind as u32 != ITIMER_REAL {
        return Err(Errno::EINVAL);
    }
    write_itimerval(process, to, remaining(process, REAL_TIMER_ID))
}

/// Removes the timers of a process that has ended.
pub(super) fn cancel_all(process: u32) {
    TIMERS.with(|timers| timers.retain(|(pid, _), _| *pid != process));
    arm_timer_interrupt();
}

fn set_real_timer(process: &Process, interval: Duration, first: Duration) -> Result<[Duration; 2]> {
    set_process_timer(
        process,
        REAL_TIMER_ID,
        Some(SignalTarget::for_process(SIGALRM)),
        interval,
        first,
    )
}

/// Returns the interval and the remaining time of one of the process's timers.
pub(super) fn remaining(process: &Process, timer_id: u32) -> [Duration; 2] {
    let key = (process.id, timer_id);
    interval_and_remaining(TIMERS.with(|timers| timers.get(&key).copied()))
}

/// Sets a timer of this process; returns the old interval and the time that was left.
pub(super) fn set_process_timer(
    process: &Process,
    timer_id: u32,
    target: Option<SignalTarget>,
    interval: Duration,
    first: Duration,
) -> Result<[Duration; 2]> {
    let now = Instant::now();
    let timer = (!first.is_zero()).then(|| Timer {
        deadline: now + first,
        interval,
        target,
    });
    if timer.is_some() && TIMER_THREAD.with(|sender| sender.is_none()) {
        let started = Builder::new().try_spawn(run_timer_thread);
        started.ok_or(Errno::ENOMEM)?;
    }
    let key = (process.id, timer_id);
    let old = TIMERS.with(|timers| match timer {
        Some(timer) => timers.insert(key, timer),
        None => timers.remove(&key),
    });
    if let Some(sender) = TIMER_THREAD.with(|sender| sender.clone()) {
        sender.wake();
    }
    arm_timer_interrupt();
    Ok(interval_and_remaining(old))
}

/// Makes the processor interrupt the program when the next timer is due.
fn arm_timer_interrupt() {
    let next = TIMERS.with(|timers| timers.values().map(|timer| timer.deadline).min());
    hardware::interrupt_at(next);
}

/// Handles a timer interrupt at address `rip` by yielding to the thread that sends signals.
/// Returns `false` if no process has an armed timer.
pub(crate) fn handle_timer_interrupt(rip: usize) -> bool {
    if !hardware::is_timer_armed() {
        return false;
    }
    if entry::is_kernel_address(rip) {
        // Kernel code must not be preempted. Retry after it has returned to the program.
        set_timer(Instant::now() + RETRY_DELAY);
    } else {
        entry::yield_for_program();
    }
    true
}

fn interval_and_remaining(timer: Option<Timer>) -> [Duration; 2] {
    let now = Instant::now();
    timer.map_or([Duration::ZERO; 2], |timer| {
        let left = match timer.deadline > now {
            true => timer.deadline - now,
            false => Duration::ZERO,
        };
        [timer.interval, left]
    })
}

fn write_itimerval(process: &Process, to: usize, times: [Duration; 2]) -> Result {
    let words = times.map(|time| [time.as_secs(), u64::from(time.subsec_micros())]);
    process.write_unless_null(to, words)?;
    Ok(0)
}

/// Runs the timer thread, which sends the signal of each timer that expires. Never returns.
fn run_timer_thread() {
    TIMER_THREAD.with(|sender| *sender = Some(waker()));
    loop {
        let now = Instant::now();
        let (due, next) = TIMERS.with(|timers| {
            let due = timers.iter().find(|(_, timer)| timer.deadline <= now);
            let due = due.map(|(key, timer)| (*key, *timer));
            if let Some((key, timer)) = due {
                match timer.interval.is_zero() {
                    true => timers.remove(&key),
                    false => {
                        let deadline = now + timer.interval;
                        timers.insert(key, Timer { deadline, ..timer })
                    }
                };
            }
            (due, timers.values().map(|timer| timer.deadline).min())
        });
        hardware::interrupt_at(next);
        match (due, next) {
            (Some(((process, _), timer)), _) => {
                if let Some(target) = timer.target {
                    target.send_signal(process);
                }
            }
            (None, Some(next)) => {
                let sleep = wake_at(next);
                park();
                cancel_wake_up(sleep);
            }
            (None, None) => park(),
        }
    }
}

/// The timer ID reserved for `alarm` and `ITIMER_REAL`.
const REAL_TIMER_ID: u32 = 0;
/// The delay before retrying a timer interrupt that arrived in kernel code.
const RETRY_DELAY: Duration = Duration::from_micros(50);
