//! Timers that a program creates, each with its own signal: `timer_create` and related calls.

use alloc::collections::BTreeMap;
use core::sync::atomic::{AtomicU32, Ordering};

use linux_raw_sys::general::{SIGALRM, SIGEV_NONE, SIGEV_SIGNAL, SIGEV_THREAD_ID, TIMER_ABSTIME};
use syscalls::Errno;

use super::alarm::{self, Hears};
use super::process::Process;
use super::task::Task;
use super::{Result, time};
use crate::shared::Shared;
use crate::time::Duration;

#[derive(Clone, Copy, Debug)]
struct Made {
    clock: u32,
    /// `None` if the timer sends no signal.
    hears: Option<Hears>,
}

/// POSIX timers, keyed by process ID and timer ID.
static MADE: Shared<BTreeMap<(u32, u32), Made>> = Shared::new(BTreeMap::new());
/// Number 0 is the timer that each process has.
static NUMBERS: AtomicU32 = AtomicU32::new(1);

pub(super) fn timer_create(task: &Task, clock: usize, event: usize, to: usize) -> Result {
    let (clock, process) = (clock as u32, &task.process);
    time::read(task, clock)?;
    let hears = match event {
        0 => Some(Hears::process(SIGALRM)),
        _ => {
            // `struct sigevent`: a value, the signal, the way to notify, and a thread.
            let [_, _, signal, way, thread] = process.read::<[u32; 5]>(event)?;
            match way {
                SIGEV_NONE => None,
                SIGEV_SIGNAL => Some(Hears::process(signal)),
                SIGEV_THREAD_ID => Some(Hears::thread(signal, thread)),
                _ => return Err(Errno::EINVAL),
            }
        }
    };
    if hears.is_some_and(|hears| !(1..=64).contains(&hears.signal)) {
        return Err(Errno::EINVAL);
    }
    let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
    process.write(to, number)?;
    MADE.with(|made| made.insert((process.number, number), Made { clock, hears }));
    Ok(0)
}

pub(super) fn timer_settime(
    task: &Task,
    number: usize,
    flags: usize,
    new: usize,
    old: usize,
) -> Result {
    let process = &task.process;
    let (number, made) = find(process, number)?;
    let (every, mut first) = (time::span(process, new)?, time::span(process, new + 16)?);
    if flags as u32 & TIMER_ABSTIME != 0 && !first.is_zero() {
        let now = Duration::from_nanos(time::read(task, made.clock)?);
        // A time in the past is due at once.
        first = first.saturating_sub(now).max(Duration::from_nanos(1));
    }
    let before = alarm::set(process, number, made.hears, every, first)?;
    write(process, old, before)
}

pub(super) fn timer_gettime(process: &Process, number: usize, to: usize) -> Result {
    let (number, _) = find(process, number)?;
    write(process, to, alarm::left(process, number))
}

/// Overruns are not counted.
pub(super) fn timer_getoverrun(process: &Process, number: usize) -> Result {
    find(process, number).map(|_| 0)
}

pub(super) fn timer_delete(process: &Process, number: usize) -> Result {
    let (number, _) = find(process, number)?;
    alarm::set(process, number, None, Duration::ZERO, Duration::ZERO)?;
    MADE.with(|made| made.remove(&(process.number, number)));
    Ok(0)
}

/// Removes the timers of a process that has ended.
pub(super) fn forget(process: u32) {
    MADE.with(|made| made.retain(|(of, _), _| *of != process));
}

fn find(process: &Process, number: usize) -> Result<(u32, Made)> {
    let number = number as u32;
    let made = MADE.with(|made| made.get(&(process.number, number)).copied());
    Ok((number, made.ok_or(Errno::EINVAL)?))
}

fn write(process: &Process, to: usize, times: [Duration; 2]) -> Result {
    let words = times.map(|time| [time.as_secs(), u64::from(time.subsec_nanos())]);
    process.write_if(to, words)?;
    Ok(0)
}
