//! The record of a packed queue's position.
//!
//! The record is the descriptor field of the device's event suppression structure, which the driver
//! reads only if the device asks for a kick at one descriptor (virtio 1.3, 2.8.10). A recoverable
//! ring asks for all kicks instead. Its record names a slot beyond the ring, so that the value
//! which another back end has left there is not mistaken for one.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::{RecoverableRing, RecoveryError};
use crate::descriptor::{AVAIL, PackedDescriptor};
use crate::packed_event::{PackedEvent, Position};
use crate::ring::Area;
use crate::{Fault, Ring};

const NO_RECORD: u16 = 0;
/// The record from a used descriptor on, until the position is recorded again.
const IN_FLIGHT: u16 = u16::MAX;
/// A larger ring leaves too few unused slot numbers, so its record can only be `IN_FLIGHT`.
const RECORDED_SIZE_MAX: u16 = 0x3fff;

impl<R: Ring> RecoverableRing<R> {
    /// Returns the position at which to resume, or `None` if the ring is new.
    pub(super) fn recover_packed(&self, base: u16) -> Result<Option<Position>, RecoveryError> {
        let (_, record) = self.load_event()?;
        if record == IN_FLIGHT {
            return Err(RecoveryError::PackedInFlight);
        }
        let recorded = self.decode_record(record);
        let position = recorded.unwrap_or_else(|| Position::decode(base));
        if position.slot() >= self.config.size || !self.can_have_stopped_at(position)? {
            let position = position.encode();
            return Err(RecoveryError::PackedPosition { position });
        }
        let is_new = recorded.is_none() && position == Position::START;
        Ok((!is_new).then_some(position))
    }

    pub(super) fn record_packed(&self, position: Position) -> Result<(), Fault> {
        let size = self.config.size;
        if size > RECORDED_SIZE_MAX {
            return self.set_record(NO_RECORD);
        }
        self.set_record(Position::new(position.slot() + size, position.wrap()).encode())
    }

    pub(super) fn invalidate_packed_record(&self) -> Result<(), Fault> {
        self.set_record(IN_FLIGHT)
    }

    /// Enables or disables kicks as `event` does, and keeps the record.
    pub(super) fn suppress_packed_kicks(&self, event: u32) -> Result<(), Fault> {
        let (_, record) = self.load_event()?;
        self.store_event(PackedEvent::decode(event), record)
    }

    fn decode_record(&self, record: u16) -> Option<Position> {
        let record = Position::decode(record);
        let slot = record.slot().checked_sub(self.config.size)?;
        (slot < self.config.size).then(|| Position::new(slot, record.wrap()))
    }

    /// A device stops at an available descriptor, or where the driver's current lap ends.
    fn can_have_stopped_at(&self, position: Position) -> Result<bool, Fault> {
        let load = |at: Position| {
            let word = 2 * usize::from(at.slot()) + 1;
            let word = self.ring.load_u64(Area::Descriptors, word, Acquire)?;
            Ok(PackedDescriptor::decode([0, word]))
        };
        let is_of_lap = |descriptor: PackedDescriptor, at: Position| {
            (descriptor.flags & AVAIL != 0) == at.wrap()
        };
        // If the driver fills the ring meanwhile, the second load finds an available descriptor.
        let before = position.rewound(1, self.config.size);
        let previous = load(before)?;
        let next = load(position)?;
        let is_end_of_lap = is_of_lap(previous, before) && !is_of_lap(next, position);
        Ok(is_end_of_lap || next.is_available(position.wrap()))
    }

    fn set_record(&self, record: u16) -> Result<(), Fault> {
        let (event, earlier) = self.load_event()?;
        if record == earlier {
            return Ok(());
        }
        self.store_event(event, record)
    }

    fn load_event(&self) -> Result<(PackedEvent, u16), Fault> {
        let word = self.ring.load_u32(Area::Device, 0, Relaxed)?;
        let [low, high, ..] = word.to_le_bytes();
        Ok((PackedEvent::decode(word), u16::from_le_bytes([low, high])))
    }

    fn store_event(&self, event: PackedEvent, record: u16) -> Result<(), Fault> {
        let flags = match event {
            PackedEvent::Disable => PackedEvent::Disable,
            PackedEvent::Enable | PackedEvent::Descriptor(_) => PackedEvent::Enable,
        };
        let word = flags.encode() | u32::from(record);
        self.ring.store_u32(Area::Device, 0, word, Release)
    }
}
