//! Implements the traits that transports use.

use disk_image::Disk;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{DeviceQueue, Identity, Notify, QueueError, Ring, Serve, VirtioDevice};

use crate::config::QUEUE_SIZE;
use crate::device::VirtioScsi;
use crate::features::ScsiFeatures;

impl VirtioDevice for VirtioScsi {
    fn offered(&self) -> u64 {
        self.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.negotiate(ScsiFeatures(features))
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        self.read_config(offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        self.write_config(offset, data);
    }

    fn reset(&mut self) {
        self.reset();
    }

    fn can_reset_queues(&self) -> bool {
        true
    }
}

/// Serves the queues with the given disks, which must be ordered by target ID.
impl<D: Disk> Serve<Vec<D>> for VirtioScsi {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0x01, 0x00, 0x00],
            queues: Self::QUEUES,
            queue_size: QUEUE_SIZE,
            config_length: u16::try_from(Self::CONFIG_LENGTH).unwrap_or(0),
        }
    }

    fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        disks: &mut Vec<D>,
        _: u64,
    ) -> Result<Notify, QueueError> {
        self.process(index, queue, memory, disks)
    }
}
