//! The inflight region, which the front end keeps for the daemon that follows a crash.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use vhost::vhost_user::message::VhostUserInflight;
use virtqueue::Layout;
use virtqueue::recovery::{InflightMemory, inflight_bytes};
use vm_memory::{MmapRegion, VolatileMemory};

use crate::Error;
use crate::memory::{create_file, map_file};

/// QEMU 10 lets a driver choose a queue of this size, although it has asked for a smaller region.
const QEMU_QUEUE_MAX: u16 = 1024;

/// One queue's part of the region.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    region: Arc<MmapRegion>,
    offset: usize,
    length: usize,
}

/// Creates a region for the queues that `request` describes. They may have either format.
pub(crate) fn create(request: &VhostUserInflight) -> Result<(VhostUserInflight, File), Error> {
    let part = inflight_bytes(Layout::Packed, request.queue_size.max(QEMU_QUEUE_MAX)) as u64;
    let size = part * u64::from(request.num_queues);
    let reply = VhostUserInflight::new(size, 0, request.num_queues, request.queue_size);
    Ok((reply, create_file("inflight", size)?))
}

/// Maps a region, and divides it among its queues.
pub(crate) fn open(description: &VhostUserInflight, file: File) -> Result<Vec<Part>, Error> {
    let region = Arc::new(map_file(
        file,
        description.mmap_offset,
        description.mmap_size,
    )?);
    let queues = usize::from(description.num_queues);
    let length = region.size() / queues / 8 * 8;
    let part = |index| Part {
        region: Arc::clone(&region),
        offset: index * length,
        length,
    };
    Ok((0..queues).map(part).collect())
}

impl Part {
    fn word(&self, index: usize) -> &AtomicU64 {
        let word = self.region.get_atomic_ref(self.offset + 8 * index);
        word.expect("the queue has checked the length")
    }
}

impl InflightMemory for Part {
    fn length(&self) -> usize {
        self.length
    }

    fn load(&self, index: usize) -> u64 {
        u64::from_le(self.word(index).load(Ordering::Acquire))
    }

    fn store(&self, index: usize, value: u64) {
        self.word(index).store(value.to_le(), Ordering::Release);
    }
}
