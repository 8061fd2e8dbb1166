//! Interrupt delivery under SVM, including the global interrupt flag and masking by the host and
//! the guest. AMD APM volume 2, 15.13, 15.17 and 15.21.

use super::controls::{V_GIF, V_IRQ, V_TPR};
use super::{ExitReason, codes};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_POLL};
use crate::exec::views::Vmm;
use crate::host::flags::IF;
use crate::platform::Platform;

impl Vmm {
    /// Returns whether a maskable interrupt could wake the vCPU from HLT.
    #[must_use]
    pub fn is_interruptible(&self) -> bool {
        let guest = self.0.svm.guest.as_ref();
        let flags = match guest.filter(|guest| guest.controls.masks_interrupts()) {
            Some(guest) => guest.host.flags,
            None => self.0.flags,
        };
        self.0.svm.gif && flags & IF != 0 || self.0.has_external_interrupt_exiting()
    }
}

impl Cpu {
    /// Delivers or intercepts at most one interrupt, following the SVM or VMX rules. The caller
    /// polls again afterwards.
    #[inline(never)]
    pub(crate) fn take_gated_interrupt(&mut self, p: &mut dyn Platform) {
        if self.is_in_vmx_guest() {
            return self.take_vmx_interrupt(p);
        }
        if !self.svm.gif {
            return;
        }
        let is_nmi = !self.nmi_blocked && (self.svm.nmi_waits || p.take_nmi());
        if is_nmi {
            // An intercepted NMI stays pending, so that the host takes it after the exit.
            self.svm.nmi_waits = self.is_intercepted(codes::NMI);
            if self.svm.nmi_waits {
                return self.vm_exit_with(p, codes::NMI);
            }
            return self.take_nmi(p);
        }
        let Some(guest) = &self.svm.guest else {
            return self.take_maskable(p);
        };
        let is_unmasked = self.flags & IF != 0;
        // With `V_INTR_MASKING`, the host's IF masks physical interrupts, and the guest's IF only
        // virtual ones. AMD APM volume 2, 15.21.
        let is_physical_unmasked = if guest.controls.masks_interrupts() {
            guest.host.flags & IF != 0
        } else {
            is_unmasked
        };
        if is_physical_unmasked && p.interrupt_pending() {
            if self.is_intercepted(codes::INTR) {
                return self.vm_exit_with(p, codes::INTR);
            }
            return self.acknowledge_interrupt(p);
        }
        if is_unmasked && let Some(vector) = guest.controls.virtual_vector() {
            if self.is_intercepted(codes::VINTR) {
                return self.vm_exit_with(p, codes::VINTR);
            }
            if let Some(guest) = &mut self.svm.guest {
                guest.controls.virtual_interrupt &= !V_IRQ;
            }
            self.halted = false;
            self.interrupt(p, vector);
        }
    }

    /// STGI and CLGI.
    pub(crate) fn set_gif(&mut self, gif: bool) {
        let guest = self.svm.guest.as_mut();
        if let Some(guest) = guest.filter(|guest| guest.controls.has_virtual_gif()) {
            let word = &mut guest.controls.virtual_interrupt;
            *word = *word & !V_GIF | if gif { V_GIF } else { 0 };
        } else {
            self.svm.gif = gif;
        }
        // Poll before the next instruction, so that events blocked by GIF are delivered.
        self.events |= EVENT_BREAK | EVENT_POLL;
    }

    /// Reads CR8 from the nested guest's virtual TPR if it has one, and from the platform's TPR
    /// otherwise.
    pub(crate) fn task_priority(&mut self, p: &mut dyn Platform) -> u8 {
        if let Some(class) = self.vmx_task_priority() {
            return class;
        }
        let guest = self.svm.guest.as_ref();
        if let Some(guest) = guest.filter(|guest| guest.controls.masks_interrupts()) {
            return (guest.controls.virtual_interrupt & 15) as u8;
        }
        if self.observers.hooks.is_active() {
            return self.observers.hooks.task_priority;
        }
        self.begin_device_access(p);
        p.task_priority()
    }

    /// Writes CR8. `class` must be in the range 0 to 15.
    pub(crate) fn set_task_priority(&mut self, p: &mut dyn Platform, class: u8) {
        if self.set_vmx_task_priority(class) {
            return;
        }
        let guest = self.svm.guest.as_mut();
        if let Some(guest) = guest.filter(|guest| guest.controls.masks_interrupts()) {
            let word = &mut guest.controls.virtual_interrupt;
            *word = *word & !V_TPR | u64::from(class);
            // Lowering the TPR may unmask a virtual interrupt.
            self.events |= EVENT_BREAK | EVENT_POLL;
            return;
        }
        self.begin_device_access(p);
        self.observers.hooks.task_priority = class;
        p.set_task_priority(class);
    }

    /// Performs a #VMEXIT with exit code `code` at an instruction boundary.
    fn vm_exit_with(&mut self, p: &mut dyn Platform, code: u32) {
        self.svm.exit = ExitReason {
            code: code.into(),
            ..ExitReason::default()
        };
        self.vm_exit(p);
    }
}
