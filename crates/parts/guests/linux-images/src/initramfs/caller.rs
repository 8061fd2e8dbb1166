//! The attributes that a process inherits from its parent, carried into a guest.

use std::fmt::Write;
use std::{fs, io};

use rustix::process::{
    Resource, Rlimit, Signal, getegid, getgroups, getpriority_process, getrlimit,
};

use super::plan::Field::{Bytes, Number};
use super::plan::{Call, Plan};

/// The resource limits, each with the option letter and the unit that busybox's `ulimit` uses for
/// it.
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
    /// The resource limits, in the order of [`LIMITS`].
    limits: [Rlimit; LIMITS.len()],
    /// The value that `fs.nr_open` needs, if more than its default.
    nr_open: Option<u64>,
    umask: Option<u64>,
    nice: i32,
    ignored_signals: Vec<i32>,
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
        let ignored = field("SigIgn:", 16).unwrap_or(0);
        // Rust's runtime ignores SIGPIPE in every program, and libc reserves 32 and 33.
        let signals = (1..=64).filter(|signal| ![Signal::PIPE.as_raw(), 32, 33].contains(signal));
        let signals = signals.filter(|signal| ignored >> (signal - 1) & 1 == 1);
        let groups = getgroups()?.into_iter().filter(|&group| group != getegid());
        let groups = groups.map(rustix::process::Gid::as_raw).collect();
        let files_max = getrlimit(Resource::Nofile).maximum;
        Ok(Self {
            limits: LIMITS.map(|(resource, ..)| getrlimit(resource)),
            nr_open: files_max.filter(|&files| files > NR_OPEN),
            umask: field("Umask:", 8),
            nice: getpriority_process(None)?,
            ignored_signals: signals.collect(),
            groups,
        })
    }

    /// Drops the supplementary groups, for commands that run as another user.
    #[must_use]
    pub fn without_groups(mut self) -> Self {
        self.groups.clear();
        self
    }

    /// Adds plan steps that apply all attributes except the supplementary groups.
    pub(super) fn plan_attributes(&self, plan: &mut Plan) {
        if let Some(files) = self.nr_open {
            plan.append("/proc/sys/fs/nr_open", 0, &files.to_string());
        }
        for ((resource, ..), limit) in LIMITS.into_iter().zip(self.limits) {
            let limit = [limit.current, limit.maximum].map(|value| value.unwrap_or(u64::MAX));
            let limit = limit.map(u64::to_le_bytes).concat();
            plan.call(Call::Setrlimit, &[Number(resource as i64), Bytes(&limit)]);
        }
        if let Some(umask) = self.umask {
            plan.call(Call::Umask, &[Number(umask.cast_signed())]);
        }
        plan.call(Call::Setpriority, &[0, 0, self.nice.into()].map(Number));
        // `struct sigaction` with `SIG_IGN`.
        let ignore = [1, 0, 0, 0].map(u64::to_le_bytes).concat();
        for &signal in &self.ignored_signals {
            let arguments = [Number(signal.into()), Bytes(&ignore), Number(0), Number(8)];
            plan.call(Call::Sigaction, &arguments);
        }
    }

    pub(super) fn plan_groups(&self, plan: &mut Plan) {
        let groups: Vec<_> = self.groups.iter().flat_map(|id| id.to_le_bytes()).collect();
        let count = i64::try_from(self.groups.len()).unwrap_or(0);
        plan.call(Call::Setgroups, &[Number(count), Bytes(&groups)]);
    }

    /// Returns shell commands that do the same as [`plan_attributes`](Self::plan_attributes), for a
    /// guest without a supervisor.
    pub(super) fn attributes_script(&self) -> String {
        let mut script = "{\n".to_owned();
        if let Some(files) = self.nr_open {
            let _ = writeln!(script, "echo {files} > /proc/sys/fs/nr_open");
        }
        for ((_, option, unit), limit) in LIMITS.into_iter().zip(self.limits) {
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
        // Discard error messages, because old versions of busybox lack some `ulimit` options.
        script += "} 2> /dev/null\n";
        if let Some(umask) = self.umask {
            let _ = writeln!(script, "umask {umask:03o}");
        }
        if self.nice != 0 {
            let _ = writeln!(script, "renice -n {} -p $$", self.nice);
        }
        for signal in &self.ignored_signals {
            let _ = writeln!(script, "trap '' {signal}");
        }
        script
    }
}
