//! Implements a new device on `virtqueue`: an entropy source (VIRTIO 1.3, 5.4).
//!
//! `virtio-pci` provides the registers and `virtqueue` validates the rings, which leaves feature
//! negotiation and the handling of one request.

use pc_chipset::{BusMemory, BusRing, VirtioFunction};
use virtqueue::{Chain, DeviceQueue, Identity, Notify, QueueError, QueueServer, VirtioDevice};

const VIRTIO_F_VERSION_1: u64 = 1 << 32;

#[derive(Default)]
pub(crate) struct Rng {
    server: QueueServer,
}

impl VirtioFunction for Rng {
    fn name(&self) -> &str {
        "virtio-rng"
    }

    fn identity(&self) -> Identity {
        Identity {
            device_type: 4, // Selects the guest's driver.
            class: [0xff, 0, 0],
            queues: 1,
            queue_size: 64,
            config_length: 0,
        }
    }

    /// Called when the driver kicks the queue. Returns whether the driver wants an interrupt. For a
    /// malformed ring it returns an error, and the transport asks the driver to reset the device.
    fn serve(
        &mut self,
        _index: u16,
        queue: &mut DeviceQueue<BusRing>,
        memory: &BusMemory,
        _now: u64,
    ) -> Result<Notify, QueueError> {
        // A request whose buffer the IOMMU blocks completes with zero bytes.
        self.server
            .serve(queue, |chain| fill(chain, memory).unwrap_or(0))
    }
}

/// Handles one request, and returns the number of bytes written.
fn fill(chain: &Chain, memory: &BusMemory) -> Option<u32> {
    // The guest chooses the request's length, so it must not determine the size of an allocation.
    let mut random = [0; 256];
    getrandom::fill(&mut random).ok()?;
    chain.write(memory, 0, &random).ok()?.try_into().ok()
}

impl VirtioDevice for Rng {
    /// The transport adds `VIRTIO_F_ACCESS_PLATFORM`, without which the driver would pass GPAs.
    fn offered(&self) -> u64 {
        VIRTIO_F_VERSION_1
    }

    fn negotiate(&mut self, features: u64) -> bool {
        features == VIRTIO_F_VERSION_1
    }

    fn read_config(&self, _offset: u64, data: &mut [u8]) {
        data.fill(0);
    }

    fn reset(&mut self) {}
}
