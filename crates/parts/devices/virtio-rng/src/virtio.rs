//! Implements the traits through which virtio transports use the device.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};

use crate::device::{CHAINS, VirtioRng};
use crate::features::RngFeatures;
use crate::source::Source;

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

impl<S: Source + ?Sized> Device<S> for VirtioRng {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0xff, 0x00, 0x00],
            queues: Self::QUEUES,
            queue_size: 64,
            config_length: 0,
        }
    }

    fn is_ready(&self, _: u16, _: &S) -> bool {
        true
    }

    fn begin_round(&mut self, round: &mut Round, _: &mut S) {
        round.set_limit(CHAINS);
        round.timing.leaves_kicks = true;
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        source: &mut S,
    ) -> Handled {
        let written = self.fill(&request, request.memory(), source);
        request.complete(written)
    }

    fn end_round(&mut self, round: &Round, _: &mut S) {
        self.pending = round.has_requests_left();
    }

    fn wants(&self, _: &S) -> u64 {
        self.is_pending().into()
    }
}
