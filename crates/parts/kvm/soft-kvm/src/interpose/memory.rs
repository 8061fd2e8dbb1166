//! The C library's functions that change mappings. Calls for guest memory go through
//! [`host_memory`], all others straight to the kernel.

use std::ffi::{c_int, c_long, c_void};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::ptr;

use soft_kvm_core::RING_OFFSET;

use super::{replace, set_errno};
use crate::host_memory::{
    self, change_mappings_with_vcpus_stopped, is_moved, is_watched, untrack_anonymous,
    with_host_memory_locked,
};
use crate::{errno, objects};

const PAGE: u64 = 4096;
const MADV_GUARD_INSTALL: c_int = 102;

/// The pages that a call affects; none if the kernel refuses the address.
fn pages(start: u64, length: usize) -> Range<u64> {
    let end = start
        .checked_add(length as u64)
        .and_then(|end| end.checked_next_multiple_of(PAGE));
    start..end.filter(|_| start.is_multiple_of(PAGE)).unwrap_or(start)
}

fn check_syscall_result(result: c_long) -> Result<u64, c_int> {
    if result == -1 {
        Err(errno())
    } else {
        Ok(result.cast_unsigned())
    }
}

fn to_status(result: Result<u64, c_int>) -> c_int {
    result.map_or_else(set_errno, |_| 0)
}

fn to_pointer(result: Result<u64, c_int>) -> *mut c_void {
    let address = result.map_err(set_errno);
    address.map_or(libc::MAP_FAILED, |address| {
        ptr::with_exposed_provenance_mut(address as usize)
    })
}

/// Makes a system call that replaces the mapping in `range` by one with `protection`.
fn replace_mapping(
    range: &Range<u64>,
    protection: c_int,
    call: impl FnOnce() -> c_long,
) -> Result<u64, c_int> {
    untrack_anonymous(range);
    if !is_watched(range) {
        return check_syscall_result(call());
    }
    change_mappings_with_vcpus_stopped(&[range], |memory| {
        check_syscall_result(call()).inspect(|_| memory.record_remap(range, protection))
    })
}

/// # Safety
///
/// Same contract as the libc function.
#[unsafe(no_mangle)]
unsafe extern "C" fn mmap(
    start: *mut c_void,
    length: usize,
    protection: c_int,
    flags: c_int,
    fd: c_int,
    offset: libc::off_t,
) -> *mut c_void {
    let vcpu = (flags & (libc::MAP_SHARED | libc::MAP_ANONYMOUS) == libc::MAP_SHARED)
        .then(|| objects::vcpu(fd))
        .flatten();
    let [wide_protection, wide_flags, fd] = [protection, flags, fd].map(c_long::from);
    // SAFETY: the caller upholds this function's contract.
    let call = || unsafe {
        libc::syscall(
            libc::SYS_mmap,
            start,
            length,
            wide_protection,
            wide_flags,
            fd,
            offset,
        )
    };
    let result = if flags & libc::MAP_FIXED != 0 {
        replace_mapping(&pages(start as u64, length), protection, call)
    } else {
        // Record the new mapping even without `MAP_FIXED`, because the kernel may place it in an
        // unmapped part of a slot.
        check_syscall_result(call())
            .and_then(|at| replace_mapping(&pages(at, length), protection, || at.cast_signed()))
    };
    if let Ok(start) = result
        && flags & (libc::MAP_TYPE | libc::MAP_ANONYMOUS) == libc::MAP_PRIVATE | libc::MAP_ANONYMOUS
    {
        host_memory::track_anonymous(&pages(start, length));
    }
    if let Ok(start) = result
        && let Some(ring) = vcpu.as_ref().and_then(|vcpu| vcpu.ring_file())
        && let Some(at) = (RING_OFFSET as u64).checked_sub(offset.cast_unsigned())
        && at < length as u64
    {
        let how = c_long::from(libc::MAP_SHARED | libc::MAP_FIXED);
        let file = c_long::from(ring.as_raw_fd());
        // SAFETY: this replaces one page of the new mapping.
        let shared = unsafe {
            libc::syscall(
                libc::SYS_mmap,
                start + at,
                PAGE,
                wide_protection,
                how,
                file,
                RING_OFFSET,
            )
        };
        return to_pointer(check_syscall_result(shared).map(|_| start));
    }
    to_pointer(result)
}

/// # Safety
///
/// Same contract as the libc function.
#[unsafe(no_mangle)]
unsafe extern "C" fn mmap64(
    start: *mut c_void,
    length: usize,
    protection: c_int,
    flags: c_int,
    fd: c_int,
    offset: libc::off_t,
) -> *mut c_void {
    // SAFETY: the caller upholds this function's contract.
    unsafe { mmap(start, length, protection, flags, fd, offset) }
}

/// # Safety
///
/// As for the C library's, whose last argument is optional.
#[unsafe(no_mangle)]
unsafe extern "C" fn mremap(
    start: *mut c_void,
    length: usize,
    new_length: usize,
    flags: c_int,
    to: *mut c_void,
) -> *mut c_void {
    let is_fixed = flags & libc::MREMAP_FIXED != 0;
    let keeps_old = flags & libc::MREMAP_DONTUNMAP != 0;
    let to = if is_fixed || keeps_old { to as u64 } else { 0 };
    // SAFETY: the caller upholds this function's contract.
    let call = || unsafe {
        libc::syscall(
            libc::SYS_mremap,
            start,
            length,
            new_length,
            c_long::from(flags),
            to,
        )
    };
    let old = pages(start as u64, length);
    let target = pages(if is_fixed { to } else { old.start }, new_length);
    untrack_anonymous(&old);
    if !is_watched(&old) && !is_watched(&target) {
        return to_pointer(check_syscall_result(call()));
    }
    to_pointer(change_mappings_with_vcpus_stopped(
        &[&old, &target],
        |memory| {
            memory.make_private(&old)?;
            let new = pages(check_syscall_result(call())?, new_length);
            if !keeps_old {
                memory.record_remap(&old, libc::PROT_NONE);
            }
            memory.record_remap(&new, libc::PROT_WRITE);
            memory.inspect(&new);
            Ok(new.start)
        },
    ))
}

/// # Safety
///
/// Same safety contract as `munmap`.
unsafe fn unmap(start: *mut c_void, length: usize) -> Result<u64, c_int> {
    // SAFETY: the caller upholds this function's contract.
    let call = || unsafe { libc::syscall(libc::SYS_munmap, start, length) };
    replace_mapping(&pages(start as u64, length), libc::PROT_NONE, call)
}

/// # Safety
///
/// Same safety contract as `pkey_mprotect`, which is `mprotect` for key -1.
unsafe fn protect(
    start: *mut c_void,
    length: usize,
    protection: c_int,
    key: c_int,
) -> Result<u64, c_int> {
    let number = if key == -1 {
        libc::SYS_mprotect
    } else {
        libc::SYS_pkey_mprotect
    };
    // SAFETY: the caller upholds this function's contract.
    let call = || unsafe { libc::syscall(number, start, length, c_long::from(protection), key) };
    let range = pages(start as u64, length);
    if !is_watched(&range) {
        return check_syscall_result(call());
    }
    change_mappings_with_vcpus_stopped(&[&range], |memory| {
        if (protection, key) != (libc::PROT_READ | libc::PROT_WRITE, -1) {
            memory.make_private(&range)?;
        }
        let result = check_syscall_result(call());
        match result {
            Ok(_) => memory.set_protection(&range, protection),
            // Reread the protection, because a failed call may have changed part of the range.
            Err(_) => memory.inspect(&range),
        }
        result
    })
}

/// # Safety
///
/// Same safety contract as `madvise`.
unsafe fn advise(start: *mut c_void, length: usize, advice: c_int) -> Result<u64, c_int> {
    let call = |advice: c_int| {
        // SAFETY: the caller upholds this function's contract.
        check_syscall_result(unsafe { libc::syscall(libc::SYS_madvise, start, length, advice) })
    };
    let range = pages(start as u64, length);
    match advice {
        libc::MADV_DONTNEED | libc::MADV_DONTNEED_LOCKED | libc::MADV_FREE if is_moved(&range) => {
            // Files do not support `MADV_FREE`; discarding immediately is a valid substitute.
            let advice = if advice == libc::MADV_FREE {
                libc::MADV_DONTNEED
            } else {
                advice
            };
            with_host_memory_locked(|memory| {
                let result = call(advice);
                // ENOMEM means that only the mapped parts were discarded.
                if matches!(result, Ok(_) | Err(libc::ENOMEM)) {
                    memory.discard(&range)?;
                }
                result
            })
        }
        // Fail as the call would on private memory.
        libc::MADV_REMOVE if is_moved(&range) => Err(libc::EINVAL),
        libc::MADV_WIPEONFORK | MADV_GUARD_INSTALL => {
            host_memory::make_private(&range)?;
            call(advice)
        }
        // Populate without taking the lock, which would serialize QEMU's preallocation threads.
        libc::MADV_POPULATE_READ | libc::MADV_POPULATE_WRITE => call(advice),
        _ if is_moved(&range) => with_host_memory_locked(|_| call(advice)),
        _ => call(advice),
    }
}

replace! {
    [munmap](start: *mut c_void, length: usize) => to_status(unmap(start, length));
    [mprotect](start: *mut c_void, length: usize, protection: c_int)
        => to_status(protect(start, length, protection, -1));
    [pkey_mprotect](start: *mut c_void, length: usize, protection: c_int, key: c_int)
        => to_status(protect(start, length, protection, key));
    [madvise](start: *mut c_void, length: usize, advice: c_int)
        => to_status(advise(start, length, advice));
}
