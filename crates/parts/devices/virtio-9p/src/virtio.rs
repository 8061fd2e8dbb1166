//! Implements the traits through which virtio transports use the device.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};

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

impl<S: Server + ?Sized> Device<S> for Virtio9p {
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

    fn is_ready(&self, _: u16, _: &S) -> bool {
        true
    }

    fn begin_round(&mut self, _: &mut Round, server: &mut S) {
        if std::mem::take(&mut self.reset_pending) {
            server.reset();
        }
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        server: &mut S,
    ) -> Handled {
        let written = self.handle_request(&request, request.memory(), server);
        request.complete(written)
    }

    fn end_round(&mut self, round: &Round, _: &mut S) {
        self.pending = round.has_requests_left();
    }

    fn wants(&self, _: &S) -> u64 {
        self.is_pending().into()
    }
}
