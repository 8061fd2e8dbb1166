//! Drops the privileges of a VM's process, while it has only one thread.

use std::os::fd::OwnedFd;

use crate::native;
use rustix::process::{self, DumpableBehavior, Gid, Resource, Rlimit, Signal, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use vmm_sandbox::{Calls, Landlock, Sandbox};

use crate::server::error::Result;

/// Switches to the VMM's user and group, and drops all capabilities.
pub(super) fn drop_privileges(uid: u32, gid: u32) -> Result<()> {
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    // Ignore errors: an unprivileged process cannot drop its supplementary groups, and neither can
    // its VMM.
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
    // Become non-dumpable, so that other processes of the same user, such as a jailed VMM, cannot
    // ptrace this one.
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

/// Enters a sandbox without file system access. If `landlock` is too old to confine signals, this
/// process cannot signal its stubs directly, and asks the broker to do so through the `signals`
/// socket.
pub(super) fn enter_sandbox(landlock: Landlock, signals: OwnedFd) -> Result<()> {
    native::probe_host();
    let mut sandbox = Sandbox::with_landlock(landlock);
    if landlock == Landlock::NONE {
        native::disable("its sandbox needs Landlock; enable that, in Linux 5.13 or later");
    } else {
        sandbox.allow(Calls::NativeExecution).relay_signals(signals);
    }
    Ok(sandbox.enter_thread()?)
}
