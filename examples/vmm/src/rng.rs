//! Implements a new device on `virtqueue`: an entropy source (VIRTIO 1.3, 5.4).
//!
//! `virtio-pci` provides the registers and `virtqueue` runs the rings, which leaves the handling of
//! one request.

use pc_chipset::VirtioFunction;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, VirtioDevice};

pub(crate) struct Rng;

impl VirtioFunction for Rng {
    fn name(&self) -> &str {
        "virtio-rng"
    }
}

impl Device for Rng {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 4, // Selects the guest's driver.
            class: [0xff, 0, 0],
            queues: 1,
            queue_size: 64,
            config_length: 0,
        }
    }

    fn is_ready(&self, _queue: u16, (): &()) -> bool {
        true
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        // A request whose buffer the IOMMU blocks completes with zero bytes.
        let written = fill(&request).unwrap_or(0);
        request.complete(written)
    }
}

/// Returns the number of bytes written.
fn fill<M: GuestMemory + ?Sized>(request: &Request<'_, M>) -> Option<u32> {
    // The guest chooses the request's length, so it must not determine the size of an allocation.
    let mut random = [0; 256];
    getrandom::fill(&mut random).ok()?;
    request
        .write(request.memory(), 0, &random)
        .ok()?
        .try_into()
        .ok()
}

impl VirtioDevice for Rng {
    fn reset(&mut self) {}
}
