//! Implements the traits through which virtio transports use the device.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};

use crate::device::VirtioGpu;
use crate::features::GpuFeatures;

impl VirtioDevice for VirtioGpu {
    fn offered(&self) -> u64 {
        self.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.negotiate(GpuFeatures(features))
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

/// Observes the screen while the guest is running; `()` does nothing.
pub trait Watcher {
    /// Called before requests that may change the picture, with the card's current state.
    fn before_requests(&mut self, card: &VirtioGpu);
}

impl Watcher for () {
    fn before_requests(&mut self, _: &VirtioGpu) {}
}

impl<W: Watcher + ?Sized> Device<W> for VirtioGpu {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            // The PCI class code of a display controller that is not VGA-compatible.
            class: [0x03, 0x80, 0x00],
            queues: Self::QUEUES,
            // The page list of a large screen is spread over many buffers.
            queue_size: 256,
            config_length: 16,
        }
    }

    fn is_ready(&self, _: u16, _: &W) -> bool {
        true
    }

    fn begin_round(&mut self, _: &mut Round, watcher: &mut W) {
        watcher.before_requests(self);
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, _: &mut W) -> Handled {
        let written = self.execute(&request, request.memory());
        request.complete(written)
    }

    fn take_configuration_change(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }
}
