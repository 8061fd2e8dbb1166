//! Counts the guest memory that is pinned for a device: the host can neither move these pages nor
//! swap them out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of bytes that are mapped for a device. Clones share the same counter.
#[derive(Clone, Debug, Default)]
pub struct PinnedMemory(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    now: AtomicU64,
    most: AtomicU64,
}

impl PinnedMemory {
    /// The peak number of bytes mapped for the device.
    #[must_use]
    pub fn most(&self) -> u64 {
        self.0.most.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, bytes: u64) {
        let before = self.0.now.fetch_add(bytes, Ordering::Relaxed);
        self.0.most.fetch_max(before + bytes, Ordering::Relaxed);
    }

    pub(crate) fn remove(&self, bytes: u64) {
        self.0.now.fetch_sub(bytes, Ordering::Relaxed);
    }
}
