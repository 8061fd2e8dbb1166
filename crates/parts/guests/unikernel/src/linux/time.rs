//! System calls that read clocks, and sleep.

use alloc::sync::Arc;

use linux_raw_sys::general::{CLOCK_PROCESS_CPUTIME_ID, CLOCK_THREAD_CPUTIME_ID, TIMER_ABSTIME};
use syscalls::Errno;

use super::Result;
use super::clock::{self, NANOS_PER_SECOND};
use super::process::Process;
use super::task::Task;
use crate::time::{Duration, Instant};

/// Returns the current value of `clock` in nanoseconds.
pub(super) fn read(task: &Task, clock: u32) -> Result<u64> {
    match clock {
        CLOCK_THREAD_CPUTIME_ID => Ok(task.cpu_times()[0]),
        CLOCK_PROCESS_CPUTIME_ID => Ok(task.cpu_times()[1]),
        _ => clock::read_nanos(clock).ok_or(Errno::EINVAL),
    }
}

pub(super) fn clock_gettime(task: &Task, clock: usize, to: usize) -> Result {
    let now = read(task, clock as u32)?;
    task.process
        .write(to, [now / NANOS_PER_SECOND, now % NANOS_PER_SECOND])?;
    Ok(0)
}

pub(super) fn clock_getres(task: &Task, clock: usize, to: usize) -> Result {
    read(task, clock as u32)?;
    task.process.write_unless_null(to, [0_u64, 1])?;
    Ok(0)
}

pub(super) fn gettimeofday(process: &Process, to: usize, zone: usize) -> Result {
    let now = clock::now();
    process.write_unless_null(to, [now / NANOS_PER_SECOND, now % NANOS_PER_SECOND / 1000])?;
    process.write_unless_null(zone, 0_u64)?;
    Ok(0)
}

pub(super) fn time(process: &Process, to: usize) -> Result {
    let now = clock::unix_seconds();
    process.write_unless_null(to, now)?;
    Ok(now as usize)
}

/// Writes the process's CPU time to `to`, and returns the time since boot. Both are in clock ticks.
pub(super) fn times(task: &Task, to: usize) -> Result {
    let ticks = |ns| ns / (NANOS_PER_SECOND / 100);
    let [_, process] = task.cpu_times();
    task.process
        .write_unless_null(to, [ticks(process), 0, 0, 0])?;
    Ok(ticks(Instant::now().as_nanos()) as usize)
}

pub(super) fn nanosleep(task: &Arc<Task>, duration: usize) -> Result {
    let until = Instant::now() + read_timespec(&task.process, duration)?;
    task.sleep_until(until)
}

pub(super) fn clock_nanosleep(task: &Arc<Task>, clock: usize, flags: usize, time: usize) -> Result {
    let time = read_timespec(&task.process, time)?;
    let until = if flags as u32 & TIMER_ABSTIME != 0 {
        let ahead = (time.as_nanos() as u64).saturating_sub(read(task, clock as u32)?);
        Instant::now() + Duration::from_nanos(ahead)
    } else {
        Instant::now() + time
    };
    task.sleep_until(until)
}

/// Reads a `struct timespec` from the program's memory.
pub(super) fn read_timespec(process: &Process, address: usize) -> Result<Duration> {
    let [seconds, ns] = process.read::<[u64; 2]>(address)?;
    if seconds > i64::MAX as u64 || ns >= NANOS_PER_SECOND {
        return Err(Errno::EINVAL);
    }
    Ok(Duration::new(seconds, ns as u32))
}

/// Reads a `struct timeval`, as used by `select`, from the program's memory.
pub(super) fn read_timeval(process: &Process, address: usize) -> Result<Duration> {
    let [seconds, us] = process.read::<[u64; 2]>(address)?;
    if seconds > i64::MAX as u64 || us >= NANOS_PER_SECOND / 1000 {
        return Err(Errno::EINVAL);
    }
    Ok(Duration::new(seconds, us as u32 * 1000))
}

/// Converts a timeout to a deadline. `None` means no time limit.
pub(super) fn deadline_after(timeout: Option<Duration>) -> Option<Instant> {
    timeout.map(|timeout| Instant::now() + timeout)
}

/// Converts a `poll` or `epoll_wait` timeout in milliseconds to a `Duration`. Returns `None` for a
/// negative value, which means no time limit.
pub(super) fn timeout_from_millis(count: usize) -> Option<Duration> {
    let count = count as u32;
    (count <= i32::MAX as u32).then(|| Duration::from_millis(count.into()))
}
