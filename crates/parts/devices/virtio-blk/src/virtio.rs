//! Implements the traits through which virtio transports use the device.

use std::ops::Range;

use disk_image::Disk;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, VirtioDevice};

use crate::config::WRITEBACK;
use crate::device::VirtioBlk;
use crate::features::BlkFeatures;

impl VirtioDevice for VirtioBlk {
    fn offered(&self) -> u64 {
        self.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.negotiate(BlkFeatures(features))
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        self.read_config(offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        self.write_config(offset, data);
    }

    fn plain_config(&self) -> Range<u64> {
        let is_writable = self.features().contains(BlkFeatures::CONFIG_WCE);
        WRITEBACK as u64..WRITEBACK as u64 + u64::from(is_writable)
    }

    fn reset(&mut self) {
        self.reset();
    }

    fn can_reset_queues(&self) -> bool {
        true
    }
}

impl<D: Disk + ?Sized> Device<D> for VirtioBlk {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0x01, 0x80, 0x00],
            queues: self.queues(),
            // Large enough for several maximum-size requests, which need two descriptors more than
            // they have data buffers.
            queue_size: 256,
            config_length: u16::try_from(Self::CONFIG_LENGTH).unwrap_or(0),
        }
    }

    fn is_ready(&self, _: u16, _: &D) -> bool {
        true
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        disk: &mut D,
    ) -> Handled {
        let written = self.request(&request, request.memory(), disk);
        request.complete(written)
    }
}
