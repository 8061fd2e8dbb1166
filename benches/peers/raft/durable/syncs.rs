//! Counts the syncs of both implementations in the same way, by replacing libc's two wrappers.

use std::ffi::{c_int, c_long};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub(crate) static SYNCS: AtomicU64 = AtomicU64::new(0);

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    sync(libc::SYS_fdatasync, fd)
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    sync(libc::SYS_fsync, fd)
}

fn sync(call: c_long, fd: c_int) -> c_int {
    SYNCS.fetch_add(1, Relaxed);
    // SAFETY: both system calls take only a file descriptor, and access no memory.
    unsafe { libc::syscall(call, c_long::from(fd)) as c_int }
}
