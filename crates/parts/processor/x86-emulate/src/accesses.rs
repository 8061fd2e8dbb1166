//! Adapts the VMM's memory to the emulator's platform traits.

use x86_dbt::vmm::LinearMemory;
use x86_dbt::{Clock, InterruptSource, Mmio, PortIo};

use crate::memory::{Memory, MemoryError};

/// Forwards accesses to the VMM's memory, until one fails.
pub(crate) struct Accesses<'a, M: Memory> {
    pub(crate) memory: &'a mut M,
    /// The failed access: its address, and the reason.
    pub(crate) failed: Option<(u64, MemoryError<M::Error>)>,
}

impl<M: Memory> Mmio for Accesses<'_, M> {
    fn mmio_read(&mut self, linear: u64, bytes: &mut [u8]) {
        if self.failed.is_none() {
            let done = self.memory.read(linear, bytes);
            self.failed = done.err().map(|error| (linear, error));
        }
    }

    fn mmio_write(&mut self, linear: u64, bytes: &[u8]) {
        if self.failed.is_none() {
            let done = self.memory.write(linear, bytes);
            self.failed = done.err().map(|error| (linear, error));
        }
    }
}

impl<M: Memory> LinearMemory for Accesses<'_, M> {
    fn check_write(&mut self, linear: u64) {
        if self.failed.is_none() {
            let done = self.memory.check_write(linear);
            self.failed = done.err().map(|error| (linear, error));
        }
    }
}

impl<M: Memory> PortIo for Accesses<'_, M> {
    // Instructions that access ports are not supported.
    fn port_read(&mut self, _: u16, data: &mut [u8]) {
        data.fill(0xff);
    }

    fn port_write(&mut self, _: u16, _: &[u8]) {}

    fn must_wait(&mut self) -> bool {
        self.failed.is_some()
    }
}

impl<M: Memory> InterruptSource for Accesses<'_, M> {
    fn interrupt_pending(&mut self) -> bool {
        false
    }

    fn acknowledge(&mut self) -> Option<u8> {
        None
    }
}

impl<M: Memory> Clock for Accesses<'_, M> {
    fn set_retired(&mut self, _: u64) {}

    fn tsc(&mut self) -> u64 {
        0
    }

    fn deadline(&mut self) -> u64 {
        u64::MAX
    }
}
