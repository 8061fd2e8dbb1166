//! Statistics, and the history of page access rights.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::Access;

/// Counts of a node's page faults and network traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Number of times that a thread waited for read access.
    pub read_faults: u64,
    /// Number of times that a thread waited for write access.
    pub write_faults: u64,
    /// Messages sent to other nodes.
    pub messages: u64,
    /// Bytes sent to other nodes.
    pub bytes: u64,
    /// Pages whose contents were received from another node.
    pub pages: u64,
}

/// A change of this node's access right to a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessEvent {
    /// The time of the change in nanoseconds, on the monotonic clock that all processes on the
    /// machine share.
    pub at: u64,
    /// The index of the page or subpage within the region.
    pub page: u32,
    /// The new access right.
    pub access: Access,
}

/// The statistics counters, in a form that can be updated concurrently.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) read_faults: AtomicU64,
    pub(super) write_faults: AtomicU64,
    pub(super) messages: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) pages: AtomicU64,
}

impl Counters {
    pub(super) fn read(&self) -> Statistics {
        Statistics {
            read_faults: self.read_faults.load(Relaxed),
            write_faults: self.write_faults.load(Relaxed),
            messages: self.messages.load(Relaxed),
            bytes: self.bytes.load(Relaxed),
            pages: self.pages.load(Relaxed),
        }
    }
}

/// Adds `more` to a counter.
pub(super) fn add_to_counter(counter: &AtomicU64, more: usize) {
    counter.fetch_add(u64::try_from(more).unwrap_or(u64::MAX), Relaxed);
}
