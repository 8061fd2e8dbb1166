//! INIT and start-up IPIs, which stop and start application processors.

use crate::cpu::TableRegister;
use crate::cpu::control::{CR0_CD, CR0_ET, CR0_NW, DR6_FIXED, DR7_FIXED};
use crate::cpu::segment::{CS, Segment};
use crate::exec::events::EVENT_POLL;
use crate::exec::views::Vmm;
use crate::host::flags;

impl Vmm {
    /// Delivers an INIT signal. This resets the vCPU but preserves CR0.CD, CR0.NW, the x87 and SSE
    /// registers, the time-stamp counter and most MSRs. Intel SDM volume 3, table 10-1; AMD APM
    /// volume 2, table 14-1 for EFER.
    ///
    /// The bootstrap processor continues at the reset vector. An application processor must wait
    /// for a start-up IPI. The caller tracks that state, and must not [run](crate::Cpu::resume) the
    /// vCPU before calling [`sipi`](Self::sipi).
    pub fn init(&mut self) {
        self.0.restart_instruction(false);
        self.0.regs = [0; 32];
        self.0.regs[2] = u64::from(self.0.cpuid.signature());
        (self.0.rip, self.0.flags) = (0xfff0, flags::FIXED);
        self.0.system.cr0 = self.0.system.cr0 & (CR0_CD | CR0_NW) | CR0_ET;
        (
            self.0.system.cr2,
            self.0.system.cr3,
            self.0.system.cr4,
            self.0.system.efer,
        ) = (0, 0, 0, 0);
        self.0.cpl = 0;
        self.0.system.seg = [Segment::real(0); 6];
        self.0.system.seg[usize::from(CS)] = Segment {
            base: 0xffff_0000,
            ..Segment::real(0xf000)
        };
        let system = |attributes| Segment {
            attributes,
            limit: 0xffff,
            ..Segment::default()
        };
        (self.0.system.ldtr, self.0.system.tr) = (system(0x82), system(0x8b));
        let table = TableRegister {
            base: 0,
            limit: 0xffff,
        };
        (self.0.system.gdtr, self.0.system.idtr) = (table, table);
        self.0.system.dr = [0, 0, 0, 0, 0, 0, DR6_FIXED, DR7_FIXED];
        self.0.system.pdptes = None;
        self.0.reset_svm();
        self.0.events = EVENT_POLL;
        (self.0.halted, self.0.nmi_blocked) = (false, false);
        (self.0.instruction.task_entered, self.0.instruction.stepping) = (false, false);
        self.0.paging_changed();
        self.0.mode_changed();
    }

    /// Delivers a start-up IPI to a vCPU that is waiting after INIT. The vCPU starts in real mode
    /// at address `vector << 12`. Intel SDM volume 3, 9.4.4.
    pub fn sipi(&mut self, vector: u8) {
        let base = u64::from(vector) << 12;
        self.0.system.seg[usize::from(CS)] = Segment {
            base,
            ..Segment::real((base >> 4) as u16)
        };
        self.0.rip = 0;
        self.0.mode_changed();
    }
}
