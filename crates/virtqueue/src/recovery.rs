//! Resuming a queue in another process, after its device has stopped or crashed.
//!
//! A vhost-user front end does not know where a dead back end stopped. QEMU guesses the used index,
//! or repeats an old position for a packed queue, and Cloud Hypervisor guesses the available index.
//! A ring has no room for a list of the chains in flight, so a device chooses its [`Tracking`].
//!
//! This module is a layer for transports. `Vring` and the `vhost-user` crate already use it.

mod inflight;
#[cfg(unix)]
mod memory_map;

use std::sync::atomic::Ordering::{Acquire, Relaxed};

use crate::descriptor::{AVAIL, PackedDescriptor};
use crate::device::DeviceSide;
use crate::packed_device::PackedDevice;
use crate::packed_event::{IN_USE, PackedEvent, Position};
use crate::ring::Area;
use crate::split::{AVAIL_IDX, USED_IDX, used_id, used_length};
use crate::split_device::SplitDevice;
use crate::{ActiveConfig, DeviceQueue, Fault, Notify, Ring};
pub(crate) use inflight::Journal;
pub use inflight::{InflightMemory, inflight_bytes};
#[cfg(unix)]
pub use memory_map::maps_same_bytes;

/// How the next device can tell which chains the driver has not got back.
#[derive(Debug)]
pub enum Tracking {
    /// The chains in flight are recorded in this part of the protocol's inflight region. They
    /// return in any order, and a queue of either format resumes after a crash at any moment.
    Inflight(Box<dyn InflightMemory>),
    /// Chains return in the order of the available ring, so a slow one delays later ones. A split
    /// queue then resumes at its used index. A packed queue has none, and is refused after a crash.
    InOrder,
    /// Chains return in any order, and nothing records that. A queue with unreturned chains is
    /// refused, unless the previous device is known to have returned all that it took.
    Untracked {
        /// Whether the previous device has [released](DeviceQueue::release) the queue.
        was_released: bool,
    },
}

/// Why a queue cannot be resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The previous device has not released the queue, and has left no record of its chains.
    #[error(
        "the previous back end ended without stopping the ring, and no inflight region tells which \
         requests it has returned: reset the device"
    )]
    Untracked,
    /// The inflight region is too small, or contradicts the ring.
    #[error("the inflight region does not fit the ring: reset the device")]
    Inflight,
    /// The descriptors of a packed queue show that the device cannot have stopped at this position.
    #[error(
        "the packed ring is not at position {position:#x}, and its real position is unknown: reset \
         the device"
    )]
    PackedPosition {
        /// The slot, with the wrap counter in bit 15.
        position: u16,
    },
    /// The ring's position has changed, but not through this device.
    #[error(
        "another back end or a reset of the driver has changed the ring while this back end served \
         it: end the old back end before you start a new one"
    )]
    TakenOver,
    /// The ring is inaccessible.
    #[error("the ring cannot be reached")]
    Ring(#[from] Fault),
}

impl<R: Ring> DeviceQueue<R> {
    /// Starts a new queue, or resumes one that has been stopped or whose device has crashed. The
    /// next round offers the chains that the driver has not got back, even if the previous device
    /// has executed them. Run that round without waiting for a kick.
    ///
    /// `base` is the position that the front end has sent, which counts only for a packed queue.
    /// The second result tells whether to interrupt the driver, because the previous device may
    /// have ended just before it did so.
    ///
    /// # Errors
    ///
    /// Fails if the queue's position is unknown, or if the ring is inaccessible.
    pub fn recover(
        config: &ActiveConfig,
        ring: R,
        base: u16,
        tracking: Tracking,
    ) -> Result<(Self, Notify), RecoveryError> {
        let mut queue = Self::new(config, ring);
        match tracking {
            Tracking::Inflight(memory) => queue.open_journal(memory, base)?,
            Tracking::InOrder => {
                queue.resume_released(base)?;
                queue.is_ordered = true;
            }
            Tracking::Untracked { was_released } => {
                queue.resume_released(base)?;
                if !was_released && !queue.is_unused()? && queue.may_have_overtaken_chains()? {
                    return Err(RecoveryError::Untracked);
                }
            }
        }
        if let DeviceSide::Packed(side) = &mut queue.side
            && queue.journal.is_none()
        {
            side.set_in_use(true)?;
        }
        // The previous device may have left kicks disabled.
        queue.request_kicks()?;
        let notify = queue.needs_interrupt()?;
        Ok((queue, notify))
    }

    /// Moves to the position of a queue that has no chains in flight, or returns them in order.
    fn resume_released(&mut self, base: u16) -> Result<(), RecoveryError> {
        match &mut self.side {
            DeviceSide::Split(side) => side.resume(side.used_index()?, None),
            DeviceSide::Packed(side) => side.resume(side.released_position(base)?, false),
        }
        Ok(())
    }

    /// Ends the use of a drained queue. Returns the position at which the next device starts.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    pub fn release(&mut self) -> Result<u16, Fault> {
        let state = self.state_with_chains_in_flight();
        // A failed queue still has chains in flight, which later ones may have overwritten.
        let is_intact = self.is_ordered || state.next_avail == state.next_used;
        if is_intact && let DeviceSide::Packed(side) = &mut self.side {
            side.set_in_use(false)?;
        }
        if state.next_avail == state.next_used
            && let Some(journal) = self.journal.take()
        {
            journal.close();
        }
        Ok(state.next_used)
    }

    /// Returns whether the ring looks as if no chain had ever been returned in it. That tells a new
    /// ring from one whose position has wrapped around.
    ///
    /// # Errors
    ///
    /// Fails if the ring is inaccessible.
    pub fn is_unused(&self) -> Result<bool, Fault> {
        let last = self.config().config().size - 1;
        match &self.side {
            DeviceSide::Split(side) => {
                let id = side.ring.load_u32(Area::Device, used_id(last), Relaxed)?;
                let length = (side.ring).load_u32(Area::Device, used_length(last), Relaxed)?;
                Ok(side.used_index()? == 0 && id == 0 && length == 0)
            }
            DeviceSide::Packed(side) => {
                let is_blank = side.ring.load_descriptor(last)? == [0; 2];
                let is_of_first_lap = side.is_of_lap(Position::new(last, true))?;
                Ok(side.next_used == Position::START && (is_blank || is_of_first_lap))
            }
        }
    }

    /// Checks that no other device has returned chains of a split queue. Call this before serving
    /// or draining the queue, because a device may learn late that its front end has replaced it.
    ///
    /// # Errors
    ///
    /// Fails if the position has changed, or if the ring is inaccessible.
    pub fn check_position(&self) -> Result<(), RecoveryError> {
        match &self.side {
            DeviceSide::Split(side) if side.used_index()? != side.published() => {
                Err(RecoveryError::TakenOver)
            }
            _ => Ok(()),
        }
    }

    /// A packed queue that has got this far was released, so only a split one is in doubt.
    fn may_have_overtaken_chains(&self) -> Result<bool, Fault> {
        let DeviceSide::Split(side) = &self.side else {
            return Ok(false);
        };
        Ok(side.ring.load_u16(Area::Driver, AVAIL_IDX, Acquire)? != side.published())
    }
}

impl<R: Ring> SplitDevice<R> {
    fn used_index(&self) -> Result<u16, Fault> {
        self.ring.load_u16(Area::Device, USED_IDX, Relaxed)
    }
}

impl<R: Ring> PackedDevice<R> {
    /// Returns the position that `base` names, if a device can have released the queue there.
    fn released_position(&self, base: u16) -> Result<Position, RecoveryError> {
        let event = self.ring.load_u32(Area::Device, 0, Relaxed)?;
        let marks = [PackedEvent::Enable, PackedEvent::Disable].map(|it| it.encode() | IN_USE);
        if marks.contains(&event) {
            return Err(RecoveryError::Untracked);
        }
        let position = self.decode_base(base)?;
        if position.slot() >= self.size || !self.can_have_stopped_at(position)? {
            let position = position.encode();
            return Err(RecoveryError::PackedPosition { position });
        }
        Ok(position)
    }

    /// Some front ends send 0 for a new ring, although its wrap counter is 1. The descriptors tell
    /// that from the start of the second lap.
    fn decode_base(&self, base: u16) -> Result<Position, Fault> {
        let position = Position::decode(base);
        if base != 0 {
            return Ok(position);
        }
        let start = Position::START;
        let has_first_request = self.descriptor_at(start)?.is_available(start.wrap());
        if !has_first_request && self.can_have_stopped_at(position)? {
            return Ok(position);
        }
        let can_be_new = self.can_have_stopped_at(start)?;
        Ok(if can_be_new { start } else { position })
    }

    /// A device stops at an available descriptor, or where the driver's current lap ends.
    fn can_have_stopped_at(&self, position: Position) -> Result<bool, Fault> {
        // If the driver fills the ring meanwhile, the last load finds an available descriptor.
        let before = position.rewound(1, self.size);
        let is_end_of_lap = self.is_of_lap(before)? && !self.is_of_lap(position)?;
        Ok(is_end_of_lap || self.descriptor_at(position)?.is_available(position.wrap()))
    }

    /// Returns whether the driver has written the descriptor at `position` in that position's lap.
    fn is_of_lap(&self, position: Position) -> Result<bool, Fault> {
        Ok((self.descriptor_at(position)?.flags & AVAIL != 0) == position.wrap())
    }

    /// Loads the length, id and flags of a descriptor.
    fn descriptor_at(&self, position: Position) -> Result<PackedDescriptor, Fault> {
        Ok(PackedDescriptor::decode([
            0,
            self.load(position.slot(), 1)?,
        ]))
    }
}
