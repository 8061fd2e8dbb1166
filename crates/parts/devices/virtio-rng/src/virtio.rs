//! Implements the traits through which virtio transports use the device.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{DeviceQueue, Identity, Notify, QueueError, Ring, Serve, VirtioDevice};

use crate::device::VirtioRng;
use crate::features::RngFeatures;

/// A source of random numbers; implemented by closures that fill a buffer.
pub trait Source {
    /// Fills `bytes`.
    fn fill(&mut self, bytes: &mut [u8]);
}

impl<F: FnMut(&mut [u8])> Source for F {
    fn fill(&mut self, bytes: &mut [u8]) {
        self(bytes);
    }
}

impl VirtioDevice for VirtioRng {
    fn offered(&self) -> u64 {
        self.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.negotiate(RngFeatures(features))
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        self.read_config(offset, data);
    }

    fn reset(&mut self) {
        self.reset();
    }

    fn can_reset_queues(&self) -> bool {
        true
    }
}

impl<S: Source> Serve<S> for VirtioRng {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0xff, 0x00, 0x00],
            queues: Self::QUEUES,
            queue_size: 64,
            config_length: 0,
        }
    }

    fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        _: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        source: &mut S,
        _: u64,
    ) -> Result<Notify, QueueError> {
        self.serve(queue, memory, &mut |bytes| source.fill(bytes))
    }

    fn wants(&self, _: &S) -> u64 {
        self.is_pending().into()
    }
}
