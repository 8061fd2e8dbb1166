//! Saving and restoring a queue with chains in flight.
#![expect(deprecated, reason = "this module implements the deprecated items")]

use crate::async_queue::RunningQueue;
use crate::in_flight::ChainRecord;
use crate::state::{RestoreError, Undrained};
use crate::{ActiveConfig, AsyncQueue, ConfigError, Layout, QueueState, Ring, Segment};

/// Saved state of an enabled [`AsyncQueue`]. It is treated as untrusted input, and
/// [`resume`](Self::resume) validates it.
///
/// The state includes the buffer addresses and lengths of in-flight chains, because in a packed
/// ring their descriptors may have been overwritten by used descriptors. The [`QueueState`] of a
/// drained queue can be converted into this type.
///
/// ```
/// # #![expect(deprecated)]
/// use virtqueue::{AsyncQueue, HostRing, features, testing};
///
/// let memory = testing::memory(0x1_0000);
/// let (mut driver, queue) = testing::driver_and_device(&memory, features::RING_PACKED, 8, 0x1000);
/// let mut queue = AsyncQueue::new(queue);
/// let id = driver.add(&[], &[testing::segment(0x8000, 4)])?;
/// let _ = driver.publish()?;
/// let _unfinished = queue.pop()?;
/// let state = queue.state()?.expect("the queue is enabled");
///
/// let mut kicked = false;
/// let mut queue = state.resume(|config| HostRing::new(config, &memory), || kicked = true)?;
/// assert!(kicked);
/// let again = queue.pop()?.expect("the chain is still in flight");
/// assert_eq!((again.id(), again.writable_bytes()), (id, 4));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
#[deprecated(
    since = "0.1.3",
    note = "implement `ServeAsync`, and wrap the device in an `AsyncServer`"
)]
pub struct AsyncQueueState {
    /// The state of the underlying queue. The in-flight chains account for the gap between its
    /// `next_used` and `next_avail`.
    pub queue: QueueState,
    /// The chains in flight, oldest first.
    pub in_flight: Vec<SavedChain>,
}

/// A chain that was in flight when its queue was saved.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct SavedChain {
    /// The head index (split queue) or buffer id (packed queue).
    pub id: u16,
    /// Number of descriptors that the chain takes in a packed ring; 1 for a split queue.
    pub slots: u16,
    /// Address and length of each device-readable buffer.
    pub readable: Vec<(u64, u32)>,
    /// Address and length of each device-writable buffer.
    pub writable: Vec<(u64, u32)>,
    /// The used length, if the chain is completed and waits for older ones (`VIRTIO_F_IN_ORDER`).
    pub written: Option<u32>,
}

/// Why an [`AsyncQueueState`] was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AsyncRestoreError {
    /// The queue state is invalid, or its indexes do not match the chains in flight.
    #[error(transparent)]
    Queue(#[from] RestoreError),
    /// A saved chain has an invalid field.
    #[error("chain {index} in flight has an invalid `{field}`")]
    Chain {
        /// The chain's index in [`AsyncQueueState::in_flight`].
        index: usize,
        /// The name of the invalid [`SavedChain`] field.
        field: &'static str,
    },
}

impl<R: Ring> AsyncQueue<R> {
    /// Returns the queue's state for a snapshot, or `None` if it is not enabled.
    ///
    /// Before calling this, stop all threads that access buffers, and keep them stopped until guest
    /// memory is saved. After a restore, every unfinished chain is popped a second time. Requests
    /// must therefore be safe to repeat, unless the device saves their progress under the chain's
    /// [id](crate::async_queue::OwnedChain::id).
    ///
    /// # Errors
    ///
    /// Fails if completed chains have not been flushed, or if a completion was lost because the
    /// ring was inaccessible.
    pub fn state(&self) -> Result<Option<AsyncQueueState>, Undrained> {
        let Some(running) = self.running() else {
            return Ok(None);
        };
        let lost = u16::from(running.chains.fault.is_some());
        let count = running.queue.unpublished().max(lost);
        if count > 0 {
            return Err(Undrained { count });
        }
        let mut records: Vec<_> = running.chains.records.iter().collect();
        records.sort_by_key(|record| record.sequence);
        Ok(Some(AsyncQueueState {
            queue: running.queue.state_with_chains_in_flight(),
            in_flight: records
                .into_iter()
                .filter_map(SavedChain::from_record)
                .collect(),
        }))
    }
}

impl AsyncQueueState {
    /// Restores the queue and then calls `kick`, like [`QueueState::resume`]. Guest memory must be
    /// restored too. [`AsyncQueue::pop`] returns the unfinished chains before any new chains.
    ///
    /// # Errors
    ///
    /// Fails if the queue's configuration or state is invalid, or if `make_ring` fails.
    pub fn resume<R: Ring>(
        &self,
        make_ring: impl FnOnce(&ActiveConfig) -> Result<R, ConfigError>,
        kick: impl FnOnce(),
    ) -> Result<AsyncQueue<R>, AsyncRestoreError> {
        let (next_avail, next_used) = (self.queue.next_avail, self.queue.next_used);
        // Restore an idle queue at `next_used`, then replay the pop of each saved chain to validate
        // it. The replay must end at the saved `next_avail`.
        let drained = QueueState {
            next_avail: next_used,
            ..self.queue
        };
        let mut running = RunningQueue::new(drained.restore(make_ring)?);
        for (index, chain) in self.in_flight.iter().enumerate() {
            let restored = chain.restore(&mut running);
            restored.map_err(|field| AsyncRestoreError::Chain { index, field })?;
        }
        if running.queue.state_with_chains_in_flight().next_avail != next_avail {
            return Err(AsyncRestoreError::Queue(RestoreError::InFlight {
                next_avail,
                next_used,
            }));
        }
        kick();
        Ok(AsyncQueue::from_running(running))
    }
}

impl From<QueueState> for AsyncQueueState {
    fn from(queue: QueueState) -> Self {
        let in_flight = Vec::new();
        Self { queue, in_flight }
    }
}

impl SavedChain {
    /// Saves the chain in `record`. Returns `None` if the record is free.
    fn from_record(record: &ChainRecord) -> Option<Self> {
        let head = record.head.as_ref()?;
        let pair = |segment: &Segment| (segment.address.0, segment.length);
        let chain = &record.shared.chain;
        Some(Self {
            id: head.id,
            slots: head.slots,
            readable: chain.readable().iter().map(pair).collect(),
            writable: chain.writable().iter().map(pair).collect(),
            written: record.written,
        })
    }

    /// Puts the chain in flight again. Fails with the name of the invalid field.
    fn restore<R: Ring>(&self, running: &mut RunningQueue<R>) -> Result<(), &'static str> {
        let config = *running.queue.config().config();
        let free_slots = match config.layout {
            Layout::Split => 1,
            Layout::Packed => config.size - running.queue.outstanding(),
        };
        if !(1..=free_slots).contains(&self.slots) {
            return Err("slots");
        }
        let chain = &mut running.chains.scratch;
        chain.clear();
        let mut capacity = usize::from(u16::MAX);
        for (field, buffers, write) in [
            ("readable", &self.readable, false),
            ("writable", &self.writable, true),
        ] {
            capacity = capacity.checked_sub(buffers.len()).ok_or(field)?;
            let mut appender = chain.append(buffers.len());
            for &(address, length) in buffers {
                appender.push(address, length, write).map_err(|_| field)?;
            }
        }
        if let Some(written) = self.written {
            // A completed chain can be in flight only if `VIRTIO_F_IN_ORDER` makes it wait for an
            // older chain.
            let can_wait = config.features.in_order && !running.chains.records.is_empty();
            if !can_wait || u64::from(written) > chain.writable_bytes() {
                return Err("written");
            }
        }
        let head = running.queue.restore_in_flight(self.id, self.slots, chain);
        let record = running
            .chains
            .record(head.map_err(|_| "id")?, config.features.in_order);
        running.chains.records[record].written = self.written;
        if self.written.is_none() {
            running.chains.restored.push_back(record);
        }
        Ok(())
    }
}
