//! #VMEXIT. AMD APM volume 2, 15.6.

use super::controls::{V_GIF, V_IRQ, V_TPR};
use super::enter::Host;
use super::vmcb::{self, Vmcb};
use super::{ExitReason, codes};
use crate::cpu::control::{CR0_PE, DR6_SINGLE_STEP, DR7_FIXED};
use crate::cpu::segment::{CS, DS, ES, SS};
use crate::exec::Cpu;
use crate::exec::events::{
    EVENT_BREAK, EVENT_HALT, EVENT_INJECTION, EVENT_POLL, EVENT_SHADOW, EVENT_SHADOW_DEBUG,
    EVENT_SHUTDOWN, EVENT_TRAP,
};
use crate::host::flags::{TF, VM};
use crate::platform::Platform;

impl Cpu {
    /// Performs the recorded VM exit. Saves the guest's state to its VMCB and restores the host's
    /// state.
    pub(crate) fn vm_exit(&mut self, p: &mut dyn Platform) {
        if self.is_in_vmx_guest() {
            return self.complete_vmx_exit(p);
        }
        // Fetch the instruction bytes while the guest's page tables are still current.
        let instruction = self.decode_assist_bytes(&self.svm.exit);
        let previous = self.begin_world_switch();
        let Some(guest) = self.svm.guest.take() else {
            return;
        };
        let exit = std::mem::take(&mut self.svm.exit);
        let undelivered = std::mem::take(&mut self.svm.undelivered);
        // The VMCB was valid at VMRUN, and RAM is not removed while the guest runs.
        if let Ok(vmcb) = self.vmcb(guest.vmcb) {
            self.begin_vmcb_write(vmcb);
            self.save_guest_state(vmcb);
            if guest.controls.has_nested_paging() {
                vmcb.put(vmcb::G_PAT, self.system.msr.pat);
            }
            let written_back = V_TPR | V_IRQ | V_GIF;
            let before: u64 = vmcb.get(vmcb::VIRTUAL_INTERRUPT);
            let now = guest.controls.virtual_interrupt & written_back;
            vmcb.put(vmcb::VIRTUAL_INTERRUPT, before & !written_back | now);
            let is_shadowed = (self.instruction.shadow | self.events) & EVENT_SHADOW != 0;
            vmcb.put(vmcb::INTERRUPT_SHADOW, u64::from(is_shadowed));
            write_exit_info(vmcb, &exit, undelivered);
            for (at, word) in [vmcb::INSTRUCTION_BYTES, vmcb::INSTRUCTION_BYTES + 8]
                .into_iter()
                .zip(instruction)
            {
                vmcb.put(at, word);
            }
            self.end_vmcb_write(vmcb);
        }
        self.instruction.shadow = 0;
        self.start_exit_accounting(exit.code);
        self.load_host_state(&guest.host);
        self.end_world_switch(previous);
        self.mode_changed();
    }

    fn save_guest_state(&self, vmcb: Vmcb) {
        let offsets = [
            (vmcb::ES, ES),
            (vmcb::CS, CS),
            (vmcb::SS, SS),
            (vmcb::DS, DS),
        ];
        for (at, segment) in offsets {
            vmcb.put_segment(at, self.system.seg[usize::from(segment)]);
        }
        vmcb.put_table(vmcb::GDTR, self.system.gdtr);
        vmcb.put_table(vmcb::IDTR, self.system.idtr);
        vmcb.put(vmcb::CPL, self.cpl);
        for (at, value) in [
            (vmcb::EFER, self.system.efer),
            (vmcb::CR4, self.system.cr4),
            (vmcb::CR3, self.system.cr3),
            (vmcb::CR2, self.system.cr2),
            (vmcb::CR0, self.system.cr0),
            (vmcb::DR7, self.system.dr[7]),
            (vmcb::DR6, self.system.dr[6]),
            (vmcb::RFLAGS, self.flags),
            (vmcb::RIP, self.rip),
            (vmcb::RSP, self.regs[4]),
            (vmcb::RAX, self.regs[0]),
        ] {
            vmcb.put(at, value);
        }
    }

    fn load_host_state(&mut self, host: &Host) {
        for (number, segment) in [ES, CS, SS, DS].into_iter().zip(host.segments) {
            self.system.seg[usize::from(number)] = segment;
        }
        (self.system.gdtr, self.system.idtr) = (host.gdtr, host.idtr);
        (self.system.cr0, self.system.cr3, self.system.cr4) =
            (host.cr0 | CR0_PE, host.cr3, host.cr4);
        self.system.efer = host.efer;
        self.system.msr.pat = host.pat;
        self.system.dr[7] = DR7_FIXED;
        self.cpl = 0;
        (self.regs[0], self.regs[4]) = (host.rax, host.rsp);
        self.rip = host.rip;
        self.halted = false;
        let guest_events =
            EVENT_SHADOW | EVENT_SHADOW_DEBUG | EVENT_TRAP | EVENT_HALT | EVENT_INJECTION;
        self.events &= !guest_events;
        self.return_to_host(host.flags);
        self.system.pdptes = None;
        if self.is_pae(self.system.cr0, self.system.cr4) {
            match self.load_pdptes(self.system.cr3) {
                Ok(pdptes) => self.system.pdptes = Some(pdptes),
                Err(_) => self.events |= EVENT_SHUTDOWN,
            }
        }
    }

    /// Applies the effects that every #VMEXIT has on the host, even after a failed VMRUN.
    fn return_to_host(&mut self, flags: u64) {
        // Interrupts stay blocked until the host has restored its state and executes STGI.
        self.svm.gif = false;
        self.flags = flags & !VM;
        self.events |= EVENT_BREAK | EVENT_POLL;
        if flags & TF != 0 {
            self.record_debug_condition(DR6_SINGLE_STEP);
            self.events |= EVENT_TRAP;
        }
    }

    /// Exits with `VMEXIT_INVALID` after a failed consistency check.
    pub(super) fn fail_vmrun(&mut self, vmcb: Vmcb, host_flags: u64) {
        self.begin_vmcb_write(vmcb);
        let exit = ExitReason {
            code: codes::INVALID,
            ..ExitReason::default()
        };
        write_exit_info(vmcb, &exit, 0);
        self.end_vmcb_write(vmcb);
        self.system.dr[7] = DR7_FIXED;
        self.return_to_host(host_flags);
        self.access_changed();
    }

    /// Enters the shutdown state, as after a triple fault, unless the L1 hypervisor intercepts it.
    pub(crate) fn shut_down(&mut self, p: &mut dyn Platform) {
        if self.is_in_vmx_guest() {
            self.exit_vmx_for_shutdown();
            return self.complete_vmx_exit(p);
        }
        if self.is_intercepted(codes::SHUTDOWN) {
            self.svm.exit = ExitReason {
                code: codes::SHUTDOWN.into(),
                ..ExitReason::default()
            };
            self.svm.undelivered = 0;
            return self.vm_exit(p);
        }
        self.events |= EVENT_SHUTDOWN | EVENT_BREAK;
    }
}

fn write_exit_info(vmcb: Vmcb, exit: &ExitReason, undelivered: u64) {
    vmcb.put(vmcb::EXIT_CODE, exit.code);
    vmcb.put(vmcb::EXIT_INFO_1, exit.info[0]);
    vmcb.put(vmcb::EXIT_INFO_2, exit.info[1]);
    vmcb.put(vmcb::EXIT_INT_INFO, undelivered);
    vmcb.put(vmcb::NEXT_RIP, exit.next_rip);
    vmcb.put(vmcb::EVENT_INJECTION, 0u64);
}
