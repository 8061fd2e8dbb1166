//! Keeps decoded code coherent when a guest's vCPUs run in several processes that share its memory.
//!
//! A vCPU does not reread code once it has decoded or translated it, so it must be notified when
//! that code is overwritten. Within a process, [`Ram`] does this. Between processes, the VMM must
//! carry the messages that this module produces and consumes:
//!
//! 1. When a vCPU decodes code from a new page, the page is reported as
//!    [found](CodeChanges::found). The other processes [track](RemoteCode::hold) writes to it from
//!    then on, and send a confirmation. Code that was decoded before the confirmations arrived is
//!    [dropped](RemoteCode::confirm), because another process may have overwritten it.
//! 2. When a vCPU writes to a tracked page, the page is reported as
//!    [written](CodeChanges::written). The other processes [drop](RemoteCode::drop_page) all code
//!    from it, and send a confirmation. The page is then no longer tracked.
//!
//! A run ends right after the instruction that causes a notification. The vCPU must then wait for
//! the confirmations before it runs again. This ensures that no other vCPU sees its later actions
//! while still running the old code.

use std::fmt;

use super::code_pages::{CodeHolder, Invalidations};
use super::pages::PAGE;
use super::ram::Ram;

/// Keeps decoded code coherent with the vCPUs of other processes that share the guest's memory.
/// Create one for each [`Ram`] with [`Ram::remote_code`].
pub struct RemoteCode {
    holder: CodeHolder,
}

/// Notifications that other processes must receive before any local vCPU runs again. Each page is
/// listed once, by the guest-physical address of its first byte.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CodeChanges {
    /// Pages from which a local vCPU has decoded code.
    pub found: Vec<u64>,
    /// Code pages that this process has written to.
    pub written: Vec<u64>,
    /// Set if the notification queue overflowed. Any page may then have been written.
    pub everything: bool,
}

#[cfg(test)]
impl CodeChanges {
    /// Returns whether there is nothing to send.
    fn is_empty(&self) -> bool {
        self.found.is_empty() && self.written.is_empty() && !self.everything
    }
}

impl Ram {
    /// Enables code coherence with vCPUs in other processes that share this memory. From now on,
    /// [`Cpu::resume`](crate::Cpu::resume) returns early when there are
    /// [notifications](RemoteCode::take_changes) to send to those processes.
    ///
    /// # Panics
    ///
    /// If 64 vCPUs already use this RAM.
    #[must_use]
    pub fn remote_code(&self) -> RemoteCode {
        let holder = self.remote_holder();
        holder.mark_remote();
        RemoteCode { holder }
    }
}

impl RemoteCode {
    /// Takes the notifications for the other processes. No vCPU may be running during this call.
    pub fn take_changes(&mut self) -> CodeChanges {
        self.holder.clear_sync_request();
        let Some(invalidations) = self.holder.take_invalidations() else {
            return CodeChanges::default();
        };
        let Invalidations {
            written,
            protected,
            everything,
            ..
        } = invalidations;
        if everything {
            self.drop_all();
            return CodeChanges {
                everything,
                ..CodeChanges::default()
            };
        }
        let pages = |addresses: Vec<u64>| {
            let mut pages: Vec<_> = addresses.iter().map(|gpa| gpa & !(PAGE - 1)).collect();
            pages.sort_unstable();
            pages.dedup();
            pages
        };
        // A range can span several pages, because adjacent writes are merged.
        let written = written.iter().flat_map(|&(gpa, len)| {
            let first = gpa & !(PAGE - 1);
            (first..gpa + len).step_by(PAGE as usize)
        });
        let written = pages(written.collect());
        let mut found = pages(protected);
        // A written page loses all its code, so it need not be announced as a code page.
        found.retain(|gpa| written.binary_search(gpa).is_err());
        for &gpa in &written {
            self.drop_page(gpa);
        }
        for &gpa in &found {
            self.hold(gpa);
        }
        CodeChanges {
            found,
            written,
            everything,
        }
    }

    /// Records that another process has decoded code from the page at `gpa`. From the next run on,
    /// writes to it are reported.
    pub fn hold(&mut self, gpa: u64) {
        self.holder.add_code_page(gpa / PAGE);
    }

    /// Call when all other processes have acknowledged a newly [found](CodeChanges::found) code
    /// page. Drops the code decoded before that, which may be stale.
    pub fn confirm(&mut self, gpa: u64) {
        self.hold(gpa);
        self.holder.notify_written(gpa & !(PAGE - 1), PAGE);
    }

    /// Drops all code decoded from the page at `gpa` before the next run. Call this when another
    /// process has written to the page.
    pub fn drop_page(&mut self, gpa: u64) {
        self.holder.notify_written(gpa & !(PAGE - 1), PAGE);
        self.holder.release(gpa / PAGE);
    }

    /// Drops all decoded code. Call when another process reports [`CodeChanges::everything`].
    pub fn drop_all(&mut self) {
        self.holder.notify_flush_all();
        self.holder.release_all();
    }
}

impl fmt::Debug for RemoteCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteCode").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

    use super::*;
    use crate::{Cpu, Cpuid, ExitReason, Features, Isolated, Segment, Vendor};

    const CODE: u64 = 0x7000;

    /// Creates a real-mode vCPU that starts at [`CODE`].
    fn processor(memory: &GuestMemoryMmap<()>, code: &[u8]) -> Cpu {
        memory.write_slice(code, GuestAddress(CODE)).unwrap();
        let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0);
        let mut cpu = Cpu::new(
            cpuid,
            Ram::new(memory.clone()).unwrap().with_reported_writes(),
        )
        .unwrap();
        let mut state = cpu.state();
        state.segments = [Segment::real(0); 6];
        state.registers.rip = CODE;
        cpu.set_state(&state);
        cpu
    }

    fn memory() -> GuestMemoryMmap<()> {
        GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 1 << 20)]).unwrap()
    }

    #[test]
    fn new_code_page_is_reported_once() {
        // inc ax; jmp $ - 1
        let mut cpu = processor(&memory(), b"\x40\xeb\xfd");
        let mut remote = cpu.ram().remote_code();
        assert_eq!(cpu.resume(&mut Isolated, 100), ExitReason::Deadline);
        assert_eq!(cpu.ticks(), 1, "the run ends after the first instruction");
        assert_eq!(remote.take_changes().found, [CODE]);
        remote.confirm(CODE);
        assert_eq!(cpu.resume(&mut Isolated, 100), ExitReason::Deadline);
        assert_eq!((cpu.ticks(), remote.take_changes().is_empty()), (101, true));
    }

    #[test]
    fn write_to_remote_code_page_ends_run() {
        // mov byte [0x9123], 7; inc ax; hlt
        let mut cpu = processor(&memory(), b"\xc6\x06\x23\x91\x07\x40\xf4");
        let mut remote = cpu.ram().remote_code();
        remote.hold(CODE);
        remote.hold(0x9fff);
        assert_eq!(cpu.resume(&mut Isolated, 100), ExitReason::Deadline);
        assert_eq!(cpu.ticks(), 1);
        let changes = remote.take_changes();
        assert_eq!((changes.written, changes.found), (vec![0x9000], vec![]));
        assert_eq!(cpu.resume(&mut Isolated, 100), ExitReason::Halt);
        assert!(remote.take_changes().is_empty());
    }

    #[test]
    fn remote_write_takes_effect_after_notice() {
        let memory = memory();
        // inc ax; jmp $ - 1
        let mut cpu = processor(&memory, b"\x40\xeb\xfd");
        let mut remote = cpu.ram().remote_code();
        remote.hold(CODE);
        cpu.resume(&mut Isolated, 1_000);
        assert_eq!(cpu.registers().gpr[0], 500);
        // Patch the code to `dec ax` as another process would, without notifying the vCPU.
        memory.write_obj(0x48_u8, GuestAddress(CODE)).unwrap();
        cpu.resume(&mut Isolated, 200);
        assert_eq!(cpu.registers().gpr[0], 600);
        remote.drop_page(CODE + 1);
        cpu.resume(&mut Isolated, 1);
        assert_eq!(
            remote.take_changes().found,
            [CODE],
            "nobody held it any more"
        );
        cpu.resume(&mut Isolated, 199);
        assert_eq!(cpu.registers().gpr[0], 500);
    }

    #[test]
    fn run_is_not_interrupted_without_peers() {
        let mut cpu = processor(&memory(), b"\x40\xeb\xfd");
        drop(cpu.ram().remote_code());
        cpu.resume(&mut Isolated, 100);
        assert_eq!(cpu.ticks(), 100);
    }
}
