//! The virtio PCI transport: registers, queues and DMA memory.

use std::sync::Arc;

use pci_config::{ConfigSpace, PhysicalFunction};
use virtio_pci::virtqueue::{ActiveConfig, DeviceQueue, Notify, QueueError};
use virtio_pci::{Identity, MakeRing, VirtioPci, VirtioPciState};

use crate::board::{BusMemory, BusRing, RingMemory};
use crate::section::StateError;

/// The virtio PCI transport over a board's memory. [`VirtioSlot`](super::VirtioSlot) drives it for
/// most devices. A device with its own timing or with SR-IOV drives it directly.
#[derive(Debug)]
pub struct VirtioTransport {
    /// The registers and the queues.
    pub registers: VirtioPci<BusRing>,
    memory: Arc<BusMemory>,
}

impl VirtioTransport {
    /// Creates the transport and its configuration space. `messages` enables MSI-X.
    #[must_use]
    pub fn new(identity: Identity, memory: Arc<BusMemory>, messages: bool) -> (Self, ConfigSpace) {
        Self::over(memory, |rings| VirtioPci::new(identity, messages, rings))
    }

    /// Creates the transport of an SR-IOV PF with `count` VFs.
    #[must_use]
    pub fn physical(
        identity: Identity,
        memory: Arc<BusMemory>,
        count: u16,
    ) -> (Self, PhysicalFunction) {
        Self::over(memory, |rings| {
            VirtioPci::new_physical(identity, count, rings)
        })
    }

    /// Creates the transport of a VF, whose configuration space the PF owns.
    #[must_use]
    pub fn of_virtual(identity: Identity, memory: Arc<BusMemory>) -> Self {
        let made = |rings| (VirtioPci::new_virtual(identity, rings), ());
        Self::over(memory, made).0
    }

    fn over<F>(
        memory: Arc<BusMemory>,
        make: impl FnOnce(MakeRing<BusRing>) -> (VirtioPci<BusRing>, F),
    ) -> (Self, F) {
        let rings = RingMemory::from_bus_memory(&memory);
        let (mut registers, function) =
            make(Box::new(move |config: &ActiveConfig| rings.ring(config)));
        if memory.is_translated() {
            registers = registers.translated();
        }
        (Self { registers, memory }, function)
    }

    /// The function's DMA view of memory.
    #[must_use]
    pub fn memory(&self) -> &Arc<BusMemory> {
        &self.memory
    }

    /// Restores the registers and the queues. The board saves every kick, so none is added.
    ///
    /// # Errors
    ///
    /// If the state is invalid.
    pub fn restore(&mut self, state: &VirtioPciState) -> Result<(), StateError> {
        self.registers.restore(state).map_err(StateError::invalid)?;
        self.registers.transport_mut().clear_restored_kicks();
        Ok(())
    }

    /// Calls `device` for each enabled queue in the [bitmask](Identity::queue_bit) `asked`, and
    /// records the interrupts due.
    pub fn serve(
        &mut self,
        asked: u64,
        mut device: impl FnMut(u16, &mut DeviceQueue<BusRing>, &BusMemory) -> Result<Notify, QueueError>,
    ) {
        let count = self.registers.transport_mut().identity().queues;
        for index in (0..count).filter(|&index| asked & Identity::queue_bit(index) != 0) {
            self.serve_queue(index, |queue, memory| device(index, queue, memory));
        }
    }

    pub(super) fn serve_queue(
        &mut self,
        index: u16,
        device: impl FnOnce(&mut DeviceQueue<BusRing>, &BusMemory) -> Result<Notify, QueueError>,
    ) {
        if let Some(queue) = self.registers.queue(index) {
            self.memory.before_ring_writes(queue.config().config());
            let served = device(queue, &self.memory);
            self.registers.after(index, served.ok());
        }
    }
}
