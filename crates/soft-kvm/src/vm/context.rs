//! What lies between a processor and its VMM: accesses to devices that wait for an answer, and
//! interrupts that the VMM injects.
//!
//! A write is told once its instruction is done. A read has the run end before its instruction; the
//! next run executes that again, and finds the answers here. So nothing of an exit is on a stack,
//! and a VMM may save, change or drop a processor in the middle of one.

use std::collections::VecDeque;

use x86_dbt::{MsrAnswer, RealTimeBudget};

use crate::devices::ioeventfd::IoEvents;
use crate::sys::clock;
use crate::vm::coalesced_mmio::CoalescedZones;
use crate::vm::delay_loop::DelayLoopDetector;
use crate::vm::msr_exits::MsrExits;
use crate::vm::msrs::EmulatedMsrs;
use crate::vm::run_page::{AddressSpace, DeviceAccess};

/// What the next run finds an answer to in `kvm_run`.
#[derive(Debug)]
pub(crate) enum AwaitedExit {
    Device(DeviceAccess),
    Msr,
}

/// An exception that the VMM injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InjectedException {
    pub(crate) vector: u8,
    pub(crate) error: Option<u32>,
}

#[derive(Debug, Default)]
pub(crate) struct VcpuContext {
    /// Instructions that the processor had executed at the last look, and where its run is to end.
    pub(crate) now: u64,
    until: u64,
    /// The run is to end after this instruction.
    pub(crate) exit_requested: bool,
    /// What the VMM has yet to hear, in order.
    pub(crate) exits: VecDeque<DeviceAccess>,
    pub(crate) msrs: MsrExits,
    /// The latest exit, if the VMM answers it.
    pub(crate) awaited_exit: Option<AwaitedExit>,
    /// The first of `exits` is a write to protected host memory, which the next run repeats.
    pub(crate) has_faulted: bool,
    /// The reason of an exit that has no details.
    pub(crate) plain_exit: Option<u32>,
    /// The VMM's answers to the reads of the instruction at `answered_at`, and how many of them it
    /// has taken.
    responses: Vec<[u8; 8]>,
    response_tick: u64,
    taken: usize,
    /// The answer to all elements of a string instruction.
    string: Option<Vec<u8>>,
    /// The latest read has no answer.
    read_blocked: bool,
    /// A vector that the VMM injects.
    pub(crate) interrupt: Option<u8>,
    pub(crate) exception: Option<InjectedException>,
    /// NMIs that wait until the guest does not block them, and one that does not wait.
    pub(crate) nmis: u8,
    pub(crate) is_nmi_injected: bool,
    /// A debugger does not want interrupts while it steps.
    pub(crate) blocks_interrupts: bool,
    /// The VMM wants to hear when an interrupt could be injected, and whether that is so.
    pub(crate) wants_window: bool,
    pub(crate) has_window: bool,
    /// CR8 and the APIC's base where there is no APIC here.
    pub(crate) priority: u8,
    pub(crate) apic_base: u64,
    pub(crate) apic_base_reserved: u64,
    pub(crate) emulated: EmulatedMsrs,
    pub(crate) events: IoEvents,
    pub(crate) zones: CoalescedZones,
    budget: RealTimeBudget,
    pub(crate) delay_loop: DelayLoopDetector,
    /// A vector that has ended, of which the VMM's own I/O APIC is to hear.
    pub(crate) eoi_vector: Option<u8>,
}

impl VcpuContext {
    /// Must come before each run, of `budget` instructions at most.
    pub(crate) fn begin(&mut self, now: u64, budget: u64) {
        (self.now, self.until) = (now, now.saturating_add(budget));
        (self.exit_requested, self.read_blocked, self.has_window) = (false, false, false);
        self.taken = 0;
        if self.response_tick != now {
            self.clear_responses();
        }
    }

    /// Whether the VMM has injected an event that the next run delivers first.
    pub(crate) fn has_injection(&self) -> bool {
        self.exception.is_some() || self.interrupt.is_some() || self.is_nmi_injected
    }

    /// Whether `IA32_APIC_BASE` can have this value.
    pub(crate) fn is_apic_base(&self, value: u64) -> bool {
        let is_x2apic_while_disabled = value >> 10 & 3 == 1;
        value & self.apic_base_reserved == 0 && !is_x2apic_while_disabled
    }

    fn clear_responses(&mut self) {
        self.responses.clear();
        (self.string, self.msrs.answer) = (None, None);
    }

    /// Whether there is something that the VMM has yet to hear.
    pub(crate) fn has_exit(&self) -> bool {
        !self.exits.is_empty() || self.msrs.exit.is_some()
    }

    /// The VMM's answer to the read that was the latest exit, for the instruction that waits at
    /// `now`.
    pub(crate) fn complete_read(&mut self, now: u64, data: [u8; 8]) {
        self.response_tick = now;
        self.responses.push(data);
    }

    /// The same for all elements of a string instruction.
    pub(crate) fn complete_string_read(&mut self, now: u64, data: Vec<u8>) {
        self.response_tick = now;
        self.string = Some(data);
    }

    /// The same for an access to a model-specific register.
    pub(crate) fn complete_msr(&mut self, now: u64, answer: MsrAnswer) {
        self.response_tick = now;
        self.msrs.answer = Some(answer);
    }

    /// Whether an instruction waits whose reads are answered.
    pub(crate) fn has_response(&self) -> bool {
        !self.responses.is_empty() || self.string.is_some() || self.msrs.answer.is_some()
    }

    /// Whether a device has answered an instruction that is still to be executed: it comes before
    /// any interrupt.
    pub(crate) fn is_finishing(&self) -> bool {
        let is_left = self.taken < self.responses.len() || self.string.is_some();
        (is_left || self.msrs.answer.is_some()) && self.now == self.response_tick
    }

    /// Drops the answers: the processor continues elsewhere.
    pub(crate) fn cancel_exits(&mut self) {
        self.clear_responses();
        self.exits.clear();
        self.has_faulted = false;
        (self.msrs.exit, self.awaited_exit) = (None, None);
    }

    pub(crate) fn set_now(&mut self, now: u64) {
        self.now = now;
        if now != self.response_tick && self.has_response() {
            self.clear_responses();
            self.taken = 0;
        }
    }

    /// Where the run ends.
    pub(crate) fn deadline(&self) -> u64 {
        if self.exit_requested {
            self.now
        } else {
            self.until
        }
    }

    /// The instructions to run after `ticks`, until a timer is `due`.
    pub(crate) fn budget(&mut self, due: Option<u64>, ticks: u64) -> u64 {
        let until = |due| self.budget.until(due, clock::now(), ticks);
        due.map_or(RealTimeBudget::WITHOUT_TIMER, until)
    }

    /// Has the run end when a timer is `due`, at the latest.
    pub(crate) fn limit_run(&mut self, due: Option<u64>) {
        let budget = self.budget(due, self.now);
        self.until = self.until.min(self.now.saturating_add(budget));
    }

    pub(crate) fn read(&mut self, kind: AddressSpace, address: u64, data: &mut [u8]) {
        if let Some(answer) = self.responses.get(self.taken) {
            data.copy_from_slice(&answer[..data.len()]);
            self.taken += 1;
            return;
        }
        // Only if the VMM has changed the counter of a string instruction.
        if self.take_string(data) {
            return;
        }
        self.read_blocked = true;
        self.queue_exit(access(kind, false, address, data));
    }

    /// Takes the answer to a string instruction, if there is one.
    fn take_string(&mut self, data: &mut [u8]) -> bool {
        let string = self.string.take();
        let bytes = string.iter().flatten();
        data.iter_mut()
            .zip(bytes)
            .for_each(|(to, from)| *to = *from);
        string.is_some()
    }

    /// Reads several elements of `size` bytes from a port.
    pub(crate) fn read_string(&mut self, port: u16, size: usize, data: &mut [u8]) {
        if self.take_string(data) {
            return;
        }
        self.read_blocked = true;
        self.queue_exit(DeviceAccess {
            string: Some((&*data).into()),
            ..access(AddressSpace::Port, false, port.into(), &data[..size])
        });
    }

    pub(crate) fn write(&mut self, kind: AddressSpace, address: u64, data: &[u8]) {
        if self
            .events
            .trigger(kind == AddressSpace::Port, address, data)
        {
            return;
        }
        let access = access(kind, true, address, data);
        if !self.zones.put(&access) {
            self.queue_exit(access);
        }
    }

    fn queue_exit(&mut self, access: DeviceAccess) {
        self.exit_requested = true;
        self.exits.push_back(access);
    }

    /// Whether the latest read has to wait for its answer.
    pub(crate) fn take_wait(&mut self) -> bool {
        std::mem::take(&mut self.read_blocked)
    }
}

fn access(kind: AddressSpace, is_write: bool, address: u64, bytes: &[u8]) -> DeviceAccess {
    let mut data = [0; 8];
    data[..bytes.len()].copy_from_slice(bytes);
    DeviceAccess {
        kind,
        is_write,
        address,
        length: bytes.len() as u8,
        data,
        string: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_exits_once_then_completes() {
        let mut context = VcpuContext::default();
        let mut data = [0xee; 2];
        context.begin(10, 100);
        context.read(AddressSpace::Port, 0x3f8, &mut data);
        assert!(context.take_wait() && context.exits.pop_front().is_some());
        assert_eq!(context.deadline(), 10);
        context.complete_read(10, [1, 2, 3, 4, 5, 6, 7, 8]);
        context.begin(10, 100);
        assert!(context.is_finishing(), "interrupts come later");
        context.read(AddressSpace::Port, 0x3f8, &mut data);
        assert_eq!((data, context.take_wait()), ([1, 2], false));
        context.set_now(11);
        assert!(!context.has_response() && context.exits.is_empty());
    }

    #[test]
    fn stale_read_response_is_dropped() {
        let mut context = VcpuContext::default();
        context.complete_read(10, [1; 8]);
        context.begin(11, 100);
        context.read(AddressSpace::Memory, 0x1000, &mut [0; 4]);
        assert!(context.take_wait());
    }
}
