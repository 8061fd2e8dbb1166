//! The seccomp filter that selects the system calls for the broker.
//!
//! Calls arrive as ptrace stops, because a signal can make a user notification fail with `EINTR`.
//! The listener has two uses: it installs descriptors, and parked threads wait in it.

use std::os::fd::{AsFd, FromRawFd, OwnedFd};

use crate::{RING_OFFSET, RUN_BYTES};
use libc::{SECCOMP_RET_ALLOW, SECCOMP_RET_TRACE, SECCOMP_RET_USER_NOTIF};

use super::thread::Thread;
use super::{mapping_calls, paths, tracer};
use vmm_sandbox::bpf::{Filter, equal, equal64, masked};

use crate::server::error::Result;

/// The `SECCOMP_RET_DATA` value that distinguishes this filter's stops from those of a program's
/// own filter.
pub(super) const TAG: u32 = 0xae01;
/// A magic value for the unused sixth argument of `ioctl` or `close`. The filter sends calls that
/// carry this value to the seccomp listener.
pub(super) const NOTIFY: u64 = 0x9b1d_73e6_5ac4_f082;
pub(super) const UFFDIO_REGISTER: i32 = 0xc020_aa00_u32.cast_signed();

/// Installs the filter, and returns its listener.
pub(crate) fn install() -> Result<OwnedFd> {
    let mut filter = Filter::new(SECCOMP_RET_ALLOW);
    for number in [libc::SYS_ioctl, libc::SYS_close] {
        filter.add(number, &equal64(5, NOTIFY), SECCOMP_RET_USER_NOTIF);
    }
    let mut trace =
        |number, conditions: &[_]| filter.add(number, conditions, SECCOMP_RET_TRACE | TAG);
    trace(
        libc::SYS_ioctl,
        &[masked(1, 0xff00, kvm_bindings::KVMIO.cast_signed() << 8)],
    );
    trace(libc::SYS_ioctl, &[equal(1, UFFDIO_REGISTER)]);
    for number in paths::CALLS.into_iter().chain([
        libc::SYS_munmap,
        libc::SYS_mremap,
        libc::SYS_mprotect,
        libc::SYS_pkey_mprotect,
    ]) {
        trace(number, &[]);
    }
    for number in paths::AT_CALLS {
        trace(number, &[equal(0, libc::AT_FDCWD)]);
    }
    for flag in [libc::MAP_FIXED, libc::MAP_FIXED_NOREPLACE] {
        trace(libc::SYS_mmap, &[masked(3, flag, flag)]);
    }
    // Intercept each `mmap` of a vCPU that includes the coalesced MMIO ring. Such a call maps
    // either the whole file or only the ring's page.
    let is_shared = || masked(3, libc::MAP_SHARED, libc::MAP_SHARED);
    for (argument, value) in [(1, RUN_BYTES), (5, RING_OFFSET)] {
        trace(
            libc::SYS_mmap,
            &[is_shared(), equal(argument, (value as u32).cast_signed())],
        );
    }
    for advice in mapping_calls::ADVICE {
        trace(libc::SYS_madvise, &[equal(2, advice)]);
    }
    // If `pidfd_getfd` is denied, as in Docker's default profile, intercept `eventfd2` so that the
    // broker creates the eventfds itself.
    if Thread(std::process::id().cast_signed())
        .duplicate_fd(2)
        .is_err()
    {
        trace(libc::SYS_eventfd2, &[]);
    }
    install_with_listener(filter)
}

/// Checks that the kernel lets a seccomp listener install descriptors. As a side effect, this
/// leaves a seccomp filter installed on the calling thread.
pub(crate) fn probe() -> Result<()> {
    let listener = install_with_listener(Filter::new(SECCOMP_RET_ALLOW))?;
    match tracer::add_descriptor(&listener, 0, listener.as_fd(), true) {
        Err(error) if error.errno() != libc::ENOENT => Err(error),
        _ => Ok(()),
    }
}

fn install_with_listener(filter: Filter) -> Result<OwnedFd> {
    let listener = filter.install(libc::SECCOMP_FILTER_FLAG_NEW_LISTENER)?;
    // SAFETY: the descriptor was just created, and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as i32) })
}
