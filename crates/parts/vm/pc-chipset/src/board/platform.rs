//! The platform traits for the board: PIO and MMIO dispatch, interrupts and time.

use std::time::Duration;

use apic::ApicEvent;
use pc_devices::I8259Pair;
use pc_platform::{Clock, InterruptSource, Mmio, NativeTime, PortIo, SteadyTsc};

use super::interrupts::ApicRegion;
use super::remapping::Remapping;
use super::slot::{Context, Place};
use super::{Board, Chipset, Device, DeviceKind, TSC_HZ};

impl PortIo for Board {
    fn port_read(&mut self, port: u16, data: &mut [u8]) {
        let ns = match self.target(port) {
            Target::Slot(slot, place) => self.access(slot, false, |device, context| {
                device.read(place, data, context);
            }),
            Target::I8259 => {
                self.count(DeviceKind::I8259, false);
                self.interrupts.pic.read(port, data);
                self.trace_pic_access(port, None);
                self.propagate();
                self.port_ns
            }
            Target::PciConfig => {
                self.count(DeviceKind::PciConfig, false);
                self.config_read(port, data);
                self.propagate();
                self.port_ns
            }
            Target::Nothing => {
                self.count(DeviceKind::UnassignedPort, false);
                data.fill(0xff);
                self.port_ns
            }
        };
        self.charge_port_latency(ns);
    }

    fn port_write(&mut self, port: u16, data: &[u8]) {
        let ns = match self.target(port) {
            Target::Slot(slot, place) => self.access(slot, true, |device, context| {
                device.write(place, data, context);
            }),
            Target::I8259 => {
                self.count(DeviceKind::I8259, true);
                self.interrupts.pic.write(port, data);
                self.trace_pic_access(port, data.first().copied());
                self.propagate();
                self.port_ns
            }
            Target::PciConfig => {
                self.count(DeviceKind::PciConfig, true);
                self.config_write(port, data);
                self.propagate();
                self.port_ns
            }
            Target::Nothing => {
                self.count(DeviceKind::UnassignedPort, true);
                self.port_ns
            }
        };
        self.charge_port_latency(ns);
    }
}

impl Mmio for Board {
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]) {
        if let Some((window, offset)) = self.interrupts.apic_at(gpa) {
            return self.controller_read(window, offset, data);
        }
        if let (Some(offset), Some(remapping)) = (Remapping::offset(gpa), &self.remapping) {
            remapping.read(offset, data);
            return self.count(DeviceKind::Iommu, false);
        }
        if let Some(offset) = self.pci.ecam_offset(gpa) {
            self.count(DeviceKind::PciConfig, false);
            self.ecam_read(offset, data);
            return self.propagate();
        }
        match self.slots.find_by_mmio_address(gpa) {
            Some((slot, place)) => {
                self.access(slot, false, |device, context| {
                    device.read(place, data, context);
                });
            }
            None => {
                data.fill(0xff);
                self.count(DeviceKind::UnassignedMemory, false);
            }
        }
    }

    fn take_written(&mut self) -> Option<(u64, u64)> {
        self.written.take()
    }

    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        if let Some((window, offset)) = self.interrupts.apic_at(gpa) {
            return self.controller_write(window, offset, data);
        }
        if let (Some(offset), Some(remapping)) = (Remapping::offset(gpa), &self.remapping) {
            remapping.write(offset, data);
            self.count(DeviceKind::Iommu, true);
            return self.propagate();
        }
        if let Some(offset) = self.pci.ecam_offset(gpa) {
            self.count(DeviceKind::PciConfig, true);
            self.ecam_write(offset, data);
            return self.propagate();
        }
        match self.slots.find_by_mmio_address(gpa) {
            Some((slot, place)) => {
                self.access(slot, true, |device, context| {
                    device.write(place, data, context);
                });
            }
            None => self.count(DeviceKind::UnassignedMemory, true),
        }
    }
}

impl InterruptSource for Board {
    fn interrupt_pending(&mut self) -> bool {
        self.interrupts.requested()
    }

    fn acknowledge(&mut self) -> Option<u8> {
        self.trace_delivery();
        let vector = self.interrupts.acknowledge();
        self.trace_requests();
        vector
    }

    fn take_nmi(&mut self) -> bool {
        self.interrupts
            .lapic_mut()
            .is_some_and(apic::LocalApic::take_nmi)
    }

    fn apic_enabled(&mut self) -> bool {
        let lapic = self.interrupts.lapic();
        lapic.is_none_or(apic::LocalApic::is_enabled)
    }

    fn task_priority(&mut self) -> u8 {
        self.interrupts
            .lapic()
            .map_or(0, apic::LocalApic::task_priority)
    }

    fn set_task_priority(&mut self, class: u8) {
        if let Some(lapic) = self.interrupts.lapic_mut() {
            lapic.set_task_priority(class);
            self.interrupts.propagate();
        }
        let value = u64::from(class) << 4;
        self.trace(ApicEvent::Write {
            register: TASK_PRIORITY,
            value,
        });
    }

    fn msr_read(&mut self, index: u32) -> Option<u64> {
        if !apic::LocalApic::owns_msr(index) {
            return None;
        }
        self.count(DeviceKind::LocalApic, false);
        self.advance_lapic();
        if let Some(register) = x2apic_msr_to_register(index) {
            self.trace(ApicEvent::Read { register });
        }
        let value = self.interrupts.read_msr(index);
        self.propagate();
        value
    }

    fn msr_write(&mut self, index: u32, value: u64) -> bool {
        if !apic::LocalApic::owns_msr(index) {
            return false;
        }
        self.count(DeviceKind::LocalApic, true);
        self.advance_lapic();
        if let Some(register) = x2apic_msr_to_register(index) {
            self.trace(ApicEvent::Write { register, value });
        }
        let taken = self.interrupts.write_msr(index, value);
        self.propagate();
        taken
    }
}

impl NativeTime for Board {
    fn time_left(&mut self) -> Option<Duration> {
        let deadline = self.next_deadline()?;
        Some(Duration::from_nanos(deadline.saturating_sub(self.now())))
    }

    fn pass(&mut self, time: Duration) {
        let passed = u64::try_from(time.as_nanos()).unwrap_or(0);
        self.skip_idle_to(self.now() + passed);
    }

    fn is_interrupted(&mut self) -> bool {
        self.requests_interrupt()
    }

    fn is_over(&mut self) -> bool {
        self.outcome().is_some()
    }
}

impl Clock for Board {
    fn set_retired(&mut self, retired: u64) {
        self.clock.set_retired(retired);
        self.was_due = self.now() >= self.deadline_ns;
        if self.was_due {
            self.run_timers();
        }
    }

    fn tsc(&mut self) -> u64 {
        let ticks = u128::from(self.now()) * u128::from(TSC_HZ) / 1_000_000_000;
        u64::try_from(ticks).unwrap_or(u64::MAX)
    }

    fn steady_tsc(&mut self) -> Option<SteadyTsc> {
        const { assert!(TSC_HZ == 1_000_000_000, "a tick is a nanosecond") };
        let (start, rate) = self.clock.linear_form()?;
        Some(SteadyTsc { start, rate })
    }

    fn deadline(&mut self) -> u64 {
        match self.outcome {
            // Exit immediately: the VM is stopping.
            Some(_) => 0,
            None => self
                .clock
                .instruction_count_at(self.deadline_ns.min(self.alarm_ns)),
        }
    }
}

/// The handler of a port access.
enum Target {
    Slot(usize, Place),
    I8259,
    PciConfig,
    Nothing,
}

impl Board {
    fn target(&self, port: u16) -> Target {
        if let Some((slot, place)) = self.slots.find_by_port(port) {
            Target::Slot(slot, place)
        } else if is_i8259(port) {
            Target::I8259
        } else if self.chipset == Chipset::Acpi && Self::is_config_port(port) {
            Target::PciConfig
        } else {
            Target::Nothing
        }
    }

    /// Advances a device to the current time and performs a guest access. Returns the latency to
    /// charge if it is a port access.
    fn access(
        &mut self,
        slot: usize,
        write: bool,
        access: impl FnOnce(&mut dyn Device, &mut Context<'_>),
    ) -> u64 {
        let now = self.now();
        let found = self.slots.slot(slot);
        found.exits.record_access(write);
        found.output.access_ns = self.port_ns;
        let (device, mut context) = found.with_context(now, &mut self.pci.bus);
        device.advance(&mut context);
        access(device, &mut context);
        let ns = found.output.access_ns;
        self.poll_device(slot);
        self.propagate();
        ns
    }

    fn controller_read(&mut self, window: ApicRegion, offset: u64, data: &mut [u8]) {
        self.count(apic_device_kind(window), false);
        if window == ApicRegion::LocalApic {
            self.advance_lapic();
            self.trace(ApicEvent::Read {
                register: register_at(offset),
            });
        }
        self.interrupts.read(window, offset, data);
        // Small kernels read the APIC ID on every lock operation; that read has no side effects.
        if (window, offset) != (ApicRegion::LocalApic, LAPIC_ID) {
            // Both the read and advancing the timer may raise an interrupt.
            self.propagate();
        }
    }

    fn controller_write(&mut self, window: ApicRegion, offset: u64, data: &[u8]) {
        self.count(apic_device_kind(window), true);
        if window == ApicRegion::LocalApic {
            self.advance_lapic();
            let mut bytes = [0; 8];
            let length = data.len().min(4);
            bytes[..length].copy_from_slice(&data[..length]);
            self.trace(ApicEvent::Write {
                register: register_at(offset),
                value: u64::from_le_bytes(bytes),
            });
        }
        self.interrupts.write(window, offset, data);
        self.propagate();
    }
}

fn is_i8259(port: u16) -> bool {
    let mut ranges = I8259Pair::PORTS.iter();
    ranges.any(|&(first, count)| (first..first + count).contains(&port))
}

/// CR8 is the task priority.
const TASK_PRIORITY: u8 = 0x08;

/// Offset of the local APIC's ID register.
const LAPIC_ID: u64 = 0x20;

/// The local APIC's register at an offset in its page.
fn register_at(offset: u64) -> u8 {
    u8::try_from(offset >> 4 & 0x3f).expect("masked")
}

/// The register behind an x2APIC MSR.
fn x2apic_msr_to_register(index: u32) -> Option<u8> {
    let number = index.checked_sub(0x800)?;
    u8::try_from(number).ok().filter(|&number| number < 64)
}

fn apic_device_kind(window: ApicRegion) -> DeviceKind {
    match window {
        ApicRegion::LocalApic => DeviceKind::LocalApic,
        ApicRegion::IoApic => DeviceKind::IoApic,
    }
}
