//! A vhost-user front end with a virtio-blk driver, for tests and benches without a guest.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use vhost_user::front_end::{self, DriverRing};
use vhost_user::vhost::vhost_user::VhostUserFrontend;
use vhost_user::vhost::vhost_user::message::VhostUserInflight;
use virtqueue::features::{EVENT_IDX, VERSION_1};
use virtqueue::testing::{self, segment};
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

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
    pub(crate) connection: Option<front_end::FrontEnd>,
    pub(crate) memory: Arc<GuestMemoryMmap>,
    ring: DriverRing,
}

impl FrontEnd {
    pub(crate) fn connect(socket: &Path) -> Self {
        let socket = UnixStream::connect(socket).unwrap();
        let features = VERSION_1 | EVENT_IDX | FLUSH_FEATURE;
        let mut front_end =
            front_end::FrontEnd::connect(socket, features, 0, MEMORY_BYTES).unwrap();
        // As under a VMM, a daemon that has an inflight region uses it.
        let region = VhostUserInflight::new(0, 0, 1, QUEUE_SIZE);
        _ = front_end.connection.get_inflight_fd(&region);
        let config = testing::config(EVENT_IDX, QUEUE_SIZE, 0x1000);
        Self {
            ring: front_end.add_ring(0, &config, None).unwrap(),
            memory: Arc::clone(&front_end.memory),
            connection: Some(front_end),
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
                (_, 0) => self.ring.queue.add(&[header], &[status]),
                (1, _) => self.ring.queue.add(&[header, data], &[status]),
                _ => self.ring.queue.add(&[header], &[data, status]),
            };
            added.unwrap();
        }
        self.ring.publish().unwrap();
    }

    /// Waits for `count` requests, and returns the statuses of as many slots.
    pub(crate) fn wait(&mut self, count: usize) -> Vec<u8> {
        for _ in 0..count {
            self.ring.wait().unwrap();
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
