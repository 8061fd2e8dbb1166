//! `-sandbox`: a seccomp filter that denies groups of system calls to this process, as QEMU's does.
//! It is a list of denied calls, so files and the network stay reachable.

use anyhow::{Context, Result, bail};
use libc::c_long;
use vmm_sandbox::bpf::{Condition, Filter, masked};

use super::properties::Properties;

/// The optional groups of system calls that `-sandbox` denies. Calls such as `mount` and `ptrace`
/// are always denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sandbox {
    obsolete: bool,
    privileges: bool,
    spawn: bool,
    resources: bool,
}

impl Sandbox {
    /// Parses the properties of `-sandbox`. Returns `None` for `-sandbox off`.
    pub(crate) fn from_properties(properties: &Properties) -> Result<Option<Self>> {
        if let Some(name) = properties.names().find(|name| !NAMES.contains(name)) {
            bail!("there is no {name}; there are {}", NAMES.join(", "));
        }
        let denies = |name, default| match properties.get(name) {
            None => Ok(default),
            Some("deny") => Ok(true),
            Some("allow") => Ok(false),
            // Accept this value without further action, because every filter already keeps children
            // from gaining privileges.
            Some("children") if name == "elevateprivileges" => Ok(false),
            Some(other) => bail!("{name}={other}: it must be allow or deny"),
        };
        let sandbox = Self {
            obsolete: denies("obsolete", true)?,
            privileges: denies("elevateprivileges", false)?,
            spawn: denies("spawn", false)?,
            resources: denies("resourcecontrol", false)?,
        };
        match properties.get("enable").unwrap_or(&properties.first) {
            "on" | "yes" | "true" => Ok(Some(sandbox)),
            "off" | "no" | "false" => Ok(None),
            _ => bail!("it must begin with on or off"),
        }
    }

    /// Whether `execve` is denied, which also prevents a reboot.
    pub(crate) fn denies_programs(self) -> bool {
        self.spawn
    }

    /// Installs the seccomp filter on the calling thread and on the threads that it starts later.
    /// Denied system calls fail with `EPERM`.
    pub fn enter(self) -> Result<(), crate::Error> {
        Ok(self.install_filters()?)
    }

    fn install_filters(self) -> Result<()> {
        let groups = [
            (true, ALWAYS),
            (self.obsolete, OBSOLETE),
            (self.privileges, PRIVILEGES),
            (self.spawn, SPAWN),
            (self.resources, RESOURCES),
        ];
        let denied = groups.into_iter().filter(|(is_denied, _)| *is_denied);
        let calls = denied.flat_map(|(_, calls)| calls);
        let mut rules: Vec<_> = calls.map(|call| (*call, Vec::new())).collect();
        if self.spawn {
            let is_process = masked(0, libc::CLONE_THREAD, 0);
            rules.push((libc::SYS_clone, vec![is_process]));
            // seccomp cannot inspect `clone3`'s flags. Denying it makes the C library fall back to
            // `clone`.
            deny(vec![(libc::SYS_clone3, Vec::new())], libc::ENOSYS)?;
        }
        deny(rules, libc::EPERM)
    }
}

fn deny(rules: Vec<(c_long, Vec<Condition>)>, error: i32) -> Result<()> {
    // Kill the process on any 32-bit system call, since those have other numbers and would bypass
    // the filter.
    let mut filter =
        Filter::with_other_architectures(libc::SECCOMP_RET_ALLOW, libc::SECCOMP_RET_KILL_PROCESS);
    let denied = libc::SECCOMP_RET_ERRNO | error.unsigned_abs();
    for (call, conditions) in rules {
        filter.add(call, &conditions, denied);
        filter.add(call | X32, &conditions, denied);
    }
    // Set `no_new_privs` explicitly, because `install` does not set it for root.
    let confined = rustix::thread::set_no_new_privs(true).map_err(Into::into);
    let installed = confined.and_then(|()| filter.install(0)).map(drop);
    installed.context("-sandbox: the host refuses the filter (system call seccomp)")
}

const NAMES: [&str; 5] = [
    "enable",
    "obsolete",
    "elevateprivileges",
    "spawn",
    "resourcecontrol",
];
/// On kernels with the x32 ABI, each system call has a second number with this bit set.
const X32: c_long = 0x4000_0000;
const X32_EXECVE: c_long = X32 | 520;
const X32_EXECVEAT: c_long = X32 | 545;
/// The system calls that are always denied, because they modify the host or other processes.
const ALWAYS: &[c_long] = &[
    libc::SYS_reboot,
    libc::SYS_swapon,
    libc::SYS_swapoff,
    libc::SYS_syslog,
    libc::SYS_mount,
    libc::SYS_umount2,
    libc::SYS_kexec_load,
    libc::SYS_kexec_file_load,
    libc::SYS_init_module,
    libc::SYS_finit_module,
    libc::SYS_delete_module,
    libc::SYS_ptrace,
    libc::SYS_process_vm_writev,
];
const OBSOLETE: &[c_long] = &[
    libc::SYS_uselib,
    libc::SYS_ustat,
    libc::SYS_sysfs,
    libc::SYS__sysctl,
];
const PRIVILEGES: &[c_long] = &[
    libc::SYS_setuid,
    libc::SYS_setgid,
    libc::SYS_setpgid,
    libc::SYS_setsid,
    libc::SYS_setreuid,
    libc::SYS_setregid,
    libc::SYS_setresuid,
    libc::SYS_setresgid,
    libc::SYS_setfsuid,
    libc::SYS_setfsgid,
];
const SPAWN: &[c_long] = &[
    libc::SYS_fork,
    libc::SYS_vfork,
    libc::SYS_execve,
    libc::SYS_execveat,
    X32_EXECVE,
    X32_EXECVEAT,
    libc::SYS_setns,
    libc::SYS_unshare,
];
const RESOURCES: &[c_long] = &[
    libc::SYS_setpriority,
    libc::SYS_sched_setparam,
    libc::SYS_sched_setscheduler,
    libc::SYS_sched_setattr,
    libc::SYS_sched_setaffinity,
];

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::process::Command;
    use std::thread;

    use machine::engines::stubs::Stub;
    use rustix::thread::{sched_getaffinity, sched_setaffinity};
    use test_support::require;

    use super::*;

    /// Whether a filtered thread can spawn programs, and set its affinity.
    fn can_spawn_and_set_affinity(line: &'static str) -> (bool, bool) {
        let filtered = thread::spawn(move || {
            Sandbox::from_properties(&Properties::new(line))
                .unwrap()
                .unwrap()
                .enter()
                .unwrap();
            assert_eq!(thread::spawn(|| 7).join().unwrap(), 7);
            let started = Command::new("true").status().map_err(|error| error.kind());
            assert!(matches!(started, Ok(_) | Err(ErrorKind::PermissionDenied)));
            let moved = sched_setaffinity(None, &sched_getaffinity(None).unwrap());
            (started.is_ok(), moved.is_ok())
        });
        filtered.join().unwrap()
    }

    #[test]
    fn sandbox_denies_each_requested_syscall_group() {
        assert_eq!(can_spawn_and_set_affinity("on"), (true, true));
        assert_eq!(can_spawn_and_set_affinity("on,spawn=deny"), (false, true));
        assert_eq!(
            can_spawn_and_set_affinity("on,resourcecontrol=deny"),
            (true, false)
        );
        assert_eq!(
            Sandbox::from_properties(&Properties::new("off")).unwrap(),
            None
        );
    }

    /// Denies one system call at a time, as a container's seccomp profile might, and checks that
    /// the stub's error names the call.
    #[test]
    fn stub_error_names_blocked_syscall() {
        require!("native-execution", Stub::new(&[]));
        for (call, name) in [
            (libc::SYS_memfd_create, "memfd_create"),
            (libc::SYS_socketpair, "socketpair"),
            (libc::SYS_execve, "execve"),
            (libc::SYS_prctl, "prctl"),
            (libc::SYS_close_range, "close_range"),
            (libc::SYS_seccomp, "call seccomp"),
            (libc::SYS_sendmsg, "sendmsg"),
        ] {
            let filtered = thread::spawn(move || {
                deny(vec![(call, Vec::new())], libc::EPERM).unwrap();
                Stub::new(&[]).unwrap_err().to_string()
            });
            let error = filtered.join().unwrap();
            assert!(error.contains(name), "{name}: {error}");
        }
    }
}
