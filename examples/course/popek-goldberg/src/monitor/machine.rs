//! A processor with memory, and a clock that causes interrupts.

use anyhow::{Context, Result};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{
    Clock, Cpu, Cpuid, Features, InterruptSource, Mmio, PortIo, Ram, Segment, TableRegister, Vendor,
};

use super::kernel::{self, CODE_SELECTOR, DATA_SELECTOR, Kernel};

/// Number of instructions between two ticks of the clock.
pub(super) const PERIOD: u64 = 10_000;

/// The only device: it causes an interrupt after each [`PERIOD`].
#[derive(Debug, Default)]
pub(super) struct TimerDevice {
    now: u64,
    next: u64,
}

impl TimerDevice {
    pub(super) fn new() -> Self {
        Self {
            now: 0,
            next: PERIOD,
        }
    }
}

impl PortIo for TimerDevice {
    fn port_read(&mut self, _: u16, data: &mut [u8]) {
        data.fill(0xff);
    }
    fn port_write(&mut self, _: u16, _: &[u8]) {}
}

impl Mmio for TimerDevice {
    fn mmio_read(&mut self, _: u64, data: &mut [u8]) {
        data.fill(0xff);
    }
    fn mmio_write(&mut self, _: u64, _: &[u8]) {}
}

impl InterruptSource for TimerDevice {
    fn interrupt_pending(&mut self) -> bool {
        self.now >= self.next
    }
    fn acknowledge(&mut self) -> Option<u8> {
        self.next = self.now + PERIOD;
        Some(kernel::CLOCK)
    }
}

impl Clock for TimerDevice {
    fn set_retired(&mut self, retired: u64) {
        self.now = retired;
    }
    fn tsc(&mut self) -> u64 {
        self.now
    }
    fn deadline(&mut self) -> u64 {
        if self.now < self.next {
            self.next
        } else {
            u64::MAX
        }
    }
}

/// The processor, and its memory.
pub(super) struct Machine {
    pub(super) cpu: Cpu,
    memory: GuestMemoryMmap,
}

impl Machine {
    /// Creates a machine with `kernel` in its memory, ready to run in `ring`.
    pub(super) fn new(kernel: &Kernel, ring: u8) -> Result<Self> {
        let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 1 << 20)])?;
        let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0).with_svm();
        let mut cpu = Cpu::new(cpuid, Ram::new(memory.clone())?)?;
        let mut state = cpu.state();
        let (rights, rpl) = (u16::from(ring) << 5, u16::from(ring));
        state.cr0 = 0x11;
        state.segments = [Segment::flat(DATA_SELECTOR | rpl, 0xc000 | rights); 6];
        state.segments[1] = Segment::flat(CODE_SELECTOR | rpl, 0xc008 | rights);
        state.cpl = ring;
        let gdt = if ring == 0 {
            kernel::GDT
        } else {
            kernel::MONITOR_GDT
        };
        state.gdtr = TableRegister {
            base: gdt.into(),
            limit: 0x17,
        };
        state.registers.rip = kernel::CODE.into();
        state.registers.gpr[4] = kernel::STACK.into();
        state.registers.rflags = 2;
        cpu.set_state(&state);
        let machine = Self { cpu, memory };
        for (at, bytes) in kernel.memory(ring) {
            machine.write(at, &bytes)?;
        }
        Ok(machine)
    }

    pub(super) fn write(&self, at: u32, bytes: &[u8]) -> Result<()> {
        let at = GuestAddress(at.into());
        self.memory
            .write_slice(bytes, at)
            .context("no memory there")
    }

    pub(super) fn read(&self, at: u32) -> Result<u32> {
        self.memory
            .read_obj(GuestAddress(at.into()))
            .context("no memory there")
    }
}
