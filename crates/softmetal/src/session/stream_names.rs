//! Detects writes to `/dev/stdout` and `/dev/stderr` in a deterministic guest. That guest lacks
//! these links, so the output would go to a new regular file. Adding the links would change all
//! digests and counts, so the emulator watches system calls instead.
//!
//! A counted program's streams are regular files. Opening one again by name gives it a second file
//! offset, and may truncate it, so that two writers overwrite each other's output.

use machine::engines::DbtEngine;
use machine::x86_dbt::Cpu;
use machine::x86_dbt::debug::StopReason;
use syscalls::Sysno;

use crate::description::StreamSetup;
use crate::guest_calls::{RAX, RDI, RDX, RSI, read_path, vcpu};

#[derive(Debug, Default)]
pub(crate) struct StreamNames {
    created: Option<&'static str>,
    /// For each of [`NAMES`], whether the setup or the command has created it as a symbolic link.
    is_linked: [bool; 2],
    /// Whether stdout and stderr are regular files, as they are with `count`.
    are_files: bool,
    /// How often each stream has been opened for writing by name.
    reopened: [u64; 2],
    /// For descriptors 1 and 2, whether any process has written to or duplicated it. Redirections
    /// are not tracked, so this may report a loss that did not happen.
    is_used: [bool; 2],
    /// The page table, path address and flags of an `open` call whose path could not be read yet,
    /// because its page was not mapped.
    unread: Option<(u64, u64, u64)>,
    /// Whether a guest process has called `flock`. This is used to warn that 9p does not forward
    /// locks on directories to the host.
    pub(super) has_seen_flock: bool,
}

impl StreamNames {
    /// Creates the detector, or returns `None` if this run cannot lose output through `/dev/stdout`
    /// or `/dev/stderr`.
    pub(crate) fn new(streams: &StreamSetup) -> Option<Self> {
        streams.watched_names.map(|names| Self {
            is_linked: [names.are_linked; 2],
            are_files: names.are_files,
            ..Self::default()
        })
    }

    /// Handles a stop of the vCPU `number`.
    pub(super) fn handle_stop(
        &mut self,
        engine: &mut DbtEngine,
        number: usize,
        reason: StopReason,
    ) {
        if matches!(reason, StopReason::SystemCall { vector: None }) {
            self.on_system_call(vcpu(engine, number));
        }
    }

    fn on_system_call(&mut self, cpu: &Cpu) {
        let table = || cpu.state().cr3;
        if let Some((_, address, flags)) = self.unread.take_if(|unread| unread.0 == table()) {
            self.on_open(&read_path(cpu, address), flags);
        }
        let gpr = cpu.registers().gpr;
        let (address, flags) = match usize::try_from(gpr[RAX]).ok().and_then(Sysno::new) {
            Some(Sysno::creat) => (gpr[RDI], O_CREAT),
            Some(Sysno::open) => (gpr[RDI], gpr[RSI]),
            Some(Sysno::openat) => (gpr[RSI], gpr[RDX]),
            Some(Sysno::flock) => {
                self.has_seen_flock = true;
                return;
            }
            Some(Sysno::symlink) => return self.on_link(&read_path(cpu, gpr[RSI])),
            Some(Sysno::symlinkat) => return self.on_link(&read_path(cpu, gpr[RDX])),
            Some(
                Sysno::write
                | Sysno::writev
                | Sysno::pwritev2
                | Sysno::sendfile
                | Sysno::dup
                | Sysno::dup2
                | Sysno::dup3,
            ) => return self.mark_descriptor_used(gpr[RDI]),
            Some(Sysno::fcntl) if matches!(gpr[RSI], F_DUPFD | F_DUPFD_CLOEXEC) => {
                return self.mark_descriptor_used(gpr[RDI]);
            }
            Some(Sysno::splice | Sysno::copy_file_range) => {
                return self.mark_descriptor_used(gpr[RDX]);
            }
            _ => return,
        };
        if flags & (O_CREAT | O_ACCMODE) == 0 {
            return;
        }
        let path = read_path(cpu, address);
        let terminator = address.wrapping_add(path.len() as u64);
        match cpu.read_linear(terminator, &mut [0]) {
            0 => self.unread = Some((table(), address, flags)),
            _ => self.on_open(&path, flags),
        }
    }

    fn mark_descriptor_used(&mut self, descriptor: u64) {
        self.is_used[0] |= descriptor == 1;
        self.is_used[1] |= descriptor == 2;
    }

    fn on_link(&mut self, path: &str) {
        for (name, is_linked) in NAMES.into_iter().zip(&mut self.is_linked) {
            *is_linked |= name == path;
        }
    }

    fn on_open(&mut self, path: &str, flags: u64) {
        let is_special = path.starts_with("/dev/") || path.starts_with("/proc/");
        for (stream, suffix) in ["/fd/1", "/fd/2"].into_iter().enumerate() {
            let is_name = path == NAMES[stream];
            if is_name && self.is_linked[stream] || is_special && path.ends_with(suffix) {
                self.reopened[stream] += 1;
            } else if is_name && flags & O_CREAT != 0 {
                self.created.get_or_insert(NAMES[stream]);
            }
        }
    }

    /// Describes the output that does not reach the host, if any.
    pub(crate) fn lost_output_message(&self) -> Option<String> {
        if let Some(name) = self.created {
            return Some(format!(
                "its output to {name} is lost, because the minimal setup lacks that name: add --setup full, or {ADVICE}"
            ));
        }
        let writers = |stream: usize| self.reopened[stream] + u64::from(self.is_used[stream]);
        let stream = (0..NAMES.len()).find(|&stream| self.are_files && writers(stream) > 1)?;
        Some(format!(
            "opening {} or /dev/fd/{} may have overwritten part of its output: {ADVICE}",
            NAMES[stream],
            stream + 1
        ))
    }
}

const NAMES: [&str; 2] = ["/dev/stdout", "/dev/stderr"];
const ADVICE: &str = "write to the inherited descriptor, as in >&2";
const O_ACCMODE: u64 = 0o3;
const O_CREAT: u64 = 0o100;
const F_DUPFD: u64 = 0;
const F_DUPFD_CLOEXEC: u64 = 1030;
