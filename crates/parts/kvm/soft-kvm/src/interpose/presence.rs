//! Interposes the libc functions with which programs check for `/dev/kvm` before they choose an
//! accelerator. For that path, the functions report the properties of `/dev/null`: a character
//! device that everyone may open.

use std::ffi::{c_char, c_int, c_uint, c_void};

use libc::{AT_EACCESS, AT_FDCWD, AT_SYMLINK_NOFOLLOW};

use super::{is_our_kvm, replace, to_int};

/// # Safety
///
/// `path` is a C string, or null.
unsafe fn redirect_path(path: *const c_char) -> *const c_char {
    // SAFETY: the caller upholds this function's contract.
    match unsafe { is_our_kvm(path) } {
        true => c"/dev/null".as_ptr(),
        false => path,
    }
}

/// # Safety
///
/// Same safety contract as `fstatat`.
unsafe fn status_at(dirfd: c_int, path: *const c_char, to: *mut c_void, flags: c_int) -> c_int {
    // SAFETY: the caller upholds this function's contract.
    let path = unsafe { redirect_path(path) };
    // SAFETY: `path` is the caller's C string or a static one, and the caller provides a writable
    // `stat` at `to`. On x86-64 the C library's structure is the kernel's.
    to_int(unsafe { libc::syscall(libc::SYS_newfstatat, dirfd, path, to, flags) })
}

/// # Safety
///
/// Same safety contract as `faccessat`.
unsafe fn access_at(dirfd: c_int, path: *const c_char, mode: c_int, flags: c_int) -> c_int {
    // SAFETY: the caller upholds this function's contract.
    let path = unsafe { redirect_path(path) };
    if flags != 0 {
        // SAFETY: `path` is the caller's C string or a static one, and is only read.
        let result =
            to_int(unsafe { libc::syscall(libc::SYS_faccessat2, dirfd, path, mode, flags) });
        // `faccessat2` needs Linux 5.8. On older kernels, fall back to `faccessat`.
        if result == 0 || std::io::Error::last_os_error().raw_os_error() != Some(libc::ENOSYS) {
            return result;
        }
    }
    // SAFETY: `path` is the caller's C string or a static one, and is only read.
    to_int(unsafe { libc::syscall(libc::SYS_faccessat, dirfd, path, mode) })
}

replace! {
    [access](path: *const c_char, mode: c_int) => access_at(AT_FDCWD, path, mode, 0);
    [eaccess, euidaccess](path: *const c_char, mode: c_int)
        => access_at(AT_FDCWD, path, mode, AT_EACCESS);
    [faccessat](dirfd: c_int, path: *const c_char, mode: c_int, flags: c_int)
        => access_at(dirfd, path, mode, flags);
    [stat, stat64](path: *const c_char, to: *mut c_void) => status_at(AT_FDCWD, path, to, 0);
    [lstat, lstat64](path: *const c_char, to: *mut c_void)
        => status_at(AT_FDCWD, path, to, AT_SYMLINK_NOFOLLOW);
    [fstatat, fstatat64](dirfd: c_int, path: *const c_char, to: *mut c_void, flags: c_int)
        => status_at(dirfd, path, to, flags);
    // Programs built for glibc before 2.33, such as portable builds of Python, call these variants,
    // which take a version argument.
    [__xstat, __xstat64](_: c_int, path: *const c_char, to: *mut c_void)
        => status_at(AT_FDCWD, path, to, 0);
}

/// # Safety
///
/// Same contract as the libc function.
#[unsafe(no_mangle)]
unsafe extern "C" fn statx(
    dirfd: c_int,
    path: *const c_char,
    flags: c_int,
    mask: c_uint,
    to: *mut c_void,
) -> c_int {
    // SAFETY: the caller upholds this function's contract.
    let path = unsafe { redirect_path(path) };
    // SAFETY: `path` is the caller's C string or a static one, and the caller provides a writable
    // `statx` at `to`.
    to_int(unsafe { libc::syscall(libc::SYS_statx, dirfd, path, flags, mask, to) })
}
