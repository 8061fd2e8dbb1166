//! A NIC's network backend and receive backlog.

use std::collections::VecDeque;

use pc_chipset::{Section, StateError};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// A NIC's network backend. Times are board time in nanoseconds.
pub trait Wire {
    /// Takes a frame that the guest sent.
    fn send(&mut self, frame: &[u8], now: u64);
    /// Runs the backend up to `now`, and appends frames for the guest to `frames`.
    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>);
    /// The next timer deadline, in nanoseconds of board time.
    fn next_deadline(&self) -> Option<u64>;

    /// Whether [`send`](Self::send) takes TCP segments over IPv4 of up to 64 KiB, regardless of the
    /// MTU. That saves their segmentation for a backend that terminates the connections itself.
    fn accepts_large_tcp(&self) -> bool {
        false
    }

    /// Called after a restore, so that backends that follow host time can resynchronize with `now`.
    fn resume(&mut self, _now: u64) {}

    /// Whether the [saved](Self::save) state changes only through these methods; see
    /// [`SlotDevice::is_self_contained`](crate::SlotDevice::is_self_contained).
    fn is_self_contained(&self) -> bool {
        false
    }

    /// Serializes the backend's state for a snapshot.
    ///
    /// # Errors
    ///
    /// The default implementation always fails, because most backends have external state.
    fn save(&self) -> Result<Section, StateError> {
        Err(StateError::busy("its network backend cannot be saved"))
    }

    /// Restores a saved state.
    ///
    /// # Errors
    ///
    /// If the state is invalid or snapshots are unsupported.
    fn restore(&mut self, _saved: &Section) -> Result<(), StateError> {
        Err(StateError::Unsupported)
    }
}

/// Lets generic code accept a boxed backend.
impl Wire for Box<dyn Wire> {
    fn send(&mut self, frame: &[u8], now: u64) {
        (**self).send(frame, now);
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        (**self).advance(now, frames);
    }

    fn next_deadline(&self) -> Option<u64> {
        (**self).next_deadline()
    }

    fn accepts_large_tcp(&self) -> bool {
        (**self).accepts_large_tcp()
    }

    fn resume(&mut self, now: u64) {
        (**self).resume(now);
    }

    fn is_self_contained(&self) -> bool {
        (**self).is_self_contained()
    }

    fn save(&self) -> Result<Section, StateError> {
        (**self).save()
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        (**self).restore(saved)
    }
}

pub(super) struct Cable {
    wire: Box<dyn Wire>,
    /// Frames waiting for receive buffers.
    waiting: VecDeque<Vec<u8>>,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    wire: Section,
    waiting: Vec<ByteBuf>,
}

impl Cable {
    pub(super) fn new(wire: Box<dyn Wire>) -> Self {
        Self {
            wire,
            waiting: VecDeque::new(),
        }
    }

    pub(super) fn advance(&mut self, now: u64) {
        self.wire.advance(now, &mut self.waiting);
        self.waiting.truncate(BACKLOG_MAX);
    }

    /// Drops the backlog.
    pub(super) fn clear(&mut self) {
        self.waiting.clear();
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.wire.next_deadline()
    }

    pub(super) fn resume(&mut self, now: u64) {
        self.wire.resume(now);
    }

    pub(super) fn is_self_contained(&self) -> bool {
        self.wire.is_self_contained()
    }

    pub(super) fn save(&self) -> Result<Section, StateError> {
        let waiting = self.waiting.iter().cloned().map(ByteBuf::from).collect();
        let wire = self.wire.save()?;
        Ok(Section::new(1, &Saved { wire, waiting }))
    }

    pub(super) fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let state: Saved = saved.get(1)?;
        if state.waiting.len() > BACKLOG_MAX {
            return Err(StateError::invalid("the receive backlog is too long"));
        }
        self.wire.restore(&state.wire)?;
        self.waiting = state.waiting.into_iter().map(ByteBuf::into_vec).collect();
        Ok(())
    }
}

impl virtio_net::Cable for Cable {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.wire.send(frame, now);
    }

    fn accepts_large_tcp(&self) -> bool {
        self.wire.accepts_large_tcp()
    }

    fn waiting(&self) -> &VecDeque<Vec<u8>> {
        &self.waiting
    }

    fn forget(&mut self, count: usize) {
        self.waiting.drain(..count);
    }
}

/// Maximum receive backlog in frames; further frames are dropped.
pub(super) const BACKLOG_MAX: usize = 1024;
