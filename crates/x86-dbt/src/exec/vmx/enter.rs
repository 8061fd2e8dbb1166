//! VM entries. Intel SDM volume 3, chapter 26.

use super::capabilities as bits;
use super::controls::Controls;
use super::exit::{BLOCKED_BY_MOV_SS, BLOCKED_BY_NMI, BLOCKED_BY_STI, HALTED};
use super::vmcs::Vmcs;
use super::{Guest, apic, fields, reasons};
use crate::cpu::TableRegister;
use crate::cpu::control::{
    CR0_CD, CR0_ET, CR0_NW, CR0_PG, CR0_VALID_BITS, DR7_FIXED, EFER_LMA, EFER_LME,
};
use crate::cpu::segment::SS;
use crate::exec::Cpu;
use crate::exec::events::{
    EVENT_BREAK, EVENT_HALT, EVENT_INJECTION, EVENT_MONITOR_TRAP, EVENT_POLL, EVENT_SHADOW,
    EVENT_SHADOW_DEBUG, EVENT_TRAP,
};
use crate::host::flags;
use crate::platform::Platform;

/// The host state to load on VM exit. It is read from the VMCS at VM entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Host {
    /// The selectors of ES, CS, SS, DS, FS, GS and TR.
    pub(super) selectors: [u16; 7],
    /// The base addresses of FS, GS, TR, GDTR and IDTR.
    pub(super) bases: [u64; 5],
    pub(super) cr0: u64,
    pub(super) cr3: u64,
    pub(super) cr4: u64,
    pub(super) efer: u64,
    pub(super) pat: u64,
    /// `SYSENTER_CS`, `SYSENTER_ESP` and `SYSENTER_EIP`.
    pub(super) sysenter: [u64; 3],
    pub(super) rsp: u64,
    pub(super) rip: u64,
}

impl Host {
    pub(super) fn of(vmcs: Vmcs) -> Self {
        let selector = |number| vmcs.get(fields::HOST_SELECTORS.plus(number)) as u16;
        let base = |number| vmcs.get(fields::HOST_BASES.plus(number));
        Self {
            selectors: [0, 1, 2, 3, 4, 5, 6].map(selector),
            bases: [0, 1, 2, 3, 4].map(base),
            cr0: vmcs.get(fields::HOST_CR0),
            cr3: vmcs.get(fields::HOST_CR3),
            cr4: vmcs.get(fields::HOST_CR4),
            efer: vmcs.get(fields::HOST_EFER),
            pat: vmcs.get(fields::HOST_PAT),
            sysenter: [
                fields::HOST_SYSENTER_CS,
                fields::HOST_SYSENTER_ESP,
                fields::HOST_SYSENTER_EIP,
            ]
            .map(|field| vmcs.get(field)),
            rsp: vmcs.get(fields::HOST_RSP),
            rip: vmcs.get(fields::HOST_RIP),
        }
    }
}

/// Why a VM entry has failed.
pub(super) enum VmEntryFailure {
    /// The instruction fails with this VM-instruction error number.
    VmFail(u32),
    /// The guest exits immediately, for this reason and with this qualification.
    VmExit(u32, u64),
}

impl Cpu {
    /// Enters the guest that `vmcs` describes. On success, VMLAUNCH or VMRESUME is complete, and
    /// the host next runs after a VM exit.
    pub(super) fn enter_vmx_guest(
        &mut self,
        p: &mut dyn Platform,
        vmcs: Vmcs,
    ) -> Result<(), VmEntryFailure> {
        let (controls, host) = (Controls::of(vmcs), Host::of(vmcs));
        // Invalid controls or host state fail the instruction. Invalid guest state causes a VM exit
        // instead. Intel SDM volume 3, 26.2 and 26.8.
        self.check_controls(vmcs, &controls)?;
        self.check_host(&host, &controls)?;
        self.finish_exit_accounting();
        self.begin_vmcs_write(vmcs);
        let entered = self.check_guest(vmcs, &controls).and_then(|()| {
            self.begin_guest(p, vmcs, controls, host)?;
            vmcs.set_launched(true);
            Ok(())
        });
        let failed = matches!(entered, Err(VmEntryFailure::VmExit(..)));
        if let Err(VmEntryFailure::VmExit(reason, qualification)) = entered {
            vmcs.put(fields::EXIT_REASON, (reason | reasons::ENTRY_FAILED).into());
            vmcs.put(fields::QUALIFICATION, qualification);
            self.start_exit_accounting(reason.into());
            self.load_vmx_host_state(&host, &controls);
            self.paging_changed();
            self.mode_changed();
        }
        self.end_vmcs_write(vmcs);
        if failed {
            // A failed entry loads the host MSRs like any other exit. Intel SDM volume 3, 26.8.
            self.load_host_msrs(p, controls.exit_load);
        }
        Ok(())
    }

    fn begin_guest(
        &mut self,
        p: &mut dyn Platform,
        vmcs: Vmcs,
        controls: Controls,
        host: Host,
    ) -> Result<(), VmEntryFailure> {
        if controls.has(bits::PAUSE_EXITING) {
            self.enable_pause_checks();
        }
        let previous = self.begin_world_switch();
        self.prepare_ept(&controls);
        let space = self.assign_asid(&controls);
        let has_timer = controls.pin & bits::PREEMPTION_TIMER != 0;
        let timer = vmcs.get(fields::TIMER);
        let timer_end = has_timer.then(|| self.timer_end(p, timer));
        let host_blocks_nmis = std::mem::take(&mut self.nmi_blocked);
        self.vmx.guest = Some(Box::new(Guest {
            controls,
            host,
            status: apic::Status::of(vmcs.get(fields::STATUS)),
            timer_end,
            space,
            host_blocks_nmis,
        }));
        self.load_vmx_guest_state(vmcs, &controls);
        if controls.has_secondary(bits::VIRTUAL_INTR_DELIVERY) {
            self.update_ppr(&controls);
        }
        self.end_world_switch(previous);
        self.mode_changed();
        self.load_msrs(p, controls.entry_load).map_err(|number| {
            let previous = self.begin_world_switch();
            self.vmx.guest = None;
            self.end_world_switch(previous);
            self.nmi_blocked = host_blocks_nmis;
            VmEntryFailure::VmExit(reasons::MSR_LOADING, number)
        })
    }

    fn load_vmx_guest_state(&mut self, vmcs: Vmcs, controls: &Controls) {
        let is_long = controls.entry & bits::ENTRY_IA32E_MODE != 0;
        let loads = |control| controls.entry & control != 0;
        for number in 0..6 {
            self.system.seg[usize::from(number)] = vmcs.segment(number).to_segment();
        }
        (self.system.ldtr, self.system.tr) =
            (vmcs.segment(6).to_segment(), vmcs.segment(7).to_segment());
        let table = |base, limit| TableRegister {
            base: vmcs.get(base),
            limit: vmcs.get(limit) as u16,
        };
        self.system.gdtr = table(fields::GUEST_GDTR_BASE, fields::GUEST_GDTR_LIMIT);
        self.system.idtr = table(fields::GUEST_IDTR_BASE, fields::GUEST_IDTR_LIMIT);
        // VM entry leaves CR0.CD and CR0.NW unchanged.
        let (cr0, preserved) = (vmcs.get(fields::GUEST_CR0), CR0_CD | CR0_NW);
        self.system.cr0 = cr0 & CR0_VALID_BITS & !preserved | self.system.cr0 & preserved | CR0_ET;
        (self.system.cr3, self.system.cr4) =
            (vmcs.get(fields::GUEST_CR3), vmcs.get(fields::GUEST_CR4));
        let active = if is_long { EFER_LMA } else { 0 };
        let enabled = match () {
            () if is_long => EFER_LME,
            // If the guest has paging disabled, VM entry leaves EFER.LME unchanged.
            () if cr0 & CR0_PG == 0 => self.system.efer & EFER_LME,
            () => 0,
        };
        self.system.efer = if loads(bits::ENTRY_LOADS_EFER) {
            vmcs.get(fields::GUEST_EFER)
        } else {
            self.system.efer & !(EFER_LMA | EFER_LME) | active | enabled
        };
        if loads(bits::ENTRY_LOADS_DEBUG) {
            self.system.dr[7] = vmcs.get(fields::GUEST_DR7) & 0xffff_2fff | DR7_FIXED;
        }
        if loads(bits::ENTRY_LOADS_PAT) {
            self.system.msr.pat = vmcs.get(fields::GUEST_PAT);
        }
        let msr = &mut self.system.msr;
        msr.sysenter_cs = vmcs.get(fields::GUEST_SYSENTER_CS) & 0xffff;
        msr.sysenter_esp = vmcs.get(fields::GUEST_SYSENTER_ESP);
        msr.sysenter_eip = vmcs.get(fields::GUEST_SYSENTER_EIP);
        self.flags = vmcs.get(fields::GUEST_RFLAGS) & flags::DEFINED | flags::FIXED;
        // The VMCS has no CPL field: the CPL is the DPL of SS.
        self.cpl = self.system.seg[usize::from(SS)].dpl();
        self.regs[4] = vmcs.get(fields::GUEST_RSP);
        self.instruction.next_rip = vmcs.get(fields::GUEST_RIP);
        self.instruction.stepping = false;
        self.system.pdptes = None;
        if self.is_pae(self.system.cr0, self.system.cr4) {
            // The PDPTEs were validated with the rest of the guest state.
            self.system.pdptes = if controls.has_ept() {
                Some(vmcs.pdptes())
            } else {
                self.load_pdptes(self.system.cr3).ok()
            };
        }
        self.load_pending_events(vmcs, controls);
    }

    /// Loads the guest's interruptibility, activity state and pending events from the VMCS.
    fn load_pending_events(&mut self, vmcs: Vmcs, controls: &Controls) {
        self.events &= !(EVENT_SHADOW | EVENT_SHADOW_DEBUG | EVENT_TRAP);
        self.events |= EVENT_BREAK | EVENT_POLL;
        if controls.has(bits::MONITOR_TRAP) {
            self.events |= EVENT_MONITOR_TRAP;
        }
        let blocked = vmcs.get32(fields::INTERRUPTIBILITY);
        if blocked & (BLOCKED_BY_STI | BLOCKED_BY_MOV_SS) != 0 {
            self.events |= EVENT_SHADOW;
        }
        if blocked & BLOCKED_BY_MOV_SS != 0 {
            self.events |= EVENT_SHADOW_DEBUG;
        }
        self.nmi_blocked = blocked & BLOCKED_BY_NMI != 0;
        self.halted = vmcs.get32(fields::ACTIVITY) == HALTED;
        if self.halted {
            self.events |= EVENT_HALT;
        }
        let debug = vmcs.get(fields::PENDING_DEBUG) & 0x400f;
        if controls.injection.is_valid() {
            // An injected event wakes a halted guest and takes priority over a pending #DB.
            self.halted = false;
            self.events |= EVENT_INJECTION;
        } else if debug != 0 {
            self.vmx.debug = debug;
            self.events |= EVENT_TRAP;
        }
    }
}
