//! The attributes that a process inherits from its parent, carried into a guest.

use std::fmt::Write;
use std::{fs, io};

use rustix::process::{Resource, Signal, getegid, getgroups, getpriority_process, getrlimit};

/// Each limit with its option and unit in busybox's `ulimit`.
const LIMITS: [(Resource, char, u64); 15] = [
    (Resource::Core, 'c', 512),
    (Resource::Data, 'd', 1024),
    (Resource::Nice, 'e', 1),
    (Resource::Fsize, 'f', 512),
    (Resource::Sigpending, 'i', 1),
    (Resource::Memlock, 'l', 1024),
    (Resource::Rss, 'm', 1024),
    (Resource::Nofile, 'n', 1),
    (Resource::Msgqueue, 'q', 1),
    (Resource::Rtprio, 'r', 1),
    (Resource::Stack, 's', 1024),
    (Resource::Cpu, 't', 1),
    (Resource::Nproc, 'u', 1),
    (Resource::As, 'v', 1024),
    (Resource::Locks, 'x', 1),
];
/// Linux's default for `fs.nr_open`, which caps the limit on open files.
const NR_OPEN: u64 = 1 << 20;

/// Resource limits, umask, nice value, ignored signals and supplementary groups of a process.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Shell commands that set everything but the groups.
    pub(super) script: String,
    pub(super) groups: Vec<u32>,
}

impl Caller {
    /// Reads the attributes of this process. Call it before sharing a directory, which raises the
    /// limit on open files.
    ///
    /// # Errors
    ///
    /// If `/proc/self/status` cannot be read.
    pub fn current() -> io::Result<Self> {
        let status = fs::read("/proc/self/status")?;
        let status = String::from_utf8_lossy(&status);
        let field = |name, radix| {
            let value = status.lines().find_map(|line| line.strip_prefix(name))?;
            u64::from_str_radix(value.trim(), radix).ok()
        };
        let mut script = limits();
        if let Some(umask) = field("Umask:", 8) {
            let _ = writeln!(script, "umask {umask:03o}");
        }
        let nice = getpriority_process(None)?;
        if nice != 0 {
            let _ = writeln!(script, "renice -n {nice} -p $$");
        }
        let ignored = field("SigIgn:", 16).unwrap_or(0);
        // Rust's runtime ignores SIGPIPE in every program, and libc reserves 32 and 33.
        let signals = (1..=64).filter(|signal| ![Signal::PIPE.as_raw(), 32, 33].contains(signal));
        for signal in signals.filter(|signal| ignored >> (signal - 1) & 1 == 1) {
            let _ = writeln!(script, "trap '' {signal}");
        }
        let groups = getgroups()?.into_iter().filter(|&group| group != getegid());
        let groups = groups.map(rustix::process::Gid::as_raw).collect();
        Ok(Self { script, groups })
    }

    /// Drops the supplementary groups, for commands that run as another user.
    #[must_use]
    pub fn without_groups(mut self) -> Self {
        self.groups.clear();
        self
    }
}

fn limits() -> String {
    let mut script = "{\n".to_owned();
    if let Some(files) = getrlimit(Resource::Nofile)
        .maximum
        .filter(|&files| files > NR_OPEN)
    {
        let _ = writeln!(script, "echo {files} > /proc/sys/fs/nr_open");
    }
    for (resource, option, unit) in LIMITS {
        let limit = getrlimit(resource);
        let [soft, hard] = [limit.current, limit.maximum].map(|value| {
            value.map_or_else(
                || "unlimited".to_owned(),
                |value| (value / unit).to_string(),
            )
        });
        let _ = writeln!(script, "ulimit -{option} {hard}");
        if soft != hard {
            let _ = writeln!(script, "ulimit -S -{option} {soft}");
        }
    }
    // Old versions of busybox lack some of the options.
    script + "} 2> /dev/null\n"
}
