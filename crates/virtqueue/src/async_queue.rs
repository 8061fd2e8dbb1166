//! Deprecated: use [`ServeAsync`](crate::ServeAsync), whose requests also keep their memory.
#![expect(deprecated, reason = "this module implements the deprecated items")]

use std::fmt;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Weak};

use crate::in_flight::{InFlight, SharedChain};
use crate::{DeviceQueue, Fault, Notify, QueueError, Ring};

pub use crate::in_flight::{CompleteError, OwnedChain};

/// The device side of a queue, for a VMM that has a transport of its own and many requests in
/// flight. Under our transports or `vhost-user-backend`, use [`Request`](crate::Request)s instead.
///
/// [`pop`](Self::pop) returns chains that can be sent to worker threads. A worker either completes
/// its chain through a `Mutex<AsyncQueue>` or sends it back to the thread that owns the queue.
///
/// The queue keeps a record of each chain, so it can be [saved](Self::state) or
/// [reset](Self::reset) while chains are in flight. Records are reused, so the queue allocates only
/// when it has to hold more chains or longer chains than before.
///
/// `AsyncQueue::default()` creates a disabled queue, which yields no chains and sends no
/// interrupts. The transport calls [`enable`](Self::enable) and [`reset`](Self::reset) at the
/// driver's request.
#[deprecated(
    since = "0.1.3",
    note = "implement `ServeAsync`, and wrap the device in an `AsyncServer`"
)]
pub struct AsyncQueue<R> {
    running: Option<RunningQueue<R>>,
    /// Chains that an earlier reset cancelled but that workers may still hold. Later resets must
    /// also wait for these chains.
    cancelled: Vec<Weak<SharedChain>>,
}

pub(crate) struct RunningQueue<R> {
    pub(crate) queue: DeviceQueue<R>,
    pub(crate) chains: InFlight,
}

/// Tracks a queue reset. Until the reset is complete, worker threads may still access the buffers
/// of cancelled chains.
#[must_use = "the driver may reuse its buffers as soon as it sees the reset as complete"]
#[derive(Debug, Default)]
#[deprecated(
    since = "0.1.3",
    note = "implement `ServeAsync`, and wrap the device in an `AsyncServer`"
)]
pub struct QueueReset {
    chains: Vec<Weak<SharedChain>>,
}

impl<R: Ring> AsyncQueue<R> {
    /// Creates an enabled queue.
    ///
    /// # Panics
    ///
    /// Panics if `queue` has popped chains that have not been both completed and flushed.
    pub fn new(queue: DeviceQueue<R>) -> Self {
        Self::from_running(RunningQueue::new(queue))
    }

    /// Enables the queue, replacing any current `DeviceQueue`. Unlike assigning a new `AsyncQueue`,
    /// this keeps track of cancelled chains, so the next [`reset`](Self::reset) still waits for
    /// them.
    ///
    /// # Panics
    ///
    /// Panics if `queue` has chains in flight.
    pub fn enable(&mut self, queue: DeviceQueue<R>) {
        drop(self.reset());
        self.running = Some(RunningQueue::new(queue));
    }

    /// Returns the next chain. After a restore, the chains that were in flight are returned first.
    ///
    /// After a kick, call this until it returns `None`. Kicks are disabled while chains are being
    /// popped, and are enabled again before `None` is returned.
    ///
    /// # Errors
    ///
    /// Fails if this call or an earlier call found a protocol violation by the driver or an
    /// inaccessible ring. The device must then be reset.
    pub fn pop(&mut self) -> Result<Option<OwnedChain>, QueueError> {
        let running = self.running.as_mut();
        running.map_or(Ok(None), |running| running.chains.pop(&mut running.queue))
    }

    /// Marks `chain` as used. `written` is the number of bytes written, counted from the start of
    /// its writable buffers. The driver sees the chain after the next [`flush`](Self::flush).
    ///
    /// Chains may be completed in any order. With `VIRTIO_F_IN_ORDER` the queue holds a chain back
    /// until all older ones are completed.
    ///
    /// # Errors
    ///
    /// Fails if the chain is stale, if `written` exceeds the length of its writable buffers, or if
    /// a ring access fails or has failed before. On failure, the chain is dropped.
    pub fn complete(&mut self, chain: OwnedChain, written: u32) -> Result<(), CompleteError> {
        let running = self.running.as_mut().ok_or(CompleteError::Stale)?;
        running.chains.complete(&mut running.queue, chain, written)
    }

    /// Publishes completed chains and returns whether to interrupt the driver. If the queue is
    /// behind a lock, send the interrupt before unlocking, so that it cannot arrive after a reset.
    ///
    /// # Errors
    ///
    /// Fails if a ring access fails or has failed before.
    pub fn flush(&mut self) -> Result<Notify, Fault> {
        let Some(running) = &mut self.running else {
            return Ok(Notify::Idle);
        };
        running.chains.flush(&mut running.queue)
    }

    /// Counts a received kick.
    pub fn count_kick(&mut self) {
        if let Some(running) = &mut self.running {
            running.queue.count_kick();
        }
    }
}

impl<R> AsyncQueue<R> {
    /// Returns the underlying queue, or `None` if the queue is disabled. Use it to inspect the
    /// configuration, counters and error.
    #[must_use]
    pub fn queue(&self) -> Option<&DeviceQueue<R>> {
        self.running().map(|running| &running.queue)
    }

    /// Returns the number of popped or restored chains that are still in flight. This includes
    /// completed chains that are waiting for older chains under `VIRTIO_F_IN_ORDER`.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.running().map_or(0, |running| running.chains.len())
    }

    /// Disables the queue. Call this when the driver resets the device or this queue (virtio 1.3,
    /// 2.6.1).
    ///
    /// The queue stops accessing the ring and [cancels](OwnedChain::is_cancelled) all in-flight
    /// chains, as it does when dropped. The transport must not report the reset as done until the
    /// returned value [is complete](QueueReset::is_complete). That value also tracks chains
    /// cancelled by earlier resets.
    pub fn reset(&mut self) -> QueueReset {
        if let Some(running) = self.running.take() {
            let chains = running.chains.cancel();
            self.cancelled
                .extend(chains.map(|shared| Arc::downgrade(&shared)));
        }
        self.cancelled.retain(is_owned);
        let chains = self.cancelled.clone();
        QueueReset { chains }
    }

    pub(crate) fn from_running(running: RunningQueue<R>) -> Self {
        Self {
            running: Some(running),
            cancelled: Vec::new(),
        }
    }

    pub(crate) fn running(&self) -> Option<&RunningQueue<R>> {
        self.running.as_ref()
    }
}

impl<R: Ring> RunningQueue<R> {
    pub(crate) fn new(queue: DeviceQueue<R>) -> Self {
        assert_eq!(queue.outstanding(), 0, "the queue has no chain in flight");
        let chains = InFlight::new();
        Self { queue, chains }
    }
}

impl QueueReset {
    /// Returns whether every [`OwnedChain`] of the queue has been dropped or passed to
    /// [`complete`](AsyncQueue::complete). If so, all memory accesses that workers made before
    /// releasing their chains are visible to the caller.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let is_complete = !self.chains.iter().any(is_owned);
        // Pairs with the `Release` decrement in `Arc::drop`.
        fence(Ordering::Acquire);
        is_complete
    }
}

/// Returns whether the [`OwnedChain`] of a cancelled chain still exists.
fn is_owned(shared: &Weak<SharedChain>) -> bool {
    shared.strong_count() > 0
}

impl<R> Default for AsyncQueue<R> {
    fn default() -> Self {
        Self {
            running: None,
            cancelled: Vec::new(),
        }
    }
}

impl<R> Drop for AsyncQueue<R> {
    fn drop(&mut self) {
        drop(self.reset());
    }
}

impl<R> fmt::Debug for AsyncQueue<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncQueue")
            .field("queue", &self.queue())
            .field("in_flight", &self.in_flight())
            .finish()
    }
}
