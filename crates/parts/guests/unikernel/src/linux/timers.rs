//! POSIX timers (`timer_create` and related calls). Each timer has its own signal.

use alloc::collections::BTreeMap;
use core::sync::atomic::{AtomicU32, Ordering};

use linux_raw_sys::general::{SIGALRM, SIGEV_NONE, SIGEV_SIGNAL, SIGEV_THREAD_ID, TIMER_ABSTIME};
use syscalls::Errno;

use super::alarm::{self, SignalTarget};
use super::process::Process;
use super::task::Task;
use super::{Result, time};
use crate::shared::Shared;
use crate::time::Duration;

#[derive(Clone, Copy, Debug)]
struct PosixTimer {
    clock: u32,
    /// `None` if the timer sends no signal.
    target: Option<SignalTarget>,
}

/// POSIX timers, keyed by process ID and timer ID.
static TIMERS: Shared<BTreeMap<(u32, u32), PosixTimer>> = Shared::new(BTreeMap::new());
/// The next timer ID; 0 is reserved for `ITIMER_REAL`.
static NEXT_TIMER_ID: AtomicU32 = AtomicU32::new(1);

pub(super) fn timer_create(task: &Task, clock: usize, event: usize, to: usize) -> Result {
    let (clock, process) = (clock as u32, &task.process);
    time::read(task, clock)?;
    let target = match event {
        0 => Some(SignalTarget::for_process(SIGALRM)),
        _ => {
            // A `struct sigevent` holds a 64-bit value, the signal number, the notification method
            // and a thread ID.
            let [_, _, signal, notify, thread] = process.read::<[u32; 5]>(event)?;
            match notify {
                SIGEV_NONE => None,
                SIGEV_SIGNAL => Some(SignalTarget::for_process(signal)),
                SIGEV_THREAD_ID => Some(SignalTarget::for_thread(signal, thread)),
                _ => return Err(Errno::EINVAL),
            }
        }
    };
    if target.is_some_and(|target| !(1..=64).contains(&target.signal)) {
        return Err(Errno::EINVAL);
    }
    let timer_id = NEXT_TIMER_ID.fetch_add(1, Ordering::Relaxed);
    process.write(to, timer_id)?;
    TIMERS.with(|timers| timers.insert((process.id, timer_id), PosixTimer { clock, target }));
    Ok(0)
}

pub(super) fn timer_settime(
    task: &Task,
    timer_id: usize,
    flags: usize,
    new: usize,
    old: usize,
) -> Result {
    let process = &task.process;
    let (timer_id, entry) = find_timer(process, timer_id)?;
    let (interval, mut first) = (
        time::read_timespec(process, new)?,
        time::read_timespec(process, new + 16)?,
    );
    if flags as u32 & TIMER_ABSTIME != 0 && !first.is_zero() {
        let now = Duration::from_nanos(time::read(task, entry.clock)?);
        // A time in the past expires at once. Use 1 ns, because zero would disarm the timer.
        first = first.saturating_sub(now).max(Duration::from_nanos(1));
    }
    let before = alarm::set_process_timer(process, timer_id, entry.target, interval, first)?;
    write_itimerspec(process, old, before)
}

pub(super) fn timer_gettime(process: &Process, timer_id: usize, to: usize) -> Result {
    let (timer_id, _) = find_timer(process, timer_id)?;
    write_itimerspec(process, to, alarm::remaining(process, timer_id))
}

/// Implements `timer_getoverrun`. It returns 0 for any valid timer, because overruns are not
/// counted.
pub(super) fn timer_getoverrun(process: &Process, timer_id: usize) -> Result {
    find_timer(process, timer_id).map(|_| 0)
}

pub(super) fn timer_delete(process: &Process, timer_id: usize) -> Result {
    let (timer_id, _) = find_timer(process, timer_id)?;
    alarm::set_process_timer(process, timer_id, None, Duration::ZERO, Duration::ZERO)?;
    TIMERS.with(|timers| timers.remove(&(process.id, timer_id)));
    Ok(0)
}

/// Removes the timers of a process that has ended.
pub(super) fn remove_all(process: u32) {
    TIMERS.with(|timers| timers.retain(|(pid, _), _| *pid != process));
}

fn find_timer(process: &Process, timer_id: usize) -> Result<(u32, PosixTimer)> {
    let timer_id = timer_id as u32;
    let entry = TIMERS.with(|timers| timers.get(&(process.id, timer_id)).copied());
    Ok((timer_id, entry.ok_or(Errno::EINVAL)?))
}

fn write_itimerspec(process: &Process, to: usize, times: [Duration; 2]) -> Result {
    let words = times.map(|time| [time.as_secs(), u64::from(time.subsec_nanos())]);
    process.write_unless_null(to, words)?;
    Ok(0)
}
