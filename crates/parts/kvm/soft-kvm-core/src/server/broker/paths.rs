//! System calls that open `/dev/kvm` or look for it. As with the preloaded library, the device
//! appears with the properties of `/dev/null`.

use std::os::fd::AsFd;

use crate::Caller;

use super::call::{Call, Outcome};
use super::vm::{SYSTEM_LENGTH, sealed_file};
use crate::server::error::{Result, check_libc_result};

/// Calls whose first argument is a path.
pub(super) const CALLS: [i64; 4] = [
    libc::SYS_open,
    libc::SYS_stat,
    libc::SYS_lstat,
    libc::SYS_access,
];
/// System calls that take a directory descriptor and then a path.
pub(super) const AT_CALLS: [i64; 5] = [
    libc::SYS_openat,
    libc::SYS_newfstatat,
    libc::SYS_statx,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
];

pub(super) fn serve(call: &mut Call<'_>) -> Result<Outcome> {
    const KVM: &[u8] = b"/dev/kvm\0";
    let first = usize::from(AT_CALLS.contains(&call.number));
    let (path, next) = (call.arguments[first], call.arguments[first + 1]);
    if call.thread.read_vec(path, KVM.len()).as_deref() != Ok(KVM) {
        return Ok(Outcome::Pass);
    }
    let null = c"/dev/null".as_ptr();
    match call.number {
        libc::SYS_open | libc::SYS_openat => {
            let file = sealed_file(c"soft-kvm", SYSTEM_LENGTH)?;
            return call
                .install(file.as_fd(), next as i32 & libc::O_CLOEXEC != 0)
                .map(Outcome::Return);
        }
        libc::SYS_stat | libc::SYS_lstat | libc::SYS_newfstatat => {
            let mut status = [0; size_of::<libc::stat>()];
            // SAFETY: `status` has the size of the `struct stat` that the kernel writes.
            check_libc_result(unsafe { libc::syscall(libc::SYS_stat, null, &raw mut status) })?;
            call.thread.write(next, &status)?;
        }
        libc::SYS_statx => {
            let (mut status, mask) = ([0; size_of::<libc::statx>()], call.arguments[3]);
            // SAFETY: `status` has the size of the `struct statx` that the kernel writes.
            check_libc_result(unsafe {
                libc::syscall(
                    libc::SYS_statx,
                    libc::AT_FDCWD,
                    null,
                    0,
                    mask,
                    &raw mut status,
                )
            })?;
            call.thread.write(call.arguments[4], &status)?;
        }
        _ if next as i32 & libc::X_OK != 0 => return Err(libc::EACCES.into()),
        _ => {}
    }
    Ok(Outcome::Return(0))
}
