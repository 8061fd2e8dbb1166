//! The board: devices, interrupt controllers and the clock, behind the platform traits that a vCPU
//! uses.

mod bus_memory;
mod clock;
mod config;
mod device;
mod events;
mod failures;
mod functions;
mod history;
mod interrupts;
mod kinds;
mod pci;
#[cfg(feature = "virtio")]
mod pinned_memory;
mod platform;
mod plug;
#[cfg_attr(not(feature = "iommu"), path = "board/no_remapping.rs")]
mod remapping;
mod remote;
mod reserved;
#[cfg(feature = "virtio")]
mod ring_memory;
mod saved;
mod slot;
mod slot_device;
mod slots;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::fmt;
use std::num::NonZeroU16;
use std::time::Duration;

use apic::LocalApic;
use pc_devices::{AcpiPm, BootTimer, Button, DebugConsole, DebugExit, Mc146818};
#[cfg(doc)]
use pc_platform::{Clock, Mmio};
#[cfg(feature = "iommu")]
use vtd::{Counters, IotlbCounters};

use crate::devices::Com1;
#[cfg(feature = "iommu")]
use crate::devices::{Assigned, AssignedCounts};
use clock::InstructionClock;
use history::InterruptTrace;
use interrupts::Interrupts;
use pci::Pci;
use slots::Slots;

pub use bus_memory::BusMemory;
pub(crate) use bus_memory::DmaWriteLog;
pub use config::{BoardConfig, BoardError, Chipset};
pub use device::{Claimed, Device, HostSide, PciFunction, Saved};
pub use failures::DeviceFailure;
pub use interrupts::{SavedApics, SavedInterrupts};
pub use kinds::DeviceKind;
#[cfg(feature = "virtio")]
pub use pinned_memory::PinnedBusMemory;
pub use plug::{PlugError, Socket};
pub use remapping::IommuConfig;
pub(crate) use remapping::Remapping;
pub use remote::{Signal, Waiting};
#[cfg(feature = "virtio")]
pub use ring_memory::BusRing;
#[cfg(feature = "virtio")]
pub(crate) use ring_memory::RingMemory;
pub use saved::{SaveError, SavedBoard};
pub use slot::{Claims, Context, Place};
pub use slot_device::SlotDevice;

/// Frequency of the time-stamp counter in Hz.
pub const TSC_HZ: u64 = 1_000_000_000;
/// Frequency of the local APIC timer in Hz, before its divider. Equals the crystal frequency in
/// CPUID leaf 0x15.
pub const APIC_TIMER_HZ: u64 = 1_000_000_000;

/// Why the VM should stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Outcome {
    /// The guest powered off through ACPI.
    PowerOff,
    /// The guest requested a sleep state other than S5, with this `SLP_TYP`.
    Sleep(u8),
    /// The guest reset the VM.
    Reset,
    /// The guest wrote this to the debug-exit port.
    DebugExit(u32),
}

/// Accesses by the guest to one device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exits {
    /// Reads.
    pub reads: u64,
    /// Writes.
    pub writes: u64,
}

/// A PC's chipset, and the devices that are plugged into it.
///
/// Implements the traits of [`pc_platform::Platform`]. Virtual time advances through
/// [`pc_platform::Clock::set_retired`] and [`skip_idle_to`](Self::skip_idle_to). The board is
/// deterministic: the same accesses at the same times give the same results.
pub struct Board {
    chipset: Chipset,
    slots: Slots,
    interrupts: Interrupts,
    pci: Pci,
    remapping: Option<Remapping>,
    written: DmaWriteLog,
    history: Option<InterruptTrace>,
    /// IRQ levels last reported by [`take_line_changes`](Board::take_line_changes).
    reported_lines: u32,
    clock: InstructionClock,
    /// Latency of a port access.
    port_ns: u64,
    /// The earliest deadline of any device, in nanoseconds; `u64::MAX` for none.
    deadline_ns: u64,
    /// The time at which vCPUs must exit; `u64::MAX` for never.
    alarm_ns: u64,
    /// Whether a device deadline had expired when the vCPU last updated the clock.
    was_due: bool,
    outcome: Option<Outcome>,
    /// Exit counters of built-in devices.
    exits: [Exits; DeviceKind::ALL.len()],
}

impl fmt::Debug for Board {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Board")
            .field("chipset", &self.chipset)
            .field("clock", &self.clock)
            .field("outcome", &self.outcome)
            .finish_non_exhaustive()
    }
}

impl Board {
    /// Maximum number of vCPUs.
    pub const MAX_PROCESSORS: u8 = 8;
    /// Maximum number of SR-IOV virtual functions per NIC.
    pub const MAX_VIRTUAL_FUNCTIONS: u8 = 7;
    /// Default [latency](Self::set_port_time) of a port access in nanoseconds: one ISA bus cycle.
    pub const PORT_NS: u64 = 1_000;
    /// Maximum number of deadlines processed by one [`skip_idle`](Self::skip_idle) or clock jump.
    pub const IDLE_STEPS: usize = 10_000;

    /// Sets the latency of a port access in nanoseconds. Guests that poll a timer rely on the
    /// default of 1,000, which matches real hardware. Use 0 if the engine runs in host time.
    pub fn set_port_time(&mut self, ns: u64) {
        self.port_ns = ns;
    }

    /// The latency of a port access, in nanoseconds.
    #[must_use]
    pub fn port_time(&self) -> u64 {
        self.port_ns
    }

    /// The set of built-in devices.
    #[must_use]
    pub fn chipset(&self) -> Chipset {
        self.chipset
    }

    /// Nanoseconds since the start.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.clock.now()
    }

    /// The earliest timer deadline of any device, in nanoseconds.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        (self.deadline_ns != u64::MAX).then_some(self.deadline_ns)
    }

    /// Makes vCPUs also exit at time `ns` ([`Clock::deadline`]), invisibly to the guest. `u64::MAX`
    /// disables the alarm.
    pub fn set_alarm(&mut self, ns: u64) {
        self.alarm_ns = ns;
    }

    /// Whether a device deadline had expired when the vCPU last updated the clock.
    #[must_use]
    pub fn was_due(&self) -> bool {
        self.was_due
    }

    /// Sets the guest time per instruction from now on. Call between runs.
    pub fn set_ns_per_instruction(&mut self, ns: NonZeroU16) {
        self.clock.set_rate(ns);
    }

    /// Advances the clock to `ns` as idle time, firing expired timers in order.
    pub fn skip_idle_to(&mut self, ns: u64) {
        self.trace_idle(true);
        self.clock.skip_to(ns);
        self.run_timers();
        self.trace_idle(false);
    }

    /// Advances the clock for a halted vCPU, deadline by deadline, until an interrupt is pending or
    /// the VM stops. Returns `false` if nothing can ever wake the vCPU.
    ///
    /// One call skips at most [`IDLE_STEPS`](Self::IDLE_STEPS) deadlines, so the caller must check
    /// for interrupts after `true`.
    pub fn skip_idle(&mut self) -> bool {
        self.skip_idle_until(Self::requests_interrupt)
    }

    /// Like [`skip_idle`](Self::skip_idle), but with the wakeup condition `woken`, for SMP guests.
    pub fn skip_idle_until(&mut self, woken: impl Fn(&Self) -> bool) -> bool {
        for _ in 0..Self::IDLE_STEPS {
            if woken(self) || self.outcome.is_some() {
                return true;
            }
            let Some(deadline) = self.next_deadline() else {
                return false;
            };
            self.skip_idle_to(deadline);
        }
        true
    }

    /// Whether the current vCPU has a pending interrupt.
    #[must_use]
    pub fn requests_interrupt(&self) -> bool {
        self.interrupts.requested()
    }

    /// Makes `processor`, which has retired `retired` instructions, the current vCPU. With
    /// `sharers` time-sliced vCPUs, an instruction advances the clock by 1/`sharers` of its
    /// duration.
    ///
    /// # Panics
    ///
    /// If there is no such vCPU, or `sharers` is zero.
    pub fn switch_to(&mut self, processor: usize, retired: u64, sharers: u64) {
        self.clock.switch_vcpu(retired, sharers);
        self.interrupts.select(processor);
    }

    /// The local APIC of a vCPU.
    ///
    /// # Panics
    ///
    /// When there is no such vCPU, or no local APIC ([`Chipset::Legacy`]).
    #[must_use]
    pub fn lapic(&self, processor: usize) -> &LocalApic {
        &self.interrupts.lapics()[processor]
    }

    /// Mutable access to a vCPU's local APIC.
    ///
    /// # Panics
    ///
    /// As [`lapic`](Self::lapic).
    pub fn lapic_mut(&mut self, processor: usize) -> &mut LocalApic {
        &mut self.interrupts.lapics_mut()[processor]
    }

    /// The number of vCPUs.
    #[must_use]
    pub fn processors(&self) -> usize {
        self.interrupts.lapics().len().max(1)
    }

    /// The guest's request to stop the VM, if any.
    #[must_use]
    pub fn outcome(&self) -> Option<Outcome> {
        self.outcome
    }

    /// The first device of a type that is on the board.
    #[must_use]
    pub fn device<T: Any>(&self) -> Option<&T> {
        self.slots.device()
    }

    /// All devices of type `T`, in order of insertion.
    pub fn devices_of<T: Any>(&self) -> impl Iterator<Item = &T> {
        self.slots.devices()
    }

    /// Calls `action` with the first device of type `T`, then updates its interrupts and deadline.
    /// Use it for host events such as a button press. Returns `None` if there is no such device.
    pub fn with_device<T: Any, A>(&mut self, action: impl FnOnce(&mut T) -> A) -> Option<A> {
        let (slot, device) = self.slots.device_mut()?;
        let answer = action(device);
        self.poll_device(slot);
        self.propagate();
        Some(answer)
    }

    /// Clears the log of DMA writes ([`Mmio::take_written`]). Hardware vCPUs do not consume the
    /// log, so a KVM run loop calls this periodically.
    pub fn forget_written(&self) {
        self.written.clear();
    }

    /// Registers `notice` to be called with the address and length of each DMA write before it
    /// happens, so that the old contents can be copied.
    pub fn tell_before_writes(&self, notice: impl Fn(u64, u64) + Send + 'static) {
        self.written.set_hook(Box::new(notice));
    }

    /// Sets the RTC, with sub-second precision.
    pub fn set_time_of_day(&mut self, since_1970: Duration) {
        self.with_device(|clock: &mut Mc146818| {
            let seconds = i64::try_from(since_1970.as_secs()).unwrap_or(i64::MAX);
            clock.set_time(seconds, since_1970.subsec_nanos());
        });
    }

    /// Queues input for the serial console.
    pub fn push_input(&mut self, bytes: &[u8]) {
        self.with_device(|com1: &mut Com1| com1.push_input(bytes));
    }

    /// Queues input for the [`SerialPort`](crate::SerialPort) named `port`, such as `COM4`. Returns
    /// `false` if there is no such port.
    pub fn push_input_on(&mut self, port: &str, bytes: &[u8]) -> bool {
        let found = self
            .slots
            .device_where_mut(|device: &Com1| Device::name(device) == port);
        let Some((slot, device)) = found else {
            return false;
        };
        device.push_input(bytes);
        self.poll_device(slot);
        self.propagate();
        true
    }

    /// Removes the debug-exit device from port 0xf4, for VMs that have it elsewhere or not at all.
    pub fn remove_debug_exit(&mut self) {
        for &(first, _) in DebugExit::PORTS {
            self.slots.release_ports(first);
        }
    }

    /// Presses the power button.
    pub fn press_power_button(&mut self) {
        self.with_device(|pm: &mut AcpiPm| pm.press(Button::Power));
    }

    /// Takes the output of the debug console.
    pub fn take_debug_output(&mut self) -> Vec<u8> {
        let console = self.slots.device_mut::<DebugConsole>();
        console.map_or_else(Vec::new, |(_, console)| console.take_output())
    }

    /// The time at which the guest signalled boot completion, in nanoseconds.
    #[must_use]
    pub fn booted_at(&self) -> Option<u64> {
        self.device::<BootTimer>()?.booted_at()
    }

    /// The IOMMU and IOTLB counters, if there is an IOMMU.
    #[cfg(feature = "iommu")]
    #[must_use]
    pub fn remapping_counters(&self) -> Option<(Counters, IotlbCounters)> {
        self.remapping.as_ref().map(Remapping::counters)
    }

    /// The counters of the [assigned](Self::assign) device, if there is one.
    #[cfg(feature = "iommu")]
    #[must_use]
    pub fn assigned(&self) -> Option<AssignedCounts> {
        self.device().map(Assigned::counts)
    }

    /// The error that disconnected the assigned device, if any.
    #[cfg(feature = "iommu")]
    #[must_use]
    pub fn assigned_failure(&self) -> Option<&std::io::Error> {
        self.device().and_then(Assigned::failure)
    }
}
