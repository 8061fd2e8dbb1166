//! The platform of the emulator, which only provides a clock.

use pc_platform::{Clock, InterruptSource, Mmio, PortIo, SteadyTsc};

const IA32_APIC_BASE: u32 = 0x1b;
/// The enabled local APIC of the bootstrap processor. An MMIO hook can implement its registers.
const APIC_BASE_AT_RESET: u64 = 0xfee0_0900;

/// A platform without devices, whose time-stamp counter counts instructions.
#[derive(Default)]
pub(super) struct EmptyPlatform {
    ticks: u64,
}

impl PortIo for EmptyPlatform {
    fn port_read(&mut self, _: u16, _: &mut [u8]) {}
    fn port_write(&mut self, _: u16, _: &[u8]) {}
}

impl Mmio for EmptyPlatform {
    fn mmio_read(&mut self, _: u64, _: &mut [u8]) {}
    fn mmio_write(&mut self, _: u64, _: &[u8]) {}
}

impl InterruptSource for EmptyPlatform {
    fn interrupt_pending(&mut self) -> bool {
        false
    }

    fn acknowledge(&mut self) -> Option<u8> {
        None
    }

    fn msr_read(&mut self, index: u32) -> Option<u64> {
        (index == IA32_APIC_BASE).then_some(APIC_BASE_AT_RESET)
    }

    fn msr_write(&mut self, index: u32, value: u64) -> bool {
        (index, value) == (IA32_APIC_BASE, APIC_BASE_AT_RESET)
    }
}

impl Clock for EmptyPlatform {
    fn set_retired(&mut self, ticks: u64) {
        self.ticks = ticks;
    }

    fn tsc(&mut self) -> u64 {
        self.ticks
    }

    fn steady_tsc(&mut self) -> Option<SteadyTsc> {
        Some(SteadyTsc { start: 0, rate: 1 })
    }

    fn deadline(&mut self) -> u64 {
        u64::MAX
    }
}
