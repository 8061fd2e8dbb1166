//! DMA by an assigned device.

use vm_memory::{Bytes, GuestAddress};

use crate::board::BusMemory;

/// Guest memory, addressed by IOVA.
pub trait DeviceMemory {
    /// Reads memory. Returns `false`, leaving `data` unspecified, if any part is not readable.
    fn read(&self, address: u64, data: &mut [u8]) -> bool;

    /// Writes memory. Returns `false`, possibly after a partial write, if any part is not writable.
    fn write(&self, address: u64, data: &[u8]) -> bool;
}

/// Memory that is accessible only while bus mastering is enabled.
pub(super) struct BusMasterMemory<'a> {
    memory: &'a BusMemory,
    open: bool,
}

impl BusMemory {
    pub(super) fn with_bus_master_enable(&self, open: bool) -> BusMasterMemory<'_> {
        BusMasterMemory { memory: self, open }
    }
}

impl DeviceMemory for BusMasterMemory<'_> {
    fn read(&self, address: u64, data: &mut [u8]) -> bool {
        self.open && self.memory.read_slice(data, GuestAddress(address)).is_ok()
    }

    fn write(&self, address: u64, data: &[u8]) -> bool {
        self.open && self.memory.write_slice(data, GuestAddress(address)).is_ok()
    }
}

/// Rejects all DMA. Used while probing a device.
#[derive(Clone, Copy, Debug)]
pub struct NoMemory;

impl DeviceMemory for NoMemory {
    fn read(&self, _: u64, _: &mut [u8]) -> bool {
        false
    }

    fn write(&self, _: u64, _: &[u8]) -> bool {
        false
    }
}
