//! Conversion from and to `virtio_queue::Queue`, for backends built on rust-vmm.

use virtio_queue::{Queue, QueueT};

use crate::state::{RestoreError, Undrained};
use crate::{ActiveConfig, ConfigError, DeviceQueue, QueueState, Ring};

impl<R: Ring> DeviceQueue<R> {
    /// Takes over a `virtio_queue::Queue` at its current position. `make_ring` creates the ring
    /// from the validated configuration. The result is a copy, which does not notice when `queue`
    /// is stopped or moved. Under `vhost-user-backend`, use the `vring` module instead.
    ///
    /// Serve the queue once before waiting for a kick, as after [`QueueState::restore`].
    ///
    /// # Errors
    ///
    /// Fails if the queue's configuration or state is invalid, or if `make_ring` fails. A queue
    /// that is not ready is refused like one of size 0, because its owner may have stopped it. Call
    /// `set_ready(true)` first if it is to be served.
    pub fn from_virtio_queue(
        queue: &Queue,
        make_ring: impl FnOnce(&ActiveConfig) -> Result<R, ConfigError>,
    ) -> Result<Self, RestoreError> {
        let mut state = QueueState::from(&queue.state());
        // The previous owner has decided about the interrupts for the chains that it returned.
        state.signalled = Some(state.next_used);
        state.restore(make_ring)
    }

    /// Writes `next_avail` and `next_used` back to `queue`. Call this after each pop or flush.
    ///
    /// # Errors
    ///
    /// Reports chains that are in flight or not flushed, because `queue` cannot be taken over again
    /// until they have been returned. The positions are stored in that case too.
    pub fn store_position(&self, queue: &mut Queue) -> Result<(), Undrained> {
        let state = self.state_with_chains_in_flight();
        queue.set_next_avail(state.next_avail);
        queue.set_next_used(state.next_used);
        self.state().map(drop)
    }
}
