//! Devices and a backend whose host I/O lasts until the test ends it.

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};

use virtio_blk::Disk;
use virtio_pci::virtqueue::iovec::IoVecs;
use virtio_pci::virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};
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

/// Blocks while each request is mapped for `preadv`, and publishes each completion at once.
pub(super) struct TestDevice(pub(super) Gate);

const IDENTITY: Identity = Identity {
    device_type: 42,
    class: [0xff, 0, 0],
    queues: 1,
    queue_size: QUEUE_SIZE,
    config_length: 0,
};

impl VirtioDevice for TestDevice {
    fn reset(&mut self) {}
}

impl Device for TestDevice {
    fn identity(&self) -> Identity {
        IDENTITY
    }

    fn is_ready(&self, _: u16, _: &()) -> bool {
        true
    }

    fn begin_round(&mut self, round: &mut Round, (): &mut ()) {
        round.set_limit(1);
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        let mut iovecs = IoVecs::default();
        request.writer().map(&mut iovecs).unwrap();
        self.0.block();
        iovecs.clear();
        request.complete(0)
    }
}
