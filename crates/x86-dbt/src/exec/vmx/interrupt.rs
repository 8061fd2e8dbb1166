//! Interrupt handling while a nested guest runs. Intel SDM volume 3, 25.2 and 26.7.

use super::capabilities::{self as bits, TIMER_SHIFT};
use super::controls::Controls;
use super::event::{self, ExitEventInfo};
use super::exit::ExitReason;
use super::reasons;
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_MONITOR_TRAP, EVENT_POLL};
use crate::host::flags::IF;
use crate::platform::Platform;

impl Cpu {
    /// Handles the pending event with the highest priority, by delivering it or by causing a VM
    /// exit. The caller polls again afterwards.
    #[inline(never)]
    pub(crate) fn take_vmx_interrupt(&mut self, p: &mut dyn Platform) {
        let Some(guest) = &self.vmx.guest else {
            return;
        };
        let (controls, timer) = (guest.controls, guest.timer_end);
        // Check the events in priority order.
        if let Some(exit) = self.take_apic_exit(&controls) {
            return self.vmx_exit_with(p, exit);
        }
        if timer.is_some_and(|end| self.timer_left(p, end) == 0) {
            return self.vmx_exit_with(p, ExitReason::new(reasons::TIMER));
        }
        if controls.has(bits::NMI_WINDOW) && !self.nmi_blocked {
            return self.vmx_exit_with(p, ExitReason::new(reasons::NMI_WINDOW));
        }
        let takes_nmis = controls.has_virtual_nmis() || !self.nmi_blocked;
        if takes_nmis && p.take_nmi() {
            if controls.pin & bits::NMI_EXITING == 0 {
                return self.take_nmi(p);
            }
            let event = ExitEventInfo::new(event::NMI, 2, None);
            return self.vmx_exit_with(
                p,
                ExitReason {
                    event,
                    ..ExitReason::new(reasons::EVENT)
                },
            );
        }
        let is_unmasked = self.flags & IF != 0;
        if is_unmasked && controls.has(bits::INTERRUPT_WINDOW) {
            return self.vmx_exit_with(p, ExitReason::new(reasons::INTERRUPT_WINDOW));
        }
        if controls.pin & bits::EXTERNAL_INTERRUPT_EXITING == 0 {
            return self.take_maskable(p);
        }
        if !p.interrupt_pending() {
            if let Some(vector) = self.take_virtual_interrupt(&controls) {
                self.deliver_virtual(p, vector);
            }
            return;
        }
        let exit = ExitReason::new(reasons::EXTERNAL_INTERRUPT);
        if controls.exit & bits::EXIT_ACK_INTERRUPT == 0 {
            return self.vmx_exit_with(p, exit);
        }
        // The interrupt may have been withdrawn in the meantime.
        if let Some(vector) = p.acknowledge() {
            self.mmu_mut().revalidate_code();
            let has_posted_interrupts = controls.pin & bits::POSTED_INTERRUPTS != 0;
            if has_posted_interrupts && u16::from(vector) == controls.posted_vector {
                self.process_posted_interrupts(p, &controls);
                // Posted interrupts are delivered before the next instruction.
                self.events |= EVENT_POLL;
                return;
            }
            let event = ExitEventInfo::new(event::EXTERNAL, vector, None);
            self.vmx_exit_with(p, ExitReason { event, ..exit });
        }
    }

    /// Completes a virtual-APIC write. Returns the exit that it or the TPR threshold causes.
    fn take_apic_exit(&mut self, controls: &Controls) -> Option<ExitReason> {
        if let Some(exit) = self.finish_apic_write(controls) {
            return Some(exit);
        }
        let is_low = !controls.has_secondary(bits::VIRTUAL_INTR_DELIVERY)
            && controls.has(bits::TPR_SHADOW)
            && u32::from(self.virtual_tpr(controls) >> 4) < controls.tpr_threshold;
        is_low.then(|| ExitReason::new(reasons::TPR_BELOW_THRESHOLD))
    }

    /// Completes a pending virtual-APIC write, and returns whether that caused a VM exit. The write
    /// has priority over traps, whose VM exits would discard it. Intel SDM volume 3, 29.4.3.2.
    #[cold]
    pub(crate) fn exit_if_apic_write(&mut self, p: &mut dyn Platform) -> bool {
        let (Some(guest), Some(_)) = (&self.vmx.guest, self.vmx.apic_write) else {
            return false;
        };
        let controls = guest.controls;
        let Some(exit) = self.take_apic_exit(&controls) else {
            return false;
        };
        self.vmx_exit_with(p, exit);
        true
    }

    /// Returns the TSC value at which the VMX-preemption timer expires if it starts counting down
    /// from `value` now.
    pub(super) fn timer_end(&self, p: &mut dyn Platform, value: u64) -> u64 {
        p.set_retired(self.ticks);
        (p.tsc() >> TIMER_SHIFT).saturating_add(value) << TIMER_SHIFT
    }

    /// Returns the remaining time of the VMX-preemption timer.
    pub(super) fn timer_left(&self, p: &mut dyn Platform, end: u64) -> u64 {
        p.set_retired(self.ticks);
        (end >> TIMER_SHIFT).saturating_sub(p.tsc() >> TIMER_SHIFT)
    }

    /// Returns the tick at which the guest's timer expires, or must be checked again.
    pub(crate) fn vmx_deadline(&self) -> Option<u64> {
        let end = self.vmx.guest.as_ref()?.timer_end?;
        let clock = self.run.steady_tsc.filter(|clock| clock.rate > 0);
        let ticks = clock.map(|clock| end.wrapping_sub(clock.start).div_ceil(clock.rate));
        // Without a known TSC rate, poll the timer after every instruction.
        Some(ticks.map_or(self.ticks + 1, |ticks| ticks.max(self.ticks + 1)))
    }

    /// Performs a VM exit if the monitor trap flag is active. Returns whether it did.
    pub(crate) fn exit_if_monitor_trap(&mut self, p: &mut dyn Platform) -> bool {
        let exits = self.events & EVENT_MONITOR_TRAP != 0 && self.is_in_vmx_guest();
        if exits && !self.exit_if_apic_write(p) {
            self.vmx_exit_with(p, ExitReason::new(reasons::MONITOR_TRAP));
        }
        exits
    }

    /// Performs a VM exit at an instruction boundary.
    fn vmx_exit_with(&mut self, p: &mut dyn Platform, exit: ExitReason) {
        self.vmx.exit = exit;
        self.vmx.undelivered = ExitEventInfo::default();
        self.complete_vmx_exit(p);
    }

    /// Returns the nested guest's CR8 if it uses the TPR shadow.
    pub(crate) fn vmx_task_priority(&self) -> Option<u8> {
        let guest = self.vmx.guest.as_ref()?;
        let has_tpr_shadow = guest.controls.has(bits::TPR_SHADOW);
        has_tpr_shadow.then(|| self.virtual_tpr(&guest.controls) >> 4)
    }

    /// Writes `class` (0 to 15) to the nested guest's CR8. Returns `false` if the guest does not
    /// use the TPR shadow.
    pub(crate) fn set_vmx_task_priority(&mut self, class: u8) -> bool {
        let guest = self.vmx.guest.as_ref();
        let Some(guest) = guest.filter(|guest| guest.controls.has(bits::TPR_SHADOW)) else {
            return false;
        };
        let controls = guest.controls;
        self.set_virtual_tpr(&controls, class << 4);
        // The new priority may be below the TPR threshold.
        self.events |= EVENT_BREAK | EVENT_POLL;
        true
    }

    /// Returns whether external interrupts cause VM exits, regardless of the guest's RFLAGS.IF.
    pub(crate) fn has_external_interrupt_exiting(&self) -> bool {
        let guest = self.vmx.guest.as_ref();
        guest.is_some_and(|guest| guest.controls.pin & bits::EXTERNAL_INTERRUPT_EXITING != 0)
    }
}
