//! The virtio PCI transport: registers, queues and DMA memory.

use std::sync::Arc;

use pci_config::{ConfigSpace, PhysicalFunction};
use virtio_pci::virtqueue::{ActiveConfig, DeviceQueue, Notify, QueueError};
use virtio_pci::{Identity, MakeRing, VirtioPci};

use crate::board::{BusMemory, BusRing, RingMemory};

#[derive(Debug)]
pub(in crate::devices) struct Transport {
    pub(in crate::devices) registers: VirtioPci<BusRing>,
    memory: Arc<BusMemory>,
}

impl Transport {
    /// Creates the transport and its configuration space. `messages` enables MSI-X.
    pub(in crate::devices) fn new(
        identity: Identity,
        memory: Arc<BusMemory>,
        messages: bool,
    ) -> (Self, ConfigSpace) {
        Self::over(memory, |rings| VirtioPci::new(identity, messages, rings))
    }

    /// Creates the transport of an SR-IOV PF with `count` VFs.
    pub(in crate::devices) fn physical(
        identity: Identity,
        memory: Arc<BusMemory>,
        count: u16,
    ) -> (Self, PhysicalFunction) {
        Self::over(memory, |rings| {
            VirtioPci::new_physical(identity, count, rings)
        })
    }

    /// Creates the transport of a VF, whose configuration space the PF owns.
    pub(in crate::devices) fn of_virtual(identity: Identity, memory: Arc<BusMemory>) -> Self {
        let made = |rings| (VirtioPci::new_virtual(identity, rings), ());
        Self::over(memory, made).0
    }

    fn over<F>(
        memory: Arc<BusMemory>,
        make: impl FnOnce(MakeRing<BusRing>) -> (VirtioPci<BusRing>, F),
    ) -> (Self, F) {
        let rings = RingMemory::of(&memory);
        let (mut registers, function) =
            make(Box::new(move |config: &ActiveConfig| rings.ring(config)));
        if memory.is_translated() {
            registers = registers.translated();
        }
        (Self { registers, memory }, function)
    }

    /// The function's DMA view of memory.
    #[cfg(test)]
    pub(in crate::devices) fn memory(&self) -> &Arc<BusMemory> {
        &self.memory
    }

    /// Calls `device` for each enabled queue in the bitmask `asked`, and records the interrupts
    /// due.
    pub(in crate::devices) fn serve(
        &mut self,
        mut asked: u64,
        mut device: impl FnMut(u16, &mut DeviceQueue<BusRing>, &BusMemory) -> Result<Notify, QueueError>,
    ) {
        while asked != 0 {
            let index = u16::try_from(asked.trailing_zeros()).unwrap_or(0);
            asked &= asked - 1;
            if let Some(queue) = self.registers.queue(index) {
                self.memory.before_ring_writes(queue.config().config());
                let served = device(index, queue, &self.memory);
                self.registers.after(index, served.ok());
            }
        }
    }
}
