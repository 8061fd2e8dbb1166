//! Keeps tasks with a large state in memory between batches, so that they write only its changes.
//!
//! This is only a cache. A task that is missing or out of date is loaded from its files.

use std::collections::BTreeMap;

use chandy_lamport::SnapshotId;
use parking_lot::Mutex;

use crate::body::Body;
use crate::input::Inputs;

/// The tasks that this process has run in the last batch, by their attempts. An attempt that has
/// lost against another may end later, and must not replace it.
#[derive(Default)]
pub(super) struct KeptTasks(Mutex<BTreeMap<u64, KeptTask>>);

pub(super) struct KeptTask {
    pub(super) body: Box<dyn Body>,
    /// The progress of the sources, as `body` sees it.
    pub(super) sources: Inputs,
    /// The snapshot that the task has ended with.
    pub(super) snapshot: SnapshotId,
    /// Tells this attempt from others for the same snapshot, which may have read other records.
    pub(super) attempt: u64,
    /// The state that the sink has if the driver commits the snapshot as expected.
    pub(super) transactions: Vec<u8>,
    pub(super) sizes: FileSizes,
}

/// The sizes of a full snapshot of the state, and of the increments that follow it.
#[derive(Clone, Copy, Default)]
pub(super) struct FileSizes {
    full_bytes: u64,
    increment_bytes: u64,
    increments: u32,
}

impl FileSizes {
    /// Returns the sizes after another snapshot.
    pub(super) fn after(self, bytes: u64, is_increment: bool) -> Self {
        if !is_increment {
            return Self {
                full_bytes: bytes,
                ..Self::default()
            };
        }
        Self {
            increment_bytes: self.increment_bytes + bytes,
            increments: self.increments + 1,
            ..self
        }
    }

    /// Returns whether a restart would still read few files, and about twice the state at most.
    pub(super) fn allows_increment(self) -> bool {
        self.increment_bytes < self.full_bytes && self.increments < INCREMENTS_MAX
    }

    pub(super) fn is_worth_keeping(self) -> bool {
        self.full_bytes >= STATE_BYTES_MIN
    }

    fn bytes(self) -> u64 {
        self.full_bytes + self.increment_bytes
    }
}

impl KeptTasks {
    /// Removes and returns a task for the batch that ends with the snapshot `next`. Also drops the
    /// attempts that have lost, and the tasks that have moved to another process.
    pub(super) fn take(&self, attempt: Option<u64>, next: SnapshotId) -> Option<KeptTask> {
        let mut tasks = self.0.lock();
        tasks.retain(|_, kept| kept.snapshot.0 + 1 >= next.0);
        tasks.remove(&attempt?)
    }

    /// Keeps a task if there is room for it.
    pub(super) fn keep(&self, kept: KeptTask) {
        let mut tasks = self.0.lock();
        let bytes: u64 = tasks.values().map(|other| other.sizes.bytes()).sum();
        if bytes + kept.sizes.bytes() <= KEPT_BYTES_MAX {
            tasks.insert(kept.attempt, kept);
        }
    }
}

/// A smaller state is loaded and written in less time than a further file would cost.
const STATE_BYTES_MIN: u64 = 64 << 10;
/// The limit for the files of all kept tasks. A job's whole state need not fit in one process.
const KEPT_BYTES_MAX: u64 = 256 << 20;
const INCREMENTS_MAX: u32 = 64;
