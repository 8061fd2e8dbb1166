//! All that one processor reaches during a run: chips that are here, and the VMM's devices.

use apic::LocalApic;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use x86_dbt::{Clock, InterruptSource, Mmio, MsrAnswer, PortIo};

use crate::chips::{APIC_BASE, Access, Chips};
use crate::clock::{CLOCK_MSRS, ClockRequest, now};
use crate::msr_exits::is_offered;
use crate::pending::Pending;
use crate::run_page::Kind;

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

    /// The processor stops once for all elements. The VMM gets one exit for those of INS, and one
    /// for each of OUTS, as from KVM: Firecracker drops a write that has several.
    fn takes_strings(&self) -> bool {
        true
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
            is_here.then(|| chips.take_ended())
        };
        match self.chips().and_then(write) {
            Some(ended) => self.tell_end(ended),
            None => self.own.write(Kind::Memory, gpa, data),
        }
    }
}

impl InterruptSource for Around<'_> {
    fn interrupt_pending(&mut self) -> bool {
        if self.own.is_finishing() || self.own.blocks_interrupts {
            return false;
        }
        let own = &self.own;
        let is_wanted = own.interrupt.is_some() || own.wants_window && !own.has_window;
        is_wanted || self.lapic().is_some_and(|lapic| lapic.pending().is_some())
    }

    fn acknowledge(&mut self) -> Option<u8> {
        let injected = self.own.interrupt.take();
        let vector = injected.or_else(|| self.chips()?.acknowledge(self.id));
        if vector.is_none() {
            // The guest would take one: that is what the VMM waits for.
            (self.own.has_window, self.own.leaves) = (true, true);
        }
        vector
    }

    fn take_nmi(&mut self) -> bool {
        !self.own.is_finishing()
            && (std::mem::take(&mut self.own.nmi)
                || self
                    .chips()
                    .is_some_and(|mut chips| chips.take_nmi(self.id)))
    }

    fn task_priority(&mut self) -> u8 {
        let own = self.own.priority;
        self.lapic().map_or(own, |lapic| lapic.task_priority())
    }

    fn set_task_priority(&mut self, class: u8) {
        self.own.priority = class;
        if let Some(mut lapic) = self.lapic() {
            lapic.set_task_priority(class);
        }
    }

    fn apic_enabled(&mut self) -> bool {
        self.lapic().is_none_or(|lapic| lapic.is_enabled())
    }

    fn msr_read(&mut self, index: u32) -> Option<u64> {
        if LocalApic::owns_msr(index)
            && let Some(mut lapic) = self.lapic()
        {
            lapic.advance(now());
            return lapic.read_msr(index).ok();
        }
        // What Linux reads without looking whether it is there, such as the microcode's version, is
        // 0.
        let kept = || self.own.others.get(&index).copied().unwrap_or(0);
        match index {
            APIC_BASE => Some(self.own.apic_base),
            _ => is_offered(index).then(kept),
        }
    }

    fn msr_access(&mut self, index: u32, written: Option<u64>, refuses: bool) -> Option<MsrAnswer> {
        let answer = self.own.msrs.access(index, written, refuses);
        self.own.leaves |= answer == Some(MsrAnswer::Later);
        answer
    }

    fn hypercall(&mut self, registers: [u64; 5], cpl: u8, is_long: bool) -> Option<u64> {
        Some(self.call(registers, cpl, is_long).cast_unsigned())
    }

    fn msr_write(&mut self, index: u32, value: u64) -> bool {
        let id = self.id;
        match self.chips.map(Mutex::lock) {
            Some(mut chips) if LocalApic::owns_msr(index) => {
                chips.lapics[id].advance(now());
                // KVM ignores the delivery status, where hardware raises #GP.
                let value = match index {
                    X2APIC_COMMAND => value & !(1 << 12),
                    _ => value,
                };
                let Ok(output) = chips.lapics[id].write_msr(index, value) else {
                    return false;
                };
                chips.route(output, id);
                if index == APIC_BASE {
                    // VMMs read it in `kvm_run`.
                    self.own.apic_base = value;
                }
                // Its timer may be due before the run was to end.
                self.own.hurry(chips.deadline(id));
                let ended = chips.take_ended();
                drop(chips);
                self.tell_end(ended);
            }
            _ if index == APIC_BASE => self.own.apic_base = value,
            _ if !is_offered(index) => return false,
            _ => {
                if CLOCK_MSRS.contains(&index)
                    && let Some(request) = ClockRequest::of_msr(index, value)
                {
                    self.own.clocks.push(request);
                    // The guest reads it at once.
                    self.own.leaves = true;
                }
                self.own.others.insert(index, value);
            }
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

/// The interrupt command register in x2APIC mode.
const X2APIC_COMMAND: u32 = 0x830;
