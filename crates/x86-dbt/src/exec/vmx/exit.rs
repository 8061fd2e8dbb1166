//! VM exits. Intel SDM volume 3, chapter 27.

use super::capabilities as bits;
use super::controls::{Controls, List};
use super::enter::Host;
use super::event::{self, ExitEventInfo};
use super::vmcs::Vmcs;
use super::{Guest, fields, reasons};
use crate::cpu::TableRegister;
use crate::cpu::control::{CR0_CD, CR0_ET, CR0_NW, DR7_FIXED, EFER_LMA, EFER_LME};
use crate::cpu::exception::Result;
use crate::cpu::segment::{
    ACCESSED, BIG, CODE, CODE_OR_DATA, CS, GRANULAR, LONG, PRESENT, READ_WRITE, Segment,
};
use crate::exec::Cpu;
use crate::exec::events::{
    EVENT_BREAK, EVENT_HALT, EVENT_INJECTION, EVENT_MONITOR_TRAP, EVENT_POLL, EVENT_SHADOW,
    EVENT_SHADOW_DEBUG, EVENT_SHUTDOWN, EVENT_TRAP,
};
use crate::host::flags::{self, RF};
use crate::memory::pages::PAGE;
use crate::platform::Platform;

/// The reason for a VM exit, and the details that are reported to the host.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExitReason {
    pub(super) reason: u32,
    pub(super) qualification: u64,
    pub(super) event: ExitEventInfo,
    /// The length of the instruction that caused the exit.
    pub(super) length: u32,
    /// The VM-exit instruction information, which describes the operands.
    pub(super) instruction: u32,
    pub(super) linear: u64,
    pub(super) physical: u64,
}

impl ExitReason {
    pub(super) fn new(reason: u32) -> Self {
        let none = Self::default();
        Self { reason, ..none }
    }
}

// Bits of the interruptibility state. Intel SDM volume 3, table 24-3.
pub(super) const BLOCKED_BY_STI: u32 = 1 << 0;
pub(super) const BLOCKED_BY_MOV_SS: u32 = 1 << 1;
pub(super) const BLOCKED_BY_NMI: u32 = 1 << 3;
pub(super) const HALTED: u32 = 1;
/// The "enabled breakpoint" bit of the pending debug exceptions field. The field's other bits match
/// DR6.
const BREAKPOINT_ENABLED: u64 = 1 << 12;

// VMX-abort indicators. Intel SDM volume 3, 27.7.
const CANNOT_STORE_MSRS: u32 = 1;
const CANNOT_LOAD_MSRS: u32 = 4;
const BAD_PDPTES: u32 = 2;

impl Cpu {
    /// Performs the recorded VM exit. Saves the guest's state to the VMCS and loads the host's
    /// state.
    pub(crate) fn complete_vmx_exit(&mut self, p: &mut dyn Platform) {
        let previous = self.begin_world_switch();
        let Some(guest) = self.vmx.guest.take() else {
            return;
        };
        let exit = std::mem::take(&mut self.vmx.exit);
        let undelivered = std::mem::take(&mut self.vmx.undelivered);
        if let Some(vmcs) = self.current_vmcs() {
            self.begin_vmcs_write(vmcs);
            self.save_guest(vmcs, &guest, &exit);
            if guest.controls.has_secondary(bits::VIRTUAL_INTR_DELIVERY) {
                vmcs.put(fields::STATUS, guest.status.word());
            }
            if guest.controls.exit & bits::EXIT_SAVES_TIMER != 0 {
                let remaining = guest.timer_end.map_or(0, |end| self.timer_left(p, end));
                vmcs.put(fields::TIMER, remaining);
            }
            write_exit_info(vmcs, &exit, undelivered);
            self.end_vmcs_write(vmcs);
        }
        (self.vmx.debug, self.vmx.apic_write) = (0, None);
        let stored = self.store_msrs(p, guest.controls.exit_store);
        self.instruction.shadow = 0;
        let is_nmi = exit.reason == reasons::EVENT
            && exit.event.event >> event::KIND_SHIFT & 7 == event::NMI;
        if guest.controls.has_virtual_nmis() {
            self.nmi_blocked = guest.host_blocks_nmis;
        }
        self.nmi_blocked |= is_nmi;
        self.start_exit_accounting(exit.reason.into());
        self.load_vmx_host_state(&guest.host, &guest.controls);
        self.end_world_switch(previous);
        // Without a VPID, every VM exit flushes the TLB.
        if guest.controls.tag().is_none() {
            self.tlb.flush();
        }
        self.mode_changed();
        if stored.is_err() {
            return self.abort_vmx(CANNOT_STORE_MSRS);
        }
        self.load_host_msrs(p, guest.controls.exit_load);
    }

    /// Loads the host's MSRs as the last step of a VM exit. A failure causes a VMX abort.
    pub(super) fn load_host_msrs(&mut self, p: &mut dyn Platform, list: List) {
        if self.load_msrs(p, list).is_err() {
            self.abort_vmx(CANNOT_LOAD_MSRS);
        }
    }

    fn save_guest(&self, vmcs: Vmcs, guest: &Guest, exit: &ExitReason) {
        let (system, controls) = (&self.system, &guest.controls);
        let segments = system.seg.iter().chain([&system.ldtr, &system.tr]);
        for (number, segment) in (0..).zip(segments) {
            vmcs.put_segment(number, *segment);
        }
        // If a fault caused the exit, save RF as set, just as delivering the fault would. The
        // instruction can then restart without hitting its breakpoint again.
        let is_fault = exit.event.event >> event::KIND_SHIFT & 7 == event::EXCEPTION
            && exit.event.is_some()
            && exit.event.event as u8 != 1;
        let resumes = if is_fault { RF } else { 0 };
        for (field, value) in [
            (fields::GUEST_CR0, system.cr0),
            (fields::GUEST_CR3, system.cr3),
            (fields::GUEST_CR4, system.cr4),
            (fields::GUEST_GDTR_BASE, system.gdtr.base),
            (fields::GUEST_GDTR_LIMIT, system.gdtr.limit.into()),
            (fields::GUEST_IDTR_BASE, system.idtr.base),
            (fields::GUEST_IDTR_LIMIT, system.idtr.limit.into()),
            (fields::GUEST_SYSENTER_CS, system.msr.sysenter_cs),
            (fields::GUEST_SYSENTER_ESP, system.msr.sysenter_esp),
            (fields::GUEST_SYSENTER_EIP, system.msr.sysenter_eip),
            (fields::GUEST_RSP, self.regs[4]),
            (fields::GUEST_RIP, self.rip),
            (fields::GUEST_RFLAGS, self.flags | resumes),
            (
                fields::INTERRUPTIBILITY,
                self.vmcs_interruptibility().into(),
            ),
            (
                fields::ACTIVITY,
                if self.halted { HALTED.into() } else { 0 },
            ),
            (fields::PENDING_DEBUG, self.pending_debug()),
        ] {
            vmcs.put(field, value);
        }
        let is_long = if system.efer & EFER_LMA != 0 {
            bits::ENTRY_IA32E_MODE
        } else {
            0
        };
        let entry = vmcs.get32(fields::ENTRY_CONTROLS) & !bits::ENTRY_IA32E_MODE | is_long;
        vmcs.put(fields::ENTRY_CONTROLS, entry.into());
        for (control, field, value) in [
            (bits::EXIT_SAVES_DEBUG, fields::GUEST_DR7, system.dr[7]),
            (bits::EXIT_SAVES_DEBUG, fields::GUEST_DEBUGCTL, 0),
            (bits::EXIT_SAVES_PAT, fields::GUEST_PAT, system.msr.pat),
            (bits::EXIT_SAVES_EFER, fields::GUEST_EFER, system.efer),
        ] {
            if controls.exit & control != 0 {
                vmcs.put(field, value);
            }
        }
        if controls.has_ept() && self.is_pae(system.cr0, system.cr4) {
            for (number, pdpte) in (0..).zip(system.pdptes.unwrap_or_default()) {
                vmcs.put(fields::GUEST_PDPTES.plus(number), pdpte);
            }
        }
    }

    fn vmcs_interruptibility(&self) -> u32 {
        let shadow = self.instruction.shadow | self.events;
        let blocked = match () {
            () if shadow & EVENT_SHADOW_DEBUG != 0 => BLOCKED_BY_MOV_SS,
            () if shadow & EVENT_SHADOW != 0 => BLOCKED_BY_STI,
            () => 0,
        };
        blocked | if self.nmi_blocked { BLOCKED_BY_NMI } else { 0 }
    }

    fn pending_debug(&self) -> u64 {
        if self.events & EVENT_TRAP == 0 {
            return 0;
        }
        let hit = self.vmx.debug & 0x400f;
        hit | if hit & 0xf != 0 {
            BREAKPOINT_ENABLED
        } else {
            0
        }
    }

    /// Loads the host's state. The caller updates the TLB and the derived state.
    pub(super) fn load_vmx_host_state(&mut self, host: &Host, controls: &Controls) {
        let is_64_bit = controls.exit & bits::EXIT_TO_64_BIT != 0;
        let system = &mut self.system;
        system.cr0 = host.cr0 & !(CR0_CD | CR0_NW) | system.cr0 & (CR0_CD | CR0_NW) | CR0_ET;
        (system.cr3, system.cr4) = (host.cr3, host.cr4);
        let long = EFER_LMA | EFER_LME;
        system.efer = match () {
            () if controls.exit & bits::EXIT_LOADS_EFER != 0 => host.efer,
            () if is_64_bit => system.efer | long,
            () => system.efer & !long,
        };
        if controls.exit & bits::EXIT_LOADS_PAT != 0 {
            system.msr.pat = host.pat;
        }
        system.msr.sysenter_cs = host.sysenter[0];
        (system.msr.sysenter_esp, system.msr.sysenter_eip) = (host.sysenter[1], host.sysenter[2]);
        system.dr[7] = DR7_FIXED;
        for (number, selector) in host.selectors[..6].iter().enumerate() {
            system.seg[number] = host_segment(*selector, number == usize::from(CS), is_64_bit);
        }
        let [fs, gs, tr, gdtr, idtr] = host.bases;
        (system.seg[4].base, system.seg[5].base) = (fs, gs);
        system.tr = Segment {
            selector: host.selectors[6],
            attributes: PRESENT | 0xb,
            limit: 0x67,
            base: tr,
        };
        system.ldtr = Segment::default();
        let table = |base| TableRegister {
            base,
            limit: 0xffff,
        };
        (system.gdtr, system.idtr) = (table(gdtr), table(idtr));
        (self.cpl, self.halted) = (0, false);
        (self.regs[4], self.rip, self.flags) = (host.rsp, host.rip, flags::FIXED);
        self.instruction.next_rip = host.rip;
        self.instruction.stepping = false;
        let guest_events = EVENT_SHADOW
            | EVENT_SHADOW_DEBUG
            | EVENT_TRAP
            | EVENT_HALT
            | EVENT_INJECTION
            | EVENT_MONITOR_TRAP;
        self.events = self.events & !guest_events | EVENT_BREAK | EVENT_POLL;
        self.system.pdptes = None;
        if self.is_pae(self.system.cr0, self.system.cr4) {
            match self.load_pdptes(self.system.cr3) {
                Ok(pdptes) => self.system.pdptes = Some(pdptes),
                Err(_) => self.abort_vmx(BAD_PDPTES),
            }
        }
    }

    /// VMX abort: records `indicator` in the VMCS and shuts the vCPU down.
    fn abort_vmx(&mut self, indicator: u32) {
        if let Some(vmcs) = self.current_vmcs() {
            self.begin_vmcs_write(vmcs);
            vmcs.put_abort(indicator);
            self.end_vmcs_write(vmcs);
        }
        self.events |= EVENT_SHUTDOWN | EVENT_BREAK;
    }

    /// Saves the MSRs named in `list` to the list's entries. Intel SDM volume 3, 27.4.
    fn store_msrs(&mut self, p: &mut dyn Platform, list: List) -> Result {
        for at in list.entry_addresses() {
            let index = self.read_msr_list_word(at) as u32;
            let value = self.read_msr(p, index)?;
            if let Some(page) = self.ram.page(at + 8) {
                self.ram.copy_on_write(at + 8);
                self.ram.mark_dirty((at + 8) & !(PAGE - 1));
                page.store((at + 8) % PAGE, value);
                self.code_written(at + 8, 8);
            }
        }
        Ok(())
    }

    /// Loads the MSRs in `list`. On failure, returns the 1-based index of the invalid entry. Intel
    /// SDM volume 3, 26.4.
    pub(super) fn load_msrs(
        &mut self,
        p: &mut dyn Platform,
        list: List,
    ) -> core::result::Result<(), u64> {
        // An MSR list must not load the FS and GS bases, which have their own VMCS fields, or the
        // x2APIC registers.
        const SEGMENT_BASE_MSRS: [u32; 2] = [0xc000_0100, 0xc000_0101];
        for (number, at) in (1..).zip(list.entry_addresses()) {
            let (index, value) = (self.read_msr_list_word(at), self.read_msr_list_word(at + 8));
            let is_invalid =
                index >> 32 != 0 || SEGMENT_BASE_MSRS.contains(&(index as u32)) || index >> 8 == 8;
            if is_invalid || self.write_msr(p, index as u32, value).is_err() {
                return Err(number);
            }
        }
        Ok(())
    }

    /// Reads 8 bytes of an MSR list. Addresses outside RAM read as all ones.
    fn read_msr_list_word(&self, at: u64) -> u64 {
        let page = self.ram.page(at);
        page.map_or(u64::MAX, |page| page.load(at % PAGE))
    }
}

impl List {
    /// Returns the addresses of the MSR list's entries, 16 bytes each.
    fn entry_addresses(self) -> impl Iterator<Item = u64> {
        (0..u64::from(self.count)).map(move |number| self.at + 16 * number)
    }
}

/// Returns the flat segment that a VM exit loads for a host selector. Intel SDM volume 3, 27.5.2.
fn host_segment(selector: u16, is_code: bool, is_64_bit: bool) -> Segment {
    let size = if is_64_bit && is_code { LONG } else { BIG };
    let kind = if is_code { CODE } else { 0 };
    let is_usable = is_code || selector != 0;
    Segment {
        selector,
        attributes: ACCESSED
            | READ_WRITE
            | kind
            | CODE_OR_DATA
            | size
            | GRANULAR
            | if is_usable { PRESENT } else { 0 },
        limit: u32::MAX,
        base: 0,
    }
}

fn write_exit_info(vmcs: Vmcs, exit: &ExitReason, undelivered: ExitEventInfo) {
    let length = exit.length.max(undelivered.length);
    for (field, value) in [
        (fields::EXIT_REASON, exit.reason.into()),
        (fields::QUALIFICATION, exit.qualification),
        (fields::EXIT_EVENT, exit.event.event.into()),
        (fields::EXIT_EVENT_ERROR, exit.event.error.into()),
        (fields::VECTORING, undelivered.event.into()),
        (fields::VECTORING_ERROR, undelivered.error.into()),
        (fields::EXIT_LENGTH, length.into()),
        (fields::EXIT_INSTRUCTION, exit.instruction.into()),
        (fields::GUEST_LINEAR, exit.linear),
        (fields::GUEST_PHYSICAL, exit.physical),
    ] {
        vmcs.put(field, value);
    }
    // Clear the valid bit, so that the next VM entry does not inject the event again.
    let injection = vmcs.get(fields::INJECTION) & !u64::from(event::VALID);
    vmcs.put(fields::INJECTION, injection);
}
