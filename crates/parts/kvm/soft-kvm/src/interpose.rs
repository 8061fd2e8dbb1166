//! Interposes the libc functions through which a VMM reaches KVM. These definitions take precedence
//! over libc's, whether the library is preloaded or linked.
//!
//! Calls that do not concern KVM go to the kernel unchanged.

// `open` and `close` have libc's calling convention, although their types differ: `C-unwind` passes
// arguments like `C`, and x86-64 passes a variadic integer such as the mode like a fixed one.
#![expect(invalid_runtime_symbol_definitions)]

mod descriptors;
mod memory;
mod presence;
mod signals;

use std::ffi::{CStr, c_char, c_int, c_long, c_ulong, c_void};

use kvm_bindings::KVMIO;
use soft_kvm_core::seccomp;

use crate::{host_kvm, host_memory, objects, requests};

/// Defines replacements for libc functions, each with a single expression as its body.
macro_rules! replace {
    ($([$($name:ident),+] $parameters:tt => $call:expr;)*) => {$($(
        /// # Safety
        ///
        /// Same contract as the libc function.
        #[unsafe(no_mangle)]
        unsafe extern "C-unwind" fn $name $parameters -> c_int {
            // SAFETY: the caller upholds this function's contract.
            unsafe { $call }
        }
    )+)*};
}
use replace;

fn set_errno(errno: c_int) -> c_int {
    // SAFETY: the call has no preconditions.
    let location = unsafe { libc::__errno_location() };
    // SAFETY: the pointer is to this thread's `errno`.
    unsafe { location.write(errno) };
    -1
}

fn to_int(result: c_long) -> c_int {
    result as c_int
}

/// Whether `path` is `/dev/kvm` and this library emulates it.
///
/// # Safety
///
/// `path` is a C string, or null.
unsafe fn is_our_kvm(path: *const c_char) -> bool {
    // SAFETY: the caller upholds this function's contract.
    !path.is_null() && unsafe { CStr::from_ptr(path) } == c"/dev/kvm" && !host_kvm::has_kvm()
}

/// # Safety
///
/// Same safety contract as `openat`.
unsafe fn open_at(dirfd: c_int, path: *const c_char, flags: c_int, mode: c_int) -> c_int {
    // SAFETY: the caller passes a C string or null.
    if unsafe { is_our_kvm(path) } {
        return objects::open_system(flags & libc::O_CLOEXEC != 0).unwrap_or_else(set_errno);
    }
    // SAFETY: the caller upholds this function's contract.
    to_int(unsafe { libc::syscall(libc::SYS_openat, dirfd, path, flags, mode) })
}

// With `_FORTIFY_SOURCE`, calls without a mode are compiled to the functions whose names end in
// `_2`.
replace! {
    [open, open64, __open_2, __open64_2](path: *const c_char, flags: c_int, mode: c_int)
        => open_at(libc::AT_FDCWD, path, flags, mode);
    [openat, openat64, __openat_2, __openat64_2]
        (dirfd: c_int, path: *const c_char, flags: c_int, mode: c_int)
        => open_at(dirfd, path, flags, mode);
}

/// # Safety
///
/// Same contract as the libc function.
#[unsafe(no_mangle)]
unsafe extern "C-unwind" fn ioctl(file: c_int, request: c_ulong, argument: *mut c_void) -> c_int {
    const UFFDIO_REGISTER: u32 = 0xc020_aa00;
    // The kernel ignores the upper 32 bits, which callers often fill by sign extension.
    let code = request as u32;
    if code >> 8 & 0xff == KVMIO
        && let Some(object) = objects::get(file)
    {
        // SAFETY: the caller passes an argument that is valid for this request.
        return unsafe { requests::ioctl(&object, code, argument as u64) }
            .unwrap_or_else(set_errno);
    }
    if code == UFFDIO_REGISTER
        && !argument.is_null()
        // SAFETY: the argument of this request starts with a range.
        && let [start, length] = unsafe { argument.cast::<[u64; 2]>().read_unaligned() }
        && (start | length).is_multiple_of(4096)
        && let Err(errno) = host_memory::make_private(&(start..start.saturating_add(length)))
    {
        return set_errno(errno);
    }
    // SAFETY: the caller upholds this function's contract.
    to_int(unsafe { libc::syscall(libc::SYS_ioctl, file, request, argument) })
}

/// Detects that the VMM is about to install a seccomp filter, which `PR_SET_NO_NEW_PRIVS` precedes.
///
/// # Safety
///
/// Same contract as libc's variadic `prctl`.
#[unsafe(no_mangle)]
unsafe extern "C" fn prctl(
    option: c_int,
    second: c_ulong,
    third: c_ulong,
    fourth: c_ulong,
    fifth: c_ulong,
) -> c_int {
    if matches!(option, libc::PR_SET_NO_NEW_PRIVS | libc::PR_SET_SECCOMP)
        && crate::fork::owns_state()
    {
        seccomp::set_enabled();
        // Keeping memory in a memfd needs system calls that the filter may forbid.
        if let Err(errno) = host_memory::make_private(&(0..u64::MAX)) {
            return set_errno(errno);
        }
    }
    // SAFETY: the caller upholds this function's contract.
    to_int(unsafe { libc::syscall(libc::SYS_prctl, option, second, third, fourth, fifth) })
}
