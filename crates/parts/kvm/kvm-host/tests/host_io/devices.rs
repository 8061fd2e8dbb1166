//! Devices and a backend whose host I/O lasts until the test ends it.

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};

use virtio_blk::Disk;
use virtio_pci::virtqueue::iovec::IoVecs;
use virtio_pci::virtqueue::{
    Chain, DeviceQueue, Identity, Notify, QueueError, Request, RequestMemory, RequestQueue, Ring,
    Serve, ServeAsync, VirtioDevice, features,
};
use vm_memory::GuestMemory;

use crate::QUEUE_SIZE;

/// One end of a rendezvous between a backend and the test.
pub(super) struct Gate(Sender<()>, Receiver<()>);

impl Gate {
    pub(super) fn pair() -> (Self, Self) {
        let (there, back) = (channel(), channel());
        (Self(there.0, back.1), Self(back.0, there.1))
    }

    /// Blocks the backend. It continues at once if the test's end has been dropped.
    fn block(&self) {
        let _ = self.0.send(());
        let _ = self.1.recv();
    }

    pub(super) fn await_blocked(&self) {
        self.1.recv().unwrap();
    }

    pub(super) fn release(&self) {
        self.0.send(()).unwrap();
    }
}

/// A disk whose flushes block.
pub(super) struct SlowDisk {
    pub(super) gate: Gate,
    pub(super) operations: Vec<&'static str>,
}

impl Disk for SlowDisk {
    fn sectors(&self) -> u64 {
        1024
    }
    fn read(&mut self, _: u64, _: &mut [u8]) -> io::Result<()> {
        Ok(())
    }
    fn write(&mut self, _: u64, _: &[u8]) -> io::Result<()> {
        self.operations.push("write");
        Ok(())
    }
    fn flush(&mut self) -> io::Result<()> {
        self.operations.push("flush");
        self.gate.block();
        Ok(())
    }
}

/// As a synchronous device, it blocks while each request is mapped for `preadv`, and publishes each
/// completion at once. As an asynchronous one, it sends its requests to the test.
pub(super) struct TestDevice<T>(pub(super) T);

const IDENTITY: Identity = Identity {
    device_type: 42,
    class: [0xff, 0, 0],
    queues: 1,
    queue_size: QUEUE_SIZE,
    config_length: 0,
};

impl<T> VirtioDevice for TestDevice<T> {
    fn offered(&self) -> u64 {
        features::VERSION_1
    }
    fn negotiate(&mut self, _: u64) -> bool {
        true
    }
    fn read_config(&self, _: u64, _: &mut [u8]) {}
    fn reset(&mut self) {}
}

impl Serve for TestDevice<Gate> {
    fn identity(&self) -> Identity {
        IDENTITY
    }

    fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        _: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        (): &mut (),
        _: u64,
    ) -> Result<Notify, QueueError> {
        let (mut chain, mut iovecs) = (Chain::new(queue.config()), IoVecs::default());
        let mut notify = Notify::Idle;
        while let Some(head) = queue.pop(&mut chain)? {
            chain.writer(memory).map(&mut iovecs).unwrap();
            self.0.block();
            iovecs.clear();
            queue.complete(head, 0).unwrap();
            notify = queue.flush()?;
        }
        Ok(notify)
    }
}

impl<M: RequestMemory> ServeAsync<M> for TestDevice<Sender<Request<M>>> {
    fn identity(&self) -> Identity {
        IDENTITY
    }

    fn notify(&mut self, _: u16, queue: &RequestQueue<M>) {
        while let Some(request) = queue.pop() {
            self.0.send(request).unwrap();
        }
    }
}
