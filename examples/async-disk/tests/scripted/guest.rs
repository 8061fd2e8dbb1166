//! A virtio-blk driver that keeps a verified load on its disk.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use virtqueue::testing::{self, segment};
use virtqueue::vm_memory::{Bytes, FileOffset, GuestAddress, GuestMemoryMmap};
use virtqueue::{Config, DriverQueue, HostRing, Pending};

pub(super) const PAGE: u64 = 4096;
/// The guest's memory consists of two regions of this size, of which the second is hot-plugged.
pub(super) const REGION_BYTES: u64 = 32 * PAGE;
pub(super) const QUEUE_SIZE: u16 = 32;
/// Each worker has one block of the disk, and at most one request for it.
pub(super) const WORKERS: usize = 10;
const HEADERS: u64 = 2 * PAGE;
const BUFFERS: u64 = 4 * PAGE;
/// The time after which a silent daemon counts as hung.
const TIMEOUT: Timespec = Timespec {
    tv_sec: 60,
    tv_nsec: 0,
};
// Request types and a status: virtio 1.3, 5.2.6.
const READ: u64 = 0;
const WRITE: u64 = 1;
const OK: u8 = 0;

pub(super) struct Guest {
    pub(super) file: File,
    pub(super) memory: Arc<GuestMemoryMmap>,
    pub(super) kick: OwnedFd,
    pub(super) call: OwnedFd,
    /// The number of regions that the guest may use.
    pub(super) regions: u64,
    queue: DriverQueue<HostRing<Arc<GuestMemoryMmap>>>,
    workers: [Worker; WORKERS],
}

#[derive(Clone, Copy, Default)]
struct Worker {
    /// The number of writes that the worker has begun. The image starts with zeros.
    version: u64,
    request: Option<InFlight>,
}

#[derive(Clone, Copy)]
struct InFlight {
    id: u16,
    is_write: bool,
    buffer: GuestAddress,
}

impl Guest {
    pub(super) fn new(features: u64) -> Self {
        let file = File::from(memfd_create("guest", MemfdFlags::CLOEXEC).unwrap());
        file.set_len(2 * REGION_BYTES).unwrap();
        let bytes = usize::try_from(2 * REGION_BYTES).unwrap();
        let range = (
            GuestAddress(0),
            bytes,
            Some(FileOffset::new(file.try_clone().unwrap(), 0)),
        );
        let memory = Arc::new(GuestMemoryMmap::from_ranges_with_files([range]).unwrap());
        let config = testing::config(features, QUEUE_SIZE, PAGE);
        let ring = HostRing::new(&config, Arc::clone(&memory)).unwrap();
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Self {
            file,
            memory,
            kick: eventfd(0, flags).unwrap(),
            call: eventfd(0, flags).unwrap(),
            regions: 1,
            queue: DriverQueue::new(&config, ring, None).unwrap(),
            workers: [Worker::default(); WORKERS],
        }
    }

    pub(super) fn config(&self) -> Config {
        *self.queue.config().config()
    }

    pub(super) fn is_idle(&self, worker: usize) -> bool {
        self.workers[worker].request.is_none()
    }

    pub(super) fn in_flight(&self) -> usize {
        (0..WORKERS).filter(|&worker| !self.is_idle(worker)).count()
    }

    /// Adds a request of an idle worker. The daemon sees it after `publish`.
    pub(super) fn add(&mut self, worker: usize, is_write: bool) {
        let block = worker as u64;
        let buffer = segment(
            (self.regions - 1) * REGION_BYTES + BUFFERS + block * PAGE,
            4096,
        );
        let header = segment(HEADERS + 32 * block, 16);
        let status = segment(header.address.0 + 16, 1);
        let kind = if is_write { WRITE } else { READ };
        self.memory
            .write_obj([kind, 8 * block, u64::MAX], header.address)
            .unwrap();
        let added = if is_write {
            self.workers[worker].version += 1;
            self.memory
                .write_slice(&self.block(worker), buffer.address)
                .unwrap();
            self.queue.add(&[header, buffer], &[status])
        } else {
            self.queue.add(&[header], &[buffer, status])
        };
        self.workers[worker].request = Some(InFlight {
            id: added.unwrap(),
            is_write,
            buffer: buffer.address,
        });
    }

    pub(super) fn publish(&mut self) {
        if self.queue.publish().unwrap().is_due() {
            rustix::io::write(&self.kick, &1_u64.to_ne_bytes()).unwrap();
        }
    }

    /// Waits for one request, and returns its worker.
    pub(super) fn wait(&mut self) -> usize {
        loop {
            if let Some(worker) = self.take_used() {
                return worker;
            }
            if self.queue.enable_interrupts().unwrap() == Pending::None {
                let ready = poll(
                    &mut [PollFd::new(&self.call, PollFlags::IN)],
                    Some(&TIMEOUT),
                );
                assert_eq!(ready, Ok(1), "a request or its interrupt is lost");
                rustix::io::read(&self.call, &mut [0; 8]).unwrap();
            }
        }
    }

    pub(super) fn wait_for_all(&mut self) {
        while self.in_flight() > 0 {
            self.wait();
        }
    }

    /// Verifies a request that has come back, and then reuses its buffer for other data.
    pub(super) fn take_used(&mut self) -> Option<usize> {
        let id = self
            .queue
            .take_used()
            .expect("each request comes back once")?
            .id;
        let has_id = |worker: &Worker| worker.request.is_some_and(|request| request.id == id);
        let worker = self.workers.iter().position(has_id).unwrap();
        let request = self.workers[worker].request.take().unwrap();
        let status = GuestAddress(HEADERS + 32 * worker as u64 + 16);
        assert_eq!(self.memory.read_obj::<u8>(status).unwrap(), OK);
        if !request.is_write {
            let mut data = vec![0; 4096];
            self.memory.read_slice(&mut data, request.buffer).unwrap();
            assert!(
                data == self.block(worker),
                "worker {worker} reads wrong data"
            );
        }
        self.memory
            .write_slice(&[b'x'; 4096], request.buffer)
            .unwrap();
        Some(worker)
    }

    /// Returns what the image must hold once the guest has no request in flight.
    pub(super) fn image(&self) -> Vec<u8> {
        (0..WORKERS).flat_map(|worker| self.block(worker)).collect()
    }

    fn block(&self, worker: usize) -> Vec<u8> {
        let word = self.workers[worker].version * (worker as u64 + 1);
        word.to_le_bytes().repeat(512)
    }
}
