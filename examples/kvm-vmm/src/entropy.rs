//! An asynchronous virtio device: an entropy source (virtio 1.3, 5.4) whose worker thread waits for
//! the host's `/dev/random`.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread;

use anyhow::{Context, Result};
use kvm_host::{PciHostBridge, Ram, SplitIrqchip, VirtioFunction};
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, KeptRequest, Request, VirtioDevice};
use vtd::DmaMemory;

const PCI_SLOT: u8 = 6;
/// The guest chooses a request's length, and a pause waits for each request.
const REQUEST_BYTES_MAX: u64 = 4096;

type Memory = DmaMemory<Ram>;
pub(crate) type EntropyFunction = VirtioFunction<Entropy, ()>;

pub(crate) struct Entropy {
    memory: Memory,
    worker: Sender<KeptRequest<Memory>>,
}

pub(crate) fn on_pci(irqchip: &SplitIrqchip, pci: &PciHostBridge) -> Result<Arc<EntropyFunction>> {
    let source = File::open("/dev/random").context("cannot open /dev/random")?;
    let (worker, requests) = mpsc::channel();
    let builder = thread::Builder::new().name("random".into());
    builder.spawn(move || requests.iter().for_each(|request| fill(request, &source)))?;
    let device = |memory: &Memory| Entropy {
        memory: memory.clone(),
        worker,
    };
    let function = Arc::new(VirtioFunction::with_dma_memory(
        irqchip,
        PCI_SLOT,
        device,
        (),
    )?);
    pci.insert(function.clone())?;
    Ok(function)
}

/// A request whose buffer the IOMMU blocks completes with zero bytes.
fn fill(request: KeptRequest<Memory>, source: &File) {
    let length = request.writable_bytes().min(REQUEST_BYTES_MAX);
    let written = io::copy(&mut source.take(length), &mut request.writer()).unwrap_or(0);
    request.complete(written.try_into().unwrap_or(0));
}

// Resets, pauses and the end of bus mastering need no code here, because each request finishes by
// itself and the transport waits for it.
impl Device for Entropy {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 4,
            class: [0xff, 0, 0],
            queues: 1,
            queue_size: 64,
            config_length: 0,
        }
    }

    fn is_ready(&self, _: u16, (): &()) -> bool {
        true
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        // Without a worker the request is dropped, which asks the driver for a reset.
        request.keep(&self.memory, |request| _ = self.worker.send(request))
    }
}

impl VirtioDevice for Entropy {
    fn reset(&mut self) {}
}
