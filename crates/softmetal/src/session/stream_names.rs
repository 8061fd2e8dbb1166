//! Detects output to `/dev/stdout` and `/dev/stderr` in a deterministic guest that lacks them,
//! where it would go to a new file. Adding the names would change all digests and counts, so the
//! emulator watches the system calls instead.

use machine::DbtEngine;
use machine::x86_dbt::{Cpu, StopReason};
use syscalls::Sysno;

use crate::config::Config;
use crate::guest_calls::{RAX, RDI, RDX, RSI, path, vcpu};
use crate::invocation::warn;

#[derive(Debug, Default)]
pub(crate) struct StreamNames {
    created: Option<&'static str>,
    /// Which of [`NAMES`] the setup or the command has made a symbolic link.
    is_linked: [bool; 2],
    /// The streams are regular files, as in a count, and no truncation has been reported yet.
    warns_of_truncation: bool,
    /// The page table and address of a path whose page the kernel had yet to map.
    unread: Option<(u64, u64)>,
}

impl StreamNames {
    /// Returns `None` if no output can be lost through these names.
    pub(crate) fn new(config: &Config) -> Option<Self> {
        // Only the full setup maps owners; a snapshot stores that, and not the setup.
        let is_minimal = config.storage.shown_owner.is_none();
        let has_command = config.program.streams.is_some() && config.state.gdb.is_none();
        let is_counted = config.count.count;
        (config.processor.icount && (is_minimal || is_counted) && has_command).then(|| Self {
            is_linked: [!is_minimal; 2],
            warns_of_truncation: is_counted,
            ..Self::default()
        })
    }

    /// Handles a stop of the vCPU `number`.
    pub(super) fn handle(&mut self, engine: &mut DbtEngine, number: usize, reason: StopReason) {
        if matches!(reason, StopReason::SystemCall { vector: None }) {
            self.on_system_call(vcpu(engine, number));
        }
    }

    fn on_system_call(&mut self, cpu: &Cpu) {
        let table = || cpu.state().cr3;
        if let Some((_, address)) = self.unread.take_if(|unread| unread.0 == table()) {
            self.check(&path(cpu, address));
        }
        let gpr = cpu.registers().gpr;
        let creates = |flags: u64| flags & u64::from(libc::O_CREAT.cast_unsigned()) != 0;
        let truncate = u64::from(libc::O_TRUNC.cast_unsigned());
        let (address, flags) = match usize::try_from(gpr[RAX]).ok().and_then(Sysno::new) {
            Some(Sysno::creat) => (gpr[RDI], truncate),
            Some(Sysno::open) if creates(gpr[RSI]) => (gpr[RDI], gpr[RSI]),
            Some(Sysno::openat) if creates(gpr[RDX]) => (gpr[RSI], gpr[RDX]),
            Some(Sysno::symlink) => return self.on_link(&path(cpu, gpr[RSI])),
            Some(Sysno::symlinkat) => return self.on_link(&path(cpu, gpr[RDX])),
            _ => return,
        };
        let path = path(cpu, address);
        let is_stream =
            NAMES.contains(&&*path) || path.ends_with("/fd/1") || path.ends_with("/fd/2");
        if is_stream && flags & truncate != 0 && std::mem::take(&mut self.warns_of_truncation) {
            warn(format_args!(
                "warning: truncating {path} erases a counted program's earlier output: write to the descriptor, as in >&2"
            ));
        }
        if NAMES.iter().any(|name| name.starts_with(&path)) {
            self.unread = Some((table(), address));
            self.check(&path);
        }
    }

    fn on_link(&mut self, path: &str) {
        for (name, is_linked) in NAMES.into_iter().zip(&mut self.is_linked) {
            *is_linked |= name == path;
        }
    }

    fn check(&mut self, path: &str) {
        for (name, is_linked) in NAMES.into_iter().zip(self.is_linked) {
            if name == path && !is_linked {
                self.created.get_or_insert(name);
            }
        }
    }

    /// Describes the output that has gone to a file in the guest, if any.
    pub(super) fn lost(&self) -> Option<String> {
        Some(format!(
            "its output to {} is lost, because the minimal setup lacks that name: add --setup full, or write to /dev/fd/1 and /dev/fd/2",
            self.created?
        ))
    }
}

const NAMES: [&str; 2] = ["/dev/stdout", "/dev/stderr"];
