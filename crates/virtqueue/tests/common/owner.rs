//! A device whose requests the test completes.

use std::sync::Arc;
use std::sync::mpsc::Receiver;

use virtqueue::testing::Forwarder;
use virtqueue::vm_memory::GuestMemoryMmap;
use virtqueue::{DeviceQueue, KeptRequest, Notify, QueueError, Ring, Runner, VirtioDevice};

type Memory = Arc<GuestMemoryMmap>;

/// Runs a [`Forwarder`] on a queue with any kind of ring.
pub(crate) struct Requests {
    runner: Runner<Forwarder<Memory>>,
    requests: Receiver<KeptRequest<Memory>>,
    memory: Memory,
}

impl Requests {
    pub(crate) fn new(memory: &GuestMemoryMmap) -> Self {
        let memory = Arc::new(memory.clone());
        let (device, requests) = Forwarder::new(&memory);
        Self {
            runner: Runner::new(device, ()),
            requests,
            memory,
        }
    }

    /// Hands the available chains to the device, and publishes those that it has completed.
    pub(crate) fn serve(
        &mut self,
        queue: &mut DeviceQueue<impl Ring>,
    ) -> Result<Notify, QueueError> {
        self.runner.serve(0, queue, &*self.memory, 0)
    }

    pub(crate) fn reset(&mut self) {
        self.runner.reset();
    }

    pub(crate) fn pop(&self) -> Option<KeptRequest<Memory>> {
        self.requests.try_recv().ok()
    }
}
