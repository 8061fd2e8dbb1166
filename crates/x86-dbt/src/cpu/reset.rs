//! INIT and start-up IPIs: how a machine starts and stops its APs.

use super::control::{CR0_CD, CR0_ET, CR0_NW, DR6_FIXED, DR7_FIXED};
use super::events::EVENT_POLL;
use super::segment::{CS, Segment};
use super::{Cpu, TableRegister};
use crate::flags;

impl Cpu {
    /// INIT: the state after reset, except that CR0.CD and CR0.NW, the x87 and SSE registers, the
    /// time-stamp counter and most MSRs are unchanged. Intel SDM volume 3, table 10-1; AMD APM
    /// volume 2, table 14-1 for EFER.
    ///
    /// The bootstrap processor continues at the reset vector. Any other waits for a start-up IPI,
    /// which the caller must track: it must not [run](Self::run) the processor before it has
    /// [started](Self::start_up) it.
    pub fn init(&mut self) {
        self.regs = [0; 32];
        self.regs[2] = u64::from(self.cpuid.signature());
        (self.rip, self.flags) = (0xfff0, flags::FIXED);
        self.system.cr0 = self.system.cr0 & (CR0_CD | CR0_NW) | CR0_ET;
        (
            self.system.cr2,
            self.system.cr3,
            self.system.cr4,
            self.system.efer,
        ) = (0, 0, 0, 0);
        self.cpl = 0;
        self.system.seg = [Segment::real(0); 6];
        self.system.seg[usize::from(CS)] = Segment {
            base: 0xffff_0000,
            ..Segment::real(0xf000)
        };
        let system = |attributes| Segment {
            attributes,
            limit: 0xffff,
            ..Segment::default()
        };
        (self.system.ldtr, self.system.tr) = (system(0x82), system(0x8b));
        let table = TableRegister {
            base: 0,
            limit: 0xffff,
        };
        (self.system.gdtr, self.system.idtr) = (table, table);
        self.system.dr = [0, 0, 0, 0, 0, 0, DR6_FIXED, DR7_FIXED];
        self.system.pdptes = None;
        self.reset_svm();
        self.events = EVENT_POLL;
        (self.halted, self.nmi_blocked) = (false, false);
        (self.instruction.task_entered, self.instruction.stepping) = (false, false);
        self.paging_changed();
        self.mode_changed();
    }

    /// Delivers a start-up IPI with `vector`, for a processor that waits after INIT: it starts in
    /// real mode at the beginning of page `vector`. Intel SDM volume 3, 9.4.4.
    pub fn start_up(&mut self, vector: u8) {
        let base = u64::from(vector) << 12;
        self.system.seg[usize::from(CS)] = Segment {
            base,
            ..Segment::real((base >> 4) as u16)
        };
        self.rip = 0;
        self.mode_changed();
    }
}
