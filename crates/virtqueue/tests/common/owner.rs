//! An asynchronous device whose requests the test pops and completes.

use std::sync::Arc;

use virtqueue::vm_memory::GuestMemoryMmap;
use virtqueue::{
    AsyncServer, DeviceQueue, Identity, Notify, QueueError, Request, RequestMemory, RequestQueue,
    Ring, Serve, ServeAsync, VirtioDevice,
};

/// A device that only keeps its queue.
pub(crate) struct Owner<M>(pub(crate) Option<RequestQueue<M>>);

impl<M> VirtioDevice for Owner<M> {
    fn offered(&self) -> u64 {
        0
    }

    fn negotiate(&mut self, _: u64) -> bool {
        true
    }

    fn read_config(&self, _: u64, _: &mut [u8]) {}

    fn reset(&mut self) {}
}

impl<M: RequestMemory> ServeAsync<M> for Owner<M> {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 4,
            class: [0xff, 0, 0],
            queues: 1,
            queue_size: 8,
            config_length: 0,
        }
    }

    fn notify(&mut self, _: u16, queue: &RequestQueue<M>) {
        self.0 = Some(queue.clone());
    }
}

type Memory = Arc<GuestMemoryMmap>;

/// The server of an [`Owner`], for a queue with any kind of ring.
pub(crate) struct Requests {
    server: AsyncServer<Owner<Memory>, Memory>,
    memory: Memory,
}

impl Requests {
    pub(crate) fn new(memory: &GuestMemoryMmap) -> Self {
        let memory = Arc::new(memory.clone());
        let server = AsyncServer::new(Owner(None), &memory);
        Self { server, memory }
    }

    /// Hands the available chains to the device, and publishes those that it has completed.
    pub(crate) fn serve(
        &mut self,
        queue: &mut DeviceQueue<impl Ring>,
    ) -> Result<Notify, QueueError> {
        self.server.serve(0, queue, &*self.memory, &mut (), 0)
    }

    pub(crate) fn reset(&mut self) {
        self.server.reset();
    }

    pub(crate) fn pop(&self) -> Option<Request<Memory>> {
        self.server.device().0.as_ref()?.pop()
    }
}
