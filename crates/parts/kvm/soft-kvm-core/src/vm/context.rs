//! The vCPU state outside the emulated CPU: pending exits, the VMM's responses, injected events and
//! emulated MSRs.
//!
//! A device write is reported after its instruction retires. A read ends the run before its
//! instruction; the next run re-executes the instruction and finds the data here. No exit state
//! lives on a stack, so the VMM may save, modify or drop a vCPU during an exit.

use std::collections::VecDeque;

use x86_dbt::MsrAnswer;
use x86_dbt::vmm::RealTimeBudget;

use crate::devices::ioeventfd::IoEvents;
use crate::sys::clock;
use crate::vm::coalesced_mmio::CoalescedZones;
use crate::vm::delay_loop::DelayLoopDetector;
use crate::vm::msr_exits::MsrExits;
use crate::vm::msrs::EmulatedMsrs;
use crate::vm::run_page::{AddressSpace, DeviceAccess};
use crate::vm::smm::SmmProbe;
use crate::vm::tsc::TscRate;

/// An exit whose result the next `KVM_RUN` reads from `kvm_run`.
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
    /// The last known count of retired instructions. The run ends when it reaches `until`.
    pub(crate) now: u64,
    until: u64,
    /// The run must end after the current instruction.
    pub(crate) exit_requested: bool,
    /// Device accesses not yet reported to the VMM, oldest first.
    pub(crate) exits: VecDeque<DeviceAccess>,
    pub(crate) msrs: MsrExits,
    /// The last reported exit, if it needs a response.
    pub(crate) awaited_exit: Option<AwaitedExit>,
    /// Whether the first of `exits` is a write to protected host memory, which the next run
    /// repeats.
    pub(crate) has_faulted: bool,
    /// The `KVM_EXIT_*` reason of a pending exit without payload.
    pub(crate) plain_exit: Option<u32>,
    /// The data that the VMM supplied for the reads of the instruction at `response_tick`. The
    /// first `taken` entries have been consumed.
    responses: Vec<[u8; 8]>,
    response_tick: u64,
    taken: usize,
    /// The VMM's data for all elements of an INS.
    string: Option<Vec<u8>>,
    /// The last read has no data yet, so its instruction must restart.
    read_blocked: bool,
    /// A vector that the VMM injects.
    pub(crate) interrupt: Option<u8>,
    pub(crate) exception: Option<InjectedException>,
    /// The number of NMIs pending until the guest unblocks them. An injected NMI ignores blocking.
    pub(crate) nmis: u8,
    pub(crate) is_nmi_injected: bool,
    /// `KVM_GUESTDBG_BLOCKIRQ`: the debugger suppresses interrupts.
    pub(crate) blocks_interrupts: bool,
    /// The VMM has requested an interrupt-window exit; `has_window` is set once the window opens.
    pub(crate) wants_window: bool,
    pub(crate) has_window: bool,
    /// CR8. With an irqchip, the local APIC holds the current value.
    pub(crate) priority: u8,
    pub(crate) apic_base: u64,
    pub(crate) apic_base_reserved: u64,
    pub(crate) emulated: EmulatedMsrs,
    pub(crate) events: IoEvents,
    pub(crate) zones: CoalescedZones,
    pub(crate) tsc_rate: TscRate,
    pub(crate) smm_probe: SmmProbe,
    budget: RealTimeBudget,
    pub(crate) delay_loop: DelayLoopDetector,
    /// The vector of a pending `KVM_EXIT_IOAPIC_EOI`.
    pub(crate) eoi_vector: Option<u8>,
}

impl VcpuContext {
    /// Prepares a run of at most `budget` instructions.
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

    /// Whether this is a valid value for `IA32_APIC_BASE`.
    pub(crate) fn is_apic_base(&self, value: u64) -> bool {
        let is_x2apic_while_disabled = value >> 10 & 3 == 1;
        value & self.apic_base_reserved == 0 && !is_x2apic_while_disabled
    }

    fn clear_responses(&mut self) {
        self.responses.clear();
        (self.string, self.msrs.answer) = (None, None);
    }

    /// Whether a device or MSR exit is waiting to be reported.
    pub(crate) fn has_exit(&self) -> bool {
        !self.exits.is_empty() || self.msrs.exit.is_some()
    }

    /// Stores the VMM's data for a read by the instruction at tick `now`.
    pub(crate) fn complete_read(&mut self, now: u64, data: [u8; 8]) {
        self.response_tick = now;
        self.responses.push(data);
    }

    /// Stores the VMM's data for all elements of an INS.
    pub(crate) fn complete_string_read(&mut self, now: u64, data: Vec<u8>) {
        self.response_tick = now;
        self.string = Some(data);
    }

    /// Stores the VMM's result for an RDMSR or WRMSR.
    pub(crate) fn complete_msr(&mut self, now: u64, answer: MsrAnswer) {
        self.response_tick = now;
        self.msrs.answer = Some(answer);
    }

    /// Whether a response from the VMM is stored for the current instruction.
    pub(crate) fn has_response(&self) -> bool {
        !self.responses.is_empty() || self.string.is_some() || self.msrs.answer.is_some()
    }

    /// Whether the current instruction has yet to consume a response. It must complete before any
    /// interrupt is delivered.
    pub(crate) fn is_finishing(&self) -> bool {
        let is_left = self.taken < self.responses.len() || self.string.is_some();
        (is_left || self.msrs.answer.is_some()) && self.now == self.response_tick
    }

    /// Drops pending exits and responses, because execution continues at another address.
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

    /// The instruction count at which the run ends.
    pub(crate) fn deadline(&self) -> u64 {
        if self.exit_requested {
            self.now
        } else {
            self.until
        }
    }

    /// Estimates how many instructions can run from `ticks` until the timer deadline `due`.
    pub(crate) fn instruction_budget(&mut self, due: Option<u64>, ticks: u64) -> u64 {
        let until = |due| self.budget.until(due, clock::now(), ticks);
        due.map_or(RealTimeBudget::WITHOUT_TIMER, until)
    }

    /// Shortens the run so that it ends by the timer deadline `due`.
    pub(crate) fn limit_run(&mut self, due: Option<u64>) {
        let budget = self.instruction_budget(due, self.now);
        self.until = self.until.min(self.now.saturating_add(budget));
    }

    pub(crate) fn read(&mut self, kind: AddressSpace, address: u64, data: &mut [u8]) {
        if let Some(answer) = self.responses.get(self.taken) {
            data.copy_from_slice(&answer[..data.len()]);
            self.taken += 1;
            return;
        }
        // Use leftover INS data, which exists only if the VMM has changed the instruction's repeat
        // count.
        if self.take_ins_data(data) {
            return;
        }
        self.read_blocked = true;
        self.queue_exit(access(kind, false, address, data));
    }

    /// Consumes the data for an INS; `false` if there is none.
    fn take_ins_data(&mut self, data: &mut [u8]) -> bool {
        let string = self.string.take();
        let bytes = string.iter().flatten();
        data.iter_mut()
            .zip(bytes)
            .for_each(|(to, from)| *to = *from);
        string.is_some()
    }

    /// Reads several elements of `size` bytes from a port.
    pub(crate) fn read_string(&mut self, port: u16, size: usize, data: &mut [u8]) {
        if self.take_ins_data(data) {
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

    /// Returns whether the last read must wait for the VMM, and clears that flag.
    pub(crate) fn take_read_blocked(&mut self) -> bool {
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
    fn port_read_exits_to_vmm_once_and_completes_on_reentry() {
        let mut context = VcpuContext::default();
        let mut data = [0xee; 2];
        context.begin(10, 100);
        context.read(AddressSpace::Port, 0x3f8, &mut data);
        assert!(context.take_read_blocked() && context.exits.pop_front().is_some());
        assert_eq!(context.deadline(), 10);
        context.complete_read(10, [1, 2, 3, 4, 5, 6, 7, 8]);
        context.begin(10, 100);
        assert!(context.is_finishing(), "interrupts come later");
        context.read(AddressSpace::Port, 0x3f8, &mut data);
        assert_eq!((data, context.take_read_blocked()), ([1, 2], false));
        context.set_now(11);
        assert!(!context.has_response() && context.exits.is_empty());
    }

    #[test]
    fn stale_read_response_is_dropped() {
        let mut context = VcpuContext::default();
        context.complete_read(10, [1; 8]);
        context.begin(11, 100);
        context.read(AddressSpace::Memory, 0x1000, &mut [0; 4]);
        assert!(context.take_read_blocked());
    }
}
