//! Takes away the rights of a VM's process, while it has only one thread.

use std::ffi::{c_int, c_void};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::OnceLock;
use std::{mem, ptr};

use rustix::process::{self, DumpableBehavior, Gid, Resource, Rlimit, Signal, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use soft_kvm_core::native;
use zerocopy::IntoBytes;

use super::syscalls;
use crate::error::{Result, checked};

/// The Landlock version, of Linux 6.12, that confines signals.
pub(super) const SCOPED_SIGNALS: u64 = 6;

/// Takes the VMM's user and group, without capabilities.
pub(super) fn drop_privileges(uid: u32, gid: u32) -> Result<()> {
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    // An unprivileged process cannot drop its groups, and neither can its VMM.
    let _ = thread::set_thread_groups(&[]);
    if (process::getgid(), process::getegid()) != (gid, gid) {
        thread::set_thread_res_gid(gid, gid, gid)?;
    }
    if (process::getuid(), process::geteuid()) != (uid, uid) {
        thread::set_thread_res_uid(uid, uid, uid)?;
    }
    let none = CapabilitySet::empty();
    thread::set_capabilities(
        None,
        CapabilitySets {
            effective: none,
            permitted: none,
            inheritable: none,
        },
    )?;
    // Other processes of that user, such as a jailed VMM, must not take over this one.
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    process::setrlimit(
        Resource::Core,
        Rlimit {
            current: Some(0),
            maximum: Some(0),
        },
    )?;
    Ok(process::set_parent_process_death_signal(Some(
        Signal::KILL,
    ))?)
}

/// Returns 0 without Landlock.
pub(super) fn landlock_version() -> u64 {
    const VERSION: u64 = 1;
    // SAFETY: this query accesses no memory.
    checked(unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0_u64, 0_u64, VERSION) })
        .unwrap_or(0)
}

/// Applies Landlock of version `landlock`, and the seccomp filter.
///
/// Native execution needs `execve` and `kill`, whose targets seccomp cannot check. Landlock limits
/// `execve` to memfds, and `kill` to descendants. Where it is too old for the latter, the broker
/// sends the signals that are requested on `signals`.
pub(super) fn restrict(landlock: u64, signals: OwnedFd) -> Result<()> {
    native::probe_host();
    thread::set_no_new_privs(true)?;
    match landlock {
        0 => native::disable("its sandbox needs Landlock; enable that, in Linux 5.13 or later"),
        _ => deny_all_paths(landlock)?,
    }
    if (1..SCOPED_SIGNALS).contains(&landlock) {
        relay_kill(signals)?;
    }
    syscalls::filter(landlock).install(0).map(drop)
}

fn deny_all_paths(landlock: u64) -> Result<()> {
    /// All file system rights of version 1. The seccomp filter denies the later ones.
    const FILES: u64 = (1 << 13) - 1;
    const SCOPE_SIGNAL: u64 = 2;
    let attributes = [
        FILES,
        0,
        if landlock >= SCOPED_SIGNALS {
            SCOPE_SIGNAL
        } else {
            0
        },
    ];
    // SAFETY: the kernel reads the given size.
    let ruleset = checked(unsafe {
        libc::syscall(
            libc::SYS_landlock_create_ruleset,
            &raw const attributes,
            size_of_val(&attributes),
            0,
        )
    })?;
    // SAFETY: the descriptor is new.
    let ruleset = unsafe { OwnedFd::from_raw_fd(ruleset as c_int) };
    // SAFETY: the call accesses no memory.
    checked(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0) })
        .map(drop)
}

/// Handles the filter's trap for `kill` by writing the arguments to `socket`.
fn relay_kill(socket: OwnedFd) -> Result<()> {
    static SOCKET: OnceLock<OwnedFd> = OnceLock::new();
    extern "C" fn on_trap(_: c_int, _: *mut libc::siginfo_t, context: *mut c_void) {
        // SAFETY: the kernel passes this thread's context to an `SA_SIGINFO` handler.
        let registers = unsafe { &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs };
        let arguments = [
            registers[libc::REG_RDI as usize] as i32,
            registers[libc::REG_RSI as usize] as i32,
        ];
        let is_sent = SOCKET
            .get()
            .is_some_and(|socket| rustix::io::write(socket, arguments.as_bytes()).is_ok());
        registers[libc::REG_RAX as usize] = if is_sent { 0 } else { (-libc::EPERM).into() };
    }
    SOCKET.get_or_init(|| socket);
    // SAFETY: all zeros is a valid value of this C structure.
    let mut action: libc::sigaction = unsafe { mem::zeroed() };
    (action.sa_sigaction, action.sa_flags) = (on_trap as *const () as usize, libc::SA_SIGINFO);
    // SAFETY: the handler is async-signal-safe.
    checked(unsafe { libc::sigaction(libc::SIGSYS, &raw const action, ptr::null_mut()) }).map(drop)
}
