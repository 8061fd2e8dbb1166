//! Measures the CPU time of this thread and of child processes.

use std::mem::MaybeUninit;
use std::process::Command;

/// CPU time of this thread in seconds.
pub fn thread_time() -> f64 {
    let mut time = MaybeUninit::<libc::timespec>::uninit();
    // SAFETY: the call fills the structure.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, time.as_mut_ptr()) };
    assert_eq!(failed, 0);
    // SAFETY: filled just above.
    let time = unsafe { time.assume_init() };
    time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9
}

/// User and system time in seconds that `command` used in all its threads. Panics unless it exits
/// with `exit_code`: a run that fails early would look fast.
pub fn child_time(command: &mut Command, exit_code: i32) -> f64 {
    let before = children();
    let status = command.status().expect("the command can be started");
    assert_eq!(status.code(), Some(exit_code), "{command:?}");
    children() - before
}

/// The median of `values`, which it sorts.
pub fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn children() -> f64 {
    let mut usage = MaybeUninit::<libc::rusage>::uninit();
    // SAFETY: the call fills the structure.
    let failed = unsafe { libc::getrusage(libc::RUSAGE_CHILDREN, usage.as_mut_ptr()) };
    assert_eq!(failed, 0);
    // SAFETY: filled just above.
    let usage = unsafe { usage.assume_init() };
    let seconds = |time: libc::timeval| time.tv_sec as f64 + time.tv_usec as f64 * 1e-6;
    seconds(usage.ru_utime) + seconds(usage.ru_stime)
}

// Unicorn's 16-byte atomic operations are calls into this library, which its crate does not link.
#[cfg(feature = "unicorn")]
#[link(name = "atomic")]
unsafe extern "C" {}
