//! Implements the traits through which virtio transports use the device.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{DeviceQueue, Identity, Notify, QueueError, Ring, Serve, VirtioDevice};

use crate::device::{Server, Virtio9p};
use crate::features::P9Features;

impl VirtioDevice for Virtio9p {
    fn offered(&self) -> u64 {
        self.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.negotiate(P9Features(features))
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

impl<S: Server> Serve<S> for Virtio9p {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0xff, 0x00, 0x00],
            queues: Self::QUEUES,
            // Linux sends chains of up to 128 buffers.
            queue_size: 256,
            config_length: u16::try_from(self.config_length()).unwrap_or(u16::MAX),
        }
    }

    fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        _: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        server: &mut S,
        _: u64,
    ) -> Result<Notify, QueueError> {
        self.serve(queue, memory, server)
    }

    fn wants(&self, _: &S) -> u64 {
        self.is_pending().into()
    }
}
