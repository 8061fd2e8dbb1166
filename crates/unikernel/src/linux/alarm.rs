//! Timers that send a signal, in real time: one that each process has, and the
//! [others](super::timers) that it creates.
//!
//! A kernel thread sends the signals. Like all signals, they are handled when a system call ends,
//! and interrupt a call that waits. If the program makes no call, the processor's timer interrupts
//! it, and makes one.

use alloc::collections::BTreeMap;
use core::task::Waker;

use linux_raw_sys::general::{ITIMER_REAL, SIGALRM};
use syscalls::Errno;

use super::process::Process;
use super::time::time_value;
use super::{Result, entry, hardware, signal};
use crate::interrupts::set_timer;
use crate::scheduler::{forget, park, wake_at};
use crate::shared::Shared;
use crate::thread::{Builder, waker};
use crate::time::{Duration, Instant};

#[derive(Clone, Copy, Debug)]
struct Timer {
    at: Instant,
    /// The interval between signals; zero for a single one.
    every: Duration,
    hears: Option<Hears>,
}

/// The signal of a timer, and its receiver.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hears {
    pub(super) signal: u32,
    /// One thread of the process; `None` for any.
    thread: Option<u32>,
}

impl Hears {
    pub(super) fn process(signal: u32) -> Self {
        Self {
            signal,
            thread: None,
        }
    }

    pub(super) fn thread(signal: u32, thread: u32) -> Self {
        Self {
            signal,
            thread: Some(thread),
        }
    }

    fn send(self, process: u32) {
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
/// Wakes the thread that sends signals, once it exists.
static SENDER: Shared<Option<Waker>> = Shared::new(None);

pub(super) fn alarm(process: &Process, seconds: usize) -> Result {
    let seconds = u64::from(seconds as u32);
    let [_, left] = set_own(process, Duration::ZERO, Duration::from_secs(seconds))?;
    // Less than a second is rounded up.
    Ok(left.as_millis().div_ceil(1000) as usize)
}

pub(super) fn setitimer(process: &Process, kind: usize, new: usize, old: usize) -> Result {
    if kind as u32 != ITIMER_REAL {
        return Err(Errno::EINVAL);
    }
    let left = match new {
        0 => set_own(process, Duration::ZERO, Duration::ZERO)?,
        _ => {
            let (every, first) = (time_value(process, new)?, time_value(process, new + 16)?);
            set_own(process, every, first)?
        }
    };
    write(process, old, left)
}

pub(super) fn getitimer(process: &Process, kind: usize, to: usize) -> Result {
    if kind as u32 != ITIMER_REAL {
        return Err(Errno::EINVAL);
    }
    write(process, to, left(process, OWN))
}

/// Removes the timers of a process that has ended.
pub(super) fn forget_timers(process: u32) {
    TIMERS.with(|timers| timers.retain(|(of, _), _| *of != process));
    plan();
}

fn set_own(process: &Process, every: Duration, first: Duration) -> Result<[Duration; 2]> {
    set(process, OWN, Some(Hears::process(SIGALRM)), every, first)
}

/// The interval of a timer of this process, and the time that is left.
pub(super) fn left(process: &Process, number: u32) -> [Duration; 2] {
    let key = (process.number, number);
    left_of(TIMERS.with(|timers| timers.get(&key).copied()))
}

/// Sets a timer of this process; returns the old interval and the time that was left.
pub(super) fn set(
    process: &Process,
    number: u32,
    hears: Option<Hears>,
    every: Duration,
    first: Duration,
) -> Result<[Duration; 2]> {
    let now = Instant::now();
    let timer = (!first.is_zero()).then(|| Timer {
        at: now + first,
        every,
        hears,
    });
    if timer.is_some() && SENDER.with(|sender| sender.is_none()) {
        let started = Builder::new().try_spawn(send);
        started.ok_or(Errno::ENOMEM)?;
    }
    let key = (process.number, number);
    let old = TIMERS.with(|timers| match timer {
        Some(timer) => timers.insert(key, timer),
        None => timers.remove(&key),
    });
    if let Some(sender) = SENDER.with(|sender| sender.clone()) {
        sender.wake();
    }
    plan();
    Ok(left_of(old))
}

/// Makes the processor interrupt the program when the next timer is due.
fn plan() {
    let next = TIMERS.with(|timers| timers.values().map(|timer| timer.at).min());
    hardware::interrupt_at(next);
}

/// If the processor's timer was set for a program, lets other threads run, among them the one that
/// sends signals, and returns `true`. `place` is the address of the interrupted instruction.
pub(crate) fn is_timer_of_program(place: usize) -> bool {
    if !hardware::may_interrupt() {
        return false;
    }
    if entry::is_system(place) {
        // The kernel is about to return to the program: interrupt it there.
        set_timer(Instant::now() + SOON);
    } else {
        entry::yield_for_program();
    }
    true
}

fn left_of(timer: Option<Timer>) -> [Duration; 2] {
    let now = Instant::now();
    timer.map_or([Duration::ZERO; 2], |timer| {
        let left = match timer.at > now {
            true => timer.at - now,
            false => Duration::ZERO,
        };
        [timer.every, left]
    })
}

fn write(process: &Process, to: usize, times: [Duration; 2]) -> Result {
    let words = times.map(|time| [time.as_secs(), u64::from(time.subsec_micros())]);
    process.write_if(to, words)?;
    Ok(0)
}

/// Sends signals when they are due, forever.
fn send() {
    SENDER.with(|sender| *sender = Some(waker()));
    loop {
        let now = Instant::now();
        let (due, next) = TIMERS.with(|timers| {
            let due = timers.iter().find(|(_, timer)| timer.at <= now);
            let due = due.map(|(key, timer)| (*key, *timer));
            if let Some((key, timer)) = due {
                match timer.every.is_zero() {
                    true => timers.remove(&key),
                    false => {
                        let at = now + timer.every;
                        timers.insert(key, Timer { at, ..timer })
                    }
                };
            }
            (due, timers.values().map(|timer| timer.at).min())
        });
        hardware::interrupt_at(next);
        match (due, next) {
            (Some(((process, _), timer)), _) => {
                if let Some(hears) = timer.hears {
                    hears.send(process);
                }
            }
            (None, Some(next)) => {
                let sleep = wake_at(next);
                park();
                forget(sleep);
            }
            (None, None) => park(),
        }
    }
}

/// The number of the timer that each process has.
const OWN: u32 = 0;
/// Longer than a return to the program takes.
const SOON: Duration = Duration::from_micros(50);
