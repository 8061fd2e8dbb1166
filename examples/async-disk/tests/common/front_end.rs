//! A vhost-user front end with a virtio-blk driver, for tests and benches without a guest.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;

use vhost::vhost_user::{Frontend, VhostUserFrontend, VhostUserVirtioFeatures};
use vhost::{VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use virtqueue::features::{EVENT_IDX, VERSION_1};
use virtqueue::testing::{self, segment};
use virtqueue::vm_memory::{Bytes, FileOffset, GuestAddress, GuestMemoryMmap};
use virtqueue::{DriverQueue, HostRing, Pending};
use vmm_sys_util::eventfd::EventFd;

const MEMORY_BYTES: usize = 1 << 20;
const QUEUE_SIZE: u16 = 128;
const HEADERS: u64 = 0x1_0000;
const STATUSES: u64 = 0x2_0000;
/// Slot `n` of a batch has its data at `DATA + n * 4096`.
pub(crate) const DATA: u64 = 0x4_0000;
/// The status of a request until the device writes it.
pub(crate) const UNFINISHED: u8 = 0xff;
const FLUSH_FEATURE: u64 = 1 << 9;

pub(crate) struct FrontEnd {
    pub(crate) connection: Option<Frontend>,
    pub(crate) memory: Arc<GuestMemoryMmap>,
    queue: DriverQueue<HostRing<Arc<GuestMemoryMmap>>>,
    kick: EventFd,
    call: EventFd,
}

impl FrontEnd {
    pub(crate) fn connect(socket: &Path) -> Self {
        let flags = rustix::fs::MemfdFlags::CLOEXEC;
        let file = File::from(rustix::fs::memfd_create("guest", flags).unwrap());
        file.set_len(MEMORY_BYTES as u64).unwrap();
        let region = VhostUserMemoryRegionInfo {
            memory_size: MEMORY_BYTES as u64,
            mmap_handle: file.as_raw_fd(),
            ..VhostUserMemoryRegionInfo::default()
        };
        let range = (
            GuestAddress(0),
            MEMORY_BYTES,
            Some(FileOffset::new(file, 0)),
        );
        let memory = Arc::new(GuestMemoryMmap::from_ranges_with_files([range]).unwrap());
        let config = testing::config(EVENT_IDX, QUEUE_SIZE, 0x1000);
        let ring = HostRing::new(&config, Arc::clone(&memory)).unwrap();
        let queue = DriverQueue::new(&config, ring, None).unwrap();
        let addresses = VringConfigData {
            queue_max_size: QUEUE_SIZE,
            queue_size: QUEUE_SIZE,
            desc_table_addr: config.config().descriptors,
            avail_ring_addr: config.config().driver,
            used_ring_addr: config.config().device,
            ..VringConfigData::default()
        };
        let (kick, call) = (EventFd::new(0).unwrap(), EventFd::new(0).unwrap());
        let protocol = VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();

        let mut connection = Frontend::connect(socket, 1).unwrap();
        connection.set_owner().unwrap();
        connection.get_features().unwrap();
        connection
            .set_features(VERSION_1 | EVENT_IDX | FLUSH_FEATURE | protocol)
            .unwrap();
        connection.set_mem_table(&[region]).unwrap();
        connection.set_vring_num(0, QUEUE_SIZE).unwrap();
        connection.set_vring_base(0, 0).unwrap();
        connection.set_vring_addr(0, &addresses).unwrap();
        connection.set_vring_call(0, &call).unwrap();
        connection.set_vring_kick(0, &kick).unwrap();
        connection.set_vring_enable(0, true).unwrap();
        Self {
            connection: Some(connection),
            memory,
            queue,
            kick,
            call,
        }
    }

    /// Sends requests of a type, a sector and a length with one kick, and returns their statuses.
    pub(crate) fn run(&mut self, requests: &[(u32, u64, u32)]) -> Vec<u8> {
        self.send(requests);
        self.wait(requests.len())
    }

    pub(crate) fn send(&mut self, requests: &[(u32, u64, u32)]) {
        for (slot, &(kind, sector, length)) in (0..).zip(requests) {
            let (header, status) = (
                segment(HEADERS + 16 * slot, 16),
                segment(STATUSES + slot, 1),
            );
            let data = segment(DATA + 4096 * slot, length);
            self.memory
                .write_obj([u64::from(kind), sector], header.address)
                .unwrap();
            self.memory.write_obj(UNFINISHED, status.address).unwrap();
            let added = match (kind, length) {
                (_, 0) => self.queue.add(&[header], &[status]),
                (1, _) => self.queue.add(&[header, data], &[status]),
                _ => self.queue.add(&[header], &[data, status]),
            };
            added.unwrap();
        }
        if self.queue.publish().unwrap().is_due() {
            self.kick.write(1).unwrap();
        }
    }

    /// Waits for `count` requests, and returns the statuses of as many slots.
    pub(crate) fn wait(&mut self, count: usize) -> Vec<u8> {
        for _ in 0..count {
            while self.queue.take_used().unwrap().is_none() {
                if self.queue.enable_interrupts().unwrap() == Pending::None {
                    self.call.read().unwrap();
                }
            }
        }
        self.statuses(count)
    }

    pub(crate) fn statuses(&self, count: usize) -> Vec<u8> {
        let mut statuses = vec![0; count];
        self.memory
            .read_slice(&mut statuses, GuestAddress(STATUSES))
            .unwrap();
        statuses
    }
}
