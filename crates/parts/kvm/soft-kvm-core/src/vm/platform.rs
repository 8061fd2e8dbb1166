//! The platform traits of `x86-dbt` for one vCPU: accesses go to the irqchip or exit to the VMM.

use apic::LocalApic;
use kvm_bindings::KVM_EXIT_SET_TPR;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use x86_dbt::{Clock, InterruptSource, Mmio, MsrAnswer, PortIo};

use crate::devices::irqchip::{Access, Irqchip};
use crate::sys::clock::now;
use crate::vm::context::VcpuContext;
use crate::vm::msrs::{APIC_BASE, EmulatedMsrs, TSC, TSC_ADJUST, TSC_DEADLINE};
use crate::vm::run_page::AddressSpace;

pub(crate) struct VcpuPlatform<'a> {
    pub(crate) context: &'a mut VcpuContext,
    pub(crate) irqchip: Option<&'a Mutex<Irqchip>>,
    pub(crate) id: usize,
}

impl<'a> VcpuPlatform<'a> {
    pub(crate) fn irqchip(&self) -> Option<MutexGuard<'a, Irqchip>> {
        self.irqchip.map(Mutex::lock)
    }

    /// Whether the irqchip or the PIT handles `port`.
    fn has_port(&self, port: u16) -> bool {
        self.irqchip().is_some_and(|irqchip| irqchip.has_port(port))
    }

    fn lapic(&self) -> Option<MappedMutexGuard<'a, LocalApic>> {
        let id = self.id;
        Some(MutexGuard::map(self.irqchip()?, |irqchip| {
            &mut irqchip.lapics[id]
        }))
    }

    /// Returns whether the VMM has requested an interrupt window that only the guest's interrupt
    /// flag and interrupt shadow can still delay.
    fn awaits_window(&self) -> bool {
        self.context.wants_window
            && !self.context.has_window
            && self
                .irqchip()
                .is_none_or(|irqchip| irqchip.accepts_external(self.id))
    }

    /// Emulates a guest access to an MSR that `x86-dbt` does not implement.
    fn emulate_msr(&mut self, index: u32, written: Option<u64>) -> Option<MsrAnswer> {
        let emulated = &mut self.context.emulated;
        if written.is_some() && matches!(index, TSC | TSC_ADJUST) {
            emulated.paravirt.clock_changed();
            self.context.exit_requested = true;
        }
        if !EmulatedMsrs::handles_msr(index) {
            return None;
        }
        let result = match written {
            Some(value) => emulated.write(index, value, false).then_some(0),
            None => emulated.read(index, false),
        };
        // End the run, so that paravirtual structures are updated before the guest reads them.
        self.context.exit_requested |= emulated.paravirt.is_due(self.context.now);
        result
            .map(MsrAnswer::Done)
            .or_else(|| self.context.msrs.apply_rules(index, written, true))
    }

    /// Ends the run if an EOI must be forwarded to the VMM's I/O APIC.
    fn queue_eoi_exit(&mut self, eoi_vector: Option<u8>) {
        self.context.eoi_vector = self.context.eoi_vector.or(eoi_vector);
        self.context.exit_requested |= eoi_vector.is_some();
    }
}

impl PortIo for VcpuPlatform<'_> {
    fn port_read(&mut self, port: u16, data: &mut [u8]) {
        let is_handled = (self.irqchip())
            .is_some_and(|mut irqchip| irqchip.access_port(port, Access::Read(data)));
        if !is_handled {
            self.context.read(AddressSpace::Port, port.into(), data);
        }
    }

    fn port_write(&mut self, port: u16, data: &[u8]) {
        let is_handled = (self.irqchip())
            .is_some_and(|mut irqchip| irqchip.access_port(port, Access::Write(data)));
        if !is_handled {
            self.context.smm_probe.observe_port_write(port, data);
            self.context.write(AddressSpace::Port, port.into(), data);
        }
    }

    fn must_wait(&mut self) -> bool {
        self.context.take_read_blocked()
    }

    fn takes_strings(&self) -> bool {
        true
    }

    /// Returns `false`, so that each element of an OUTS causes its own exit, as with KVM. The
    /// registers then show the instruction's progress at each exit.
    fn takes_string_writes(&self) -> bool {
        false
    }

    fn port_read_string(&mut self, port: u16, size: usize, data: &mut [u8]) {
        if self.has_port(port) {
            data.chunks_mut(size)
                .for_each(|element| self.port_read(port, element));
        } else {
            self.context.read_string(port, size, data);
        }
    }
}

impl Mmio for VcpuPlatform<'_> {
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]) {
        let read = |mut irqchip: MutexGuard<'_, Irqchip>| {
            irqchip.access_mmio(gpa, self.id, Access::Read(data))
        };
        if !self.irqchip().is_some_and(read) {
            self.context.read(AddressSpace::Memory, gpa, data);
        }
    }

    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        let write = |mut irqchip: MutexGuard<'_, Irqchip>| {
            let is_handled = irqchip.access_mmio(gpa, self.id, Access::Write(data));
            is_handled.then(|| (irqchip.take_eoi_vector(), irqchip.deadline(self.id)))
        };
        match self.irqchip().and_then(write) {
            Some((eoi_vector, deadline)) => {
                self.context.limit_run(deadline);
                self.queue_eoi_exit(eoi_vector);
            }
            None => self.context.write(AddressSpace::Memory, gpa, data),
        }
    }
}

impl InterruptSource for VcpuPlatform<'_> {
    fn interrupt_pending(&mut self) -> bool {
        if self.context.is_finishing()
            || self.context.has_injection()
            || self.context.blocks_interrupts
        {
            return false;
        }
        self.awaits_window() || self.lapic().is_some_and(|lapic| lapic.pending().is_some())
    }

    fn acknowledge(&mut self) -> Option<u8> {
        let vector = self
            .irqchip()
            .and_then(|mut irqchip| irqchip.acknowledge(self.id));
        if vector.is_none() && self.awaits_window() {
            (self.context.has_window, self.context.exit_requested) = (true, true);
        }
        vector
    }

    fn take_nmi(&mut self) -> bool {
        if self.context.is_finishing()
            || self.context.has_injection()
            || self.context.blocks_interrupts
        {
            return false;
        }
        if self.context.nmis > 0 {
            self.context.nmis -= 1;
            return true;
        }
        self.irqchip()
            .is_some_and(|mut irqchip| irqchip.take_nmi(self.id))
    }

    fn task_priority(&mut self) -> u8 {
        let context = self.context.priority;
        self.lapic().map_or(context, |lapic| lapic.task_priority())
    }

    fn set_task_priority(&mut self, class: u8) {
        if let Some(mut lapic) = self.lapic() {
            lapic.set_task_priority(class);
        } else if class < self.context.priority {
            // Exit to the VMM, because the lower task priority may unblock an interrupt in its
            // local APIC.
            (self.context.plain_exit, self.context.exit_requested) = (Some(KVM_EXIT_SET_TPR), true);
        }
        self.context.priority = class;
    }

    fn apic_enabled(&mut self) -> bool {
        self.context.apic_base & 1 << 11 != 0
    }

    fn msr_read(&mut self, index: u32) -> Option<u64> {
        if LocalApic::owns_msr(index)
            && let Some(mut lapic) = self.lapic()
        {
            lapic.advance(now());
            return lapic.read_msr(index).ok();
        }
        match index {
            APIC_BASE => Some(self.context.apic_base),
            TSC_DEADLINE => Some(0),
            _ => None,
        }
    }

    fn msr_access(&mut self, index: u32, written: Option<u64>, refuses: bool) -> Option<MsrAnswer> {
        let answer = self.context.msrs.apply_rules(index, written, refuses);
        let answer = answer.or_else(|| self.emulate_msr(index, written));
        self.context.exit_requested |= answer == Some(MsrAnswer::Later);
        answer
    }

    fn hypercall(&mut self, registers: [u64; 5], cpl: u8, is_long: bool) -> Option<u64> {
        Some(
            self.handle_hypercall(registers, cpl, is_long)
                .cast_unsigned(),
        )
    }

    fn msr_write(&mut self, index: u32, value: u64) -> bool {
        if !LocalApic::owns_msr(index) || index == APIC_BASE && !self.context.is_apic_base(value) {
            return false;
        }
        if let Some(mut irqchip) = self.irqchip() {
            if !irqchip.write_lapic_msr(self.id, index, value) {
                return false;
            }
            // The write may have set the APIC timer to expire before the end of the run.
            self.context.limit_run(irqchip.deadline(self.id));
            self.queue_eoi_exit(irqchip.take_eoi_vector());
        } else if !matches!(index, APIC_BASE | TSC_DEADLINE) {
            return false;
        }
        if index == APIC_BASE {
            self.context.apic_base = value;
        }
        true
    }
}

impl Clock for VcpuPlatform<'_> {
    fn set_retired(&mut self, retired: u64) {
        self.context.set_now(retired);
    }

    fn tsc(&mut self) -> u64 {
        let time = now();
        self.context.delay_loop.read(time);
        self.context.tsc_rate.ticks(time)
    }

    fn deadline(&mut self) -> u64 {
        self.context.deadline()
    }
}
