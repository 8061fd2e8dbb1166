//! Replaces some functions of the C library in the test program. Outside a sandbox, each one only
//! makes its system call.

use std::path::PathBuf;

use libc::{c_int, c_long, c_void, clockid_t, off_t, size_t, ssize_t, time_t, timespec, timeval};

use super::{Sandbox, lock};

const MONOTONIC_CLOCKS: [clockid_t; 4] = [
    libc::CLOCK_MONOTONIC,
    libc::CLOCK_MONOTONIC_COARSE,
    libc::CLOCK_MONOTONIC_RAW,
    libc::CLOCK_BOOTTIME,
];

fn link_of(fd: c_int) -> PathBuf {
    format!("/proc/self/fd/{fd}").into()
}

fn sync(number: c_long, fd: c_int) -> c_int {
    match Sandbox::sync(&link_of(fd)) {
        Some(Ok(())) => 0,
        Some(Err(error)) => {
            // SAFETY: This function has no preconditions.
            let errno = unsafe { libc::__errno_location() };
            // SAFETY: The pointer is to this thread's `errno`.
            unsafe { *errno = error.raw_os_error().unwrap_or(libc::EIO) };
            -1
        }
        // SAFETY: The system call accesses no memory.
        None => status(unsafe { libc::syscall(number, fd) }),
    }
}

fn status(result: c_long) -> c_int {
    if result < 0 { -1 } else { 0 }
}

fn count_write(fd: c_int) {
    if let Some(sandbox) = Sandbox::current() {
        sandbox.count_write(|| link_of(fd));
    }
}

fn length(result: c_long) -> ssize_t {
    result.try_into().unwrap_or(-1)
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    sync(libc::SYS_fsync, fd)
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    sync(libc::SYS_fdatasync, fd)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, bytes: *const c_void, count: size_t) -> ssize_t {
    count_write(fd);
    // SAFETY: The caller passes `count` readable bytes.
    length(unsafe { libc::syscall(libc::SYS_write, fd, bytes, count) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(
    fd: c_int,
    bytes: *const c_void,
    count: size_t,
    at: off_t,
) -> ssize_t {
    count_write(fd);
    // SAFETY: The caller passes `count` readable bytes.
    length(unsafe { libc::syscall(libc::SYS_pwrite64, fd, bytes, count, at) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite(fd: c_int, bytes: *const c_void, count: size_t, at: off_t) -> ssize_t {
    // SAFETY: The two functions have the same contract.
    unsafe { pwrite64(fd, bytes, count, at) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let is_wall_clock = matches!(clock, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE);
    let Some(sandbox) = Sandbox::current().filter(|_| is_wall_clock) else {
        // SAFETY: The caller passes a writable `timespec`.
        let result = status(unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) });
        if result == 0
            && MONOTONIC_CLOCKS.contains(&clock)
            && let Some(sandbox) = Sandbox::current()
        {
            // SAFETY: The system call has just initialized it.
            unsafe { (*time).tv_sec += sandbox.monotonic_offset() };
        }
        return result;
    };
    // The fraction differs between sandboxes too, for engines that use only that.
    let tv_sec = lock(&sandbox.state).unix_seconds;
    let tv_nsec = tv_sec % 997 * 1_001_001;
    // SAFETY: The caller passes a writable `timespec`.
    unsafe { time.write(timespec { tv_sec, tv_nsec }) };
    0
}

fn wall_clock() -> timespec {
    let mut now = timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `now` is writable.
    unsafe { clock_gettime(libc::CLOCK_REALTIME, &raw mut now) };
    now
}

#[unsafe(no_mangle)]
unsafe extern "C" fn gettimeofday(time: *mut timeval, _obsolete_zone: *mut c_void) -> c_int {
    let timespec { tv_sec, tv_nsec } = wall_clock();
    if !time.is_null() {
        // SAFETY: The caller passes null or a writable `timeval`.
        unsafe {
            time.write(timeval {
                tv_sec,
                tv_usec: tv_nsec / 1_000,
            });
        }
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn time(seconds: *mut time_t) -> time_t {
    let now = wall_clock().tv_sec;
    if !seconds.is_null() {
        // SAFETY: The caller passes null or a writable `time_t`.
        unsafe { seconds.write(now) };
    }
    now
}
