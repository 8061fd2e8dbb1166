//! The C library's functions that duplicate and close descriptors.

use std::ffi::{c_int, c_long, c_uint, c_ulong};

use super::{replace, to_int};
use crate::objects;

/// Records the `result` of a system call that duplicates `fd`.
fn record_dup_result(fd: c_int, result: c_long) -> c_int {
    if result >= 0 {
        objects::record_duplicate(fd, to_int(result));
    }
    to_int(result)
}

/// # Safety
///
/// Same safety contract as `fcntl`.
unsafe fn handle_fcntl(fd: c_int, command: c_int, argument: c_ulong) -> c_int {
    // SAFETY: the caller upholds this function's contract.
    let result = unsafe { libc::syscall(libc::SYS_fcntl, fd, command, argument) };
    match command {
        libc::F_DUPFD | libc::F_DUPFD_CLOEXEC => record_dup_result(fd, result),
        _ => to_int(result),
    }
}

/// # Safety
///
/// Same safety contract as `close`.
unsafe fn close_one(fd: c_int) -> c_int {
    // Remove the entry first: once closed, another thread may reuse the descriptor.
    objects::remove(fd.cast_unsigned()..=fd.cast_unsigned());
    // SAFETY: the caller upholds this function's contract.
    to_int(unsafe { libc::syscall(libc::SYS_close, fd) })
}

/// # Safety
///
/// Same safety contract as `close_range`.
unsafe fn close_many(first: c_uint, last: c_uint, flags: c_uint) -> c_int {
    if flags & !libc::CLOSE_RANGE_UNSHARE == 0 {
        objects::remove(first..=last);
    }
    // SAFETY: the caller upholds this function's contract.
    to_int(unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) })
}

replace! {
    [dup](fd: c_int) => record_dup_result(fd, libc::syscall(libc::SYS_dup, fd));
    [dup2](fd: c_int, to: c_int) => record_dup_result(fd, libc::syscall(libc::SYS_dup2, fd, to));
    [dup3](fd: c_int, to: c_int, flags: c_int)
        => record_dup_result(fd, libc::syscall(libc::SYS_dup3, fd, to, flags));
    [fcntl, fcntl64](fd: c_int, command: c_int, argument: c_ulong)
        => handle_fcntl(fd, command, argument);
    [close](fd: c_int) => close_one(fd);
    [close_range](first: c_uint, last: c_uint, flags: c_uint) => close_many(first, last, flags);
}
