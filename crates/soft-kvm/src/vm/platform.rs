//! All that one processor reaches during a run: chips that are here, and the VMM's devices.

use apic::LocalApic;
use kvm_bindings::KVM_EXIT_SET_TPR;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use x86_dbt::{Clock, InterruptSource, Mmio, MsrAnswer, PortIo};

use crate::devices::irqchip::{Access, Chips};
use crate::sys::clock::now;
use crate::vm::context::Pending;
use crate::vm::msrs::{APIC_BASE, EmulatedMsrs, TSC, TSC_ADJUST, TSC_DEADLINE};
use crate::vm::run_page::Kind;

pub(crate) struct Around<'a> {
    pub(crate) own: &'a mut Pending,
    pub(crate) chips: Option<&'a Mutex<Chips>>,
    pub(crate) id: usize,
}

impl<'a> Around<'a> {
    pub(crate) fn chips(&self) -> Option<MutexGuard<'a, Chips>> {
        self.chips.map(Mutex::lock)
    }

    /// Whether a chip here has the port.
    fn has_port(&self, port: u16) -> bool {
        self.chips().is_some_and(|chips| chips.has_port(port))
    }

    fn lapic(&self) -> Option<MappedMutexGuard<'a, LocalApic>> {
        let id = self.id;
        Some(MutexGuard::map(self.chips()?, |chips| {
            &mut chips.lapics[id]
        }))
    }

    /// Whether the VMM waits to inject an interrupt, and only the guest's flags can prevent that.
    fn awaits_window(&self) -> bool {
        self.own.wants_window
            && !self.own.has_window
            && self
                .chips()
                .is_none_or(|chips| chips.accepts_external(self.id))
    }

    /// An access of the guest to an MSR that is not the processor's own.
    fn emulate_msr(&mut self, index: u32, written: Option<u64>) -> Option<MsrAnswer> {
        let emulated = &mut self.own.emulated;
        if written.is_some() && matches!(index, TSC | TSC_ADJUST) {
            emulated.paravirt.clock_changed();
            self.own.leaves = true;
        }
        if !EmulatedMsrs::owns(index) {
            return None;
        }
        let result = match written {
            Some(value) => emulated.write(index, value, false).then_some(0),
            None => emulated.read(index, false),
        };
        // The guest reads the structure at once.
        self.own.leaves |= emulated.paravirt.is_due(self.own.now);
        result
            .map(MsrAnswer::Done)
            .or_else(|| self.own.msrs.access(index, written, true))
    }

    /// Leaves the guest if an interrupt has ended of which the VMM's own I/O APIC is to hear.
    fn tell_end(&mut self, ended: Option<u8>) {
        self.own.ended = self.own.ended.or(ended);
        self.own.leaves |= ended.is_some();
    }
}

impl PortIo for Around<'_> {
    fn port_read(&mut self, port: u16, data: &mut [u8]) {
        let is_here = (self.chips()).is_some_and(|mut chips| chips.port(port, Access::Read(data)));
        if !is_here {
            self.own.read(Kind::Port, port.into(), data);
        }
    }

    fn port_write(&mut self, port: u16, data: &[u8]) {
        let is_here = (self.chips()).is_some_and(|mut chips| chips.port(port, Access::Write(data)));
        if !is_here {
            self.own.write(Kind::Port, port.into(), data);
        }
    }

    fn must_wait(&mut self) -> bool {
        self.own.take_wait()
    }

    fn takes_strings(&self) -> bool {
        true
    }

    /// As with KVM, each element of OUTS is an exit, at which the registers show the progress.
    fn takes_string_writes(&self) -> bool {
        false
    }

    fn port_read_string(&mut self, port: u16, size: usize, data: &mut [u8]) {
        if self.has_port(port) {
            data.chunks_mut(size)
                .for_each(|element| self.port_read(port, element));
        } else {
            self.own.read_string(port, size, data);
        }
    }
}

impl Mmio for Around<'_> {
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]) {
        let read =
            |mut chips: MutexGuard<'_, Chips>| chips.memory(gpa, self.id, Access::Read(data));
        if !self.chips().is_some_and(read) {
            self.own.read(Kind::Memory, gpa, data);
        }
    }

    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        let write = |mut chips: MutexGuard<'_, Chips>| {
            let is_here = chips.memory(gpa, self.id, Access::Write(data));
            is_here.then(|| (chips.take_ended(), chips.deadline(self.id)))
        };
        match self.chips().and_then(write) {
            Some((ended, deadline)) => {
                self.own.hurry(deadline);
                self.tell_end(ended);
            }
            None => self.own.write(Kind::Memory, gpa, data),
        }
    }
}

impl InterruptSource for Around<'_> {
    fn interrupt_pending(&mut self) -> bool {
        if self.own.is_finishing() || self.own.has_injection() || self.own.blocks_interrupts {
            return false;
        }
        self.awaits_window() || self.lapic().is_some_and(|lapic| lapic.pending().is_some())
    }

    fn acknowledge(&mut self) -> Option<u8> {
        let vector = self
            .chips()
            .and_then(|mut chips| chips.acknowledge(self.id));
        if vector.is_none() && self.awaits_window() {
            (self.own.has_window, self.own.leaves) = (true, true);
        }
        vector
    }

    fn take_nmi(&mut self) -> bool {
        if self.own.is_finishing() || self.own.has_injection() || self.own.blocks_interrupts {
            return false;
        }
        if self.own.nmis > 0 {
            self.own.nmis -= 1;
            return true;
        }
        self.chips()
            .is_some_and(|mut chips| chips.take_nmi(self.id))
    }

    fn task_priority(&mut self) -> u8 {
        let own = self.own.priority;
        self.lapic().map_or(own, |lapic| lapic.task_priority())
    }

    fn set_task_priority(&mut self, class: u8) {
        if let Some(mut lapic) = self.lapic() {
            lapic.set_task_priority(class);
        } else if class < self.own.priority {
            // The VMM's local APIC may have an interrupt now.
            (self.own.plain_exit, self.own.leaves) = (Some(KVM_EXIT_SET_TPR), true);
        }
        self.own.priority = class;
    }

    fn apic_enabled(&mut self) -> bool {
        self.own.apic_base & 1 << 11 != 0
    }

    fn msr_read(&mut self, index: u32) -> Option<u64> {
        if LocalApic::owns_msr(index)
            && let Some(mut lapic) = self.lapic()
        {
            lapic.advance(now());
            return lapic.read_msr(index).ok();
        }
        match index {
            APIC_BASE => Some(self.own.apic_base),
            TSC_DEADLINE => Some(0),
            _ => None,
        }
    }

    fn msr_access(&mut self, index: u32, written: Option<u64>, refuses: bool) -> Option<MsrAnswer> {
        let answer = self.own.msrs.access(index, written, refuses);
        let answer = answer.or_else(|| self.emulate_msr(index, written));
        self.own.leaves |= answer == Some(MsrAnswer::Later);
        answer
    }

    fn hypercall(&mut self, registers: [u64; 5], cpl: u8, is_long: bool) -> Option<u64> {
        Some(self.call(registers, cpl, is_long).cast_unsigned())
    }

    fn msr_write(&mut self, index: u32, value: u64) -> bool {
        if !LocalApic::owns_msr(index) || index == APIC_BASE && !self.own.is_apic_base(value) {
            return false;
        }
        if let Some(mut chips) = self.chips() {
            if !chips.write_lapic_msr(self.id, index, value) {
                return false;
            }
            // Its timer may be due before the run was to end.
            self.own.hurry(chips.deadline(self.id));
            self.tell_end(chips.take_ended());
        } else if !matches!(index, APIC_BASE | TSC_DEADLINE) {
            return false;
        }
        if index == APIC_BASE {
            self.own.apic_base = value;
        }
        true
    }
}

impl Clock for Around<'_> {
    fn set_retired(&mut self, retired: u64) {
        self.own.set_now(retired);
    }

    fn tsc(&mut self) -> u64 {
        let time = now();
        self.own.delay.read(time);
        time
    }

    fn deadline(&mut self) -> u64 {
        self.own.deadline()
    }
}
