//! VMRUN. AMD APM volume 2, 15.5.1.

use super::controls::Controls;
use super::vmcb::{self, Vmcb};
use super::{Guest, codes, event, maps};
use crate::cpu::TableRegister;
use crate::cpu::control::{
    CR0_CD, CR0_ET, CR0_NW, CR0_PE, CR0_PG, CR0_VALID_BITS, CR4_PAE, DR6_FIXED, DR7_FIXED,
    EFER_LMA, EFER_LME, EFER_SVME,
};
use crate::cpu::cpuid::ASID_COUNT;
use crate::cpu::exception::Result;
use crate::cpu::segment::{BIG, CS, DS, ES, LONG, SS, Segment};
use crate::exec::Cpu;
use crate::exec::events::{
    EVENT_BREAK, EVENT_INJECTION, EVENT_POLL, EVENT_SHADOW, EVENT_SHADOW_DEBUG,
};
use crate::exec::msr::is_valid_pat;
use crate::host::flags::{self, RF, VM};

/// The part of the host's state that #VMEXIT restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Host {
    /// ES, CS, SS, DS.
    pub(super) segments: [Segment; 4],
    pub(super) gdtr: TableRegister,
    pub(super) idtr: TableRegister,
    pub(super) rip: u64,
    pub(super) rsp: u64,
    pub(super) rax: u64,
    pub(super) flags: u64,
    pub(super) cr0: u64,
    pub(super) cr3: u64,
    pub(super) cr4: u64,
    pub(super) efer: u64,
    pub(super) pat: u64,
}

/// The part of the guest's state that is in the state save area.
struct GuestSaveArea {
    segments: [Segment; 4],
    gdtr: TableRegister,
    idtr: TableRegister,
    cpl: u8,
    efer: u64,
    cr0: u64,
    cr2: u64,
    cr3: u64,
    cr4: u64,
    dr6: u64,
    dr7: u64,
    flags: u64,
    rip: u64,
    rsp: u64,
    rax: u64,
    pat: u64,
}

impl GuestSaveArea {
    fn of(vmcb: Vmcb) -> Self {
        let offsets = [vmcb::ES, vmcb::CS, vmcb::SS, vmcb::DS];
        Self {
            segments: offsets.map(|at| vmcb.segment(at)),
            gdtr: vmcb.table(vmcb::GDTR),
            idtr: vmcb.table(vmcb::IDTR),
            cpl: vmcb.get(vmcb::CPL),
            efer: vmcb.get(vmcb::EFER),
            cr0: vmcb.get(vmcb::CR0),
            cr2: vmcb.get(vmcb::CR2),
            cr3: vmcb.get(vmcb::CR3),
            cr4: vmcb.get(vmcb::CR4),
            dr6: vmcb.get(vmcb::DR6),
            dr7: vmcb.get(vmcb::DR7),
            flags: vmcb.get(vmcb::RFLAGS),
            rip: vmcb.get(vmcb::RIP),
            rsp: vmcb.get(vmcb::RSP),
            rax: vmcb.get(vmcb::RAX),
            pat: vmcb.get(vmcb::G_PAT),
        }
    }

    fn is_long(&self) -> bool {
        self.efer & EFER_LME != 0 && self.cr0 & CR0_PG != 0
    }
}

impl Cpu {
    /// Enters the guest that the VMCB at `gpa` describes, or exits immediately if the VMCB is
    /// invalid.
    pub(crate) fn enter_guest(&mut self, gpa: u64) -> Result {
        let vmcb = self.vmcb(gpa)?;
        let (controls, state) = (Controls::of(vmcb), GuestSaveArea::of(vmcb));
        self.events |= EVENT_BREAK | EVENT_POLL;
        // A #DB delayed by MOV SS is not delivered in the guest. If the host is single-stepping,
        // its trap is raised after #VMEXIT.
        self.instruction.stepping = false;
        let host = self.host();
        let pdptes = self.guest_pdptes(&controls, &state);
        if !self.are_legal_controls(&controls)
            || !self.is_legal(&state, &controls)
            || pdptes.is_err()
        {
            self.fail_vmrun(vmcb, host.flags);
            return Ok(());
        }
        let is_shadowed = vmcb.get::<u64>(vmcb::INTERRUPT_SHADOW) & 1 != 0;
        self.finish_exit_accounting();
        if controls.intercepts(codes::PAUSE) {
            self.enable_pause_checks();
        }
        // Capture the outgoing ASID before the guest's registers replace the host's.
        let previous = self.begin_world_switch();
        self.prepare_nested_paging(&controls, &host);
        self.svm.guest = Some(Box::new(Guest {
            vmcb: gpa,
            controls,
            host,
        }));
        self.svm.gif = true;
        self.system.pdptes = pdptes.ok().flatten();
        self.load_guest_state(&state, controls.has_nested_paging());
        self.end_world_switch(previous);
        self.apply_tlb_control(&controls);
        self.mode_changed();
        if is_shadowed {
            self.events |= EVENT_SHADOW;
        }
        if event::is_valid(controls.injection) {
            self.events |= EVENT_INJECTION;
        }
        Ok(())
    }

    /// Returns the host state for #VMEXIT to restore, with RIP after the VMRUN.
    fn host(&self) -> Host {
        Host {
            segments: [ES, CS, SS, DS].map(|segment| self.system.seg[usize::from(segment)]),
            gdtr: self.system.gdtr,
            idtr: self.system.idtr,
            rip: self.instruction.next_rip,
            rsp: self.regs[4],
            rax: self.regs[0],
            flags: self.flags & !RF,
            cr0: self.system.cr0,
            cr3: self.system.cr3,
            cr4: self.system.cr4,
            efer: self.system.efer,
            pat: self.system.msr.pat,
        }
    }

    /// Loads the guest's initial PDPTEs. Returns `None` without PAE paging, and also with nested
    /// paging, which reads PDPTEs on demand. AMD APM volume 2, 15.25.10.
    fn guest_pdptes(&self, controls: &Controls, state: &GuestSaveArea) -> Result<Option<[u64; 4]>> {
        let is_pae = state.cr0 & CR0_PG != 0 && state.cr4 & CR4_PAE != 0 && !state.is_long();
        if !is_pae || controls.has_nested_paging() {
            return Ok(None);
        }
        self.load_pdptes(state.cr3).map(Some)
    }

    pub(super) fn are_legal_controls(&self, controls: &Controls) -> bool {
        let width = self.cpuid.processor().maxphyaddr;
        // The VMRUN intercept is mandatory, and ASID 0 belongs to the host. AMD APM volume 2,
        // 15.5.1.
        controls.intercepts(codes::VMRUN)
            && (1..ASID_COUNT).contains(&controls.asid)
            && event::is_legal(controls.injection)
            && (!controls.has_nested_paging() || controls.nested_cr3 >> width == 0)
            && (!controls.intercepts(codes::MSR) || maps::fits_address_width(controls.msrpm, width))
            && (!controls.intercepts(codes::IOIO) || maps::fits_address_width(controls.iopm, width))
    }

    fn is_legal(&self, state: &GuestSaveArea, controls: &Controls) -> bool {
        let width = self.cpuid.processor().maxphyaddr;
        let code = state.segments[usize::from(CS)];
        let valid_efer_bits = self.valid_efer_bits();
        state.efer & EFER_SVME != 0
            && state.efer & !valid_efer_bits == 0
            && state.cr0 >> 32 == 0
            && state.cr0 & (CR0_CD | CR0_NW) != CR0_NW
            && state.cr3 >> width == 0
            && state.cr4 & !self.cpuid.cr4_mask() == 0
            && state.dr6 >> 32 == 0
            && state.dr7 >> 32 == 0
            && (!state.is_long()
                || state.cr0 & CR0_PE != 0 && state.cr4 & CR4_PAE != 0 && !code.has(LONG | BIG))
            // The host's own paging mode determines the format of the nested tables.
            && (!controls.has_nested_paging() || self.system.cr0 & CR0_PG != 0 && is_valid_pat(state.pat))
    }

    fn load_guest_state(&mut self, state: &GuestSaveArea, has_nested_paging: bool) {
        for (number, segment) in [ES, CS, SS, DS].into_iter().zip(state.segments) {
            let base = self.canonicalized(segment.base);
            self.system.seg[usize::from(number)] = Segment { base, ..segment };
        }
        let table = |table: TableRegister| TableRegister {
            base: self.canonicalized(table.base),
            ..table
        };
        (self.system.gdtr, self.system.idtr) = (table(state.gdtr), table(state.idtr));
        let active = if state.is_long() { EFER_LMA } else { 0 };
        self.system.efer = state.efer & !EFER_LMA | active;
        self.system.cr0 = state.cr0 & CR0_VALID_BITS | CR0_ET;
        (self.system.cr2, self.system.cr3, self.system.cr4) = (state.cr2, state.cr3, state.cr4);
        self.system.dr[6] = state.dr6 & 0xe00f | DR6_FIXED;
        self.system.dr[7] = state.dr7 & 0xffff_2fff | DR7_FIXED;
        self.flags = state.flags & flags::DEFINED | flags::FIXED;
        // Real mode forces CPL 0 and virtual-8086 mode CPL 3, regardless of the VMCB.
        self.cpl = match () {
            () if state.cr0 & CR0_PE == 0 => 0,
            () if state.flags & VM != 0 && !state.is_long() => 3,
            () => state.cpl & 3,
        };
        let is_64_bit = state.is_long() && state.segments[usize::from(CS)].has(LONG);
        self.instruction.next_rip = if is_64_bit {
            state.rip
        } else {
            state.rip & 0xffff_ffff
        };
        (self.regs[0], self.regs[4]) = (state.rax, state.rsp);
        if has_nested_paging {
            self.system.msr.pat = state.pat;
        }
        self.events &= !(EVENT_SHADOW | EVENT_SHADOW_DEBUG);
    }

    /// Sign-extends `base` from the highest implemented address bit.
    pub(super) fn canonicalized(&self, base: u64) -> u64 {
        let unused = if self.cpuid.has_la57() {
            64 - 57
        } else {
            64 - 48
        };
        ((base << unused).cast_signed() >> unused).cast_unsigned()
    }
}
