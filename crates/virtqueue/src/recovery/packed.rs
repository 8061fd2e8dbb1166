//! The record of a packed queue's position.
//!
//! The record is the descriptor field of the device's event suppression structure, which the driver
//! reads only if the device asks for a kick at one descriptor (virtio 1.3, 2.8.10). A recoverable
//! ring asks for all kicks instead. Its record names a slot beyond the ring, so that the value
//! which another back end has left there is not mistaken for one.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::{RecoverableRing, RecoveryError};
use crate::descriptor::{AVAIL, PackedDescriptor};
use crate::packed_event::{PackedEvent, Position};
use crate::ring::Area;
use crate::{Fault, Ring};

pub(super) const NO_RECORD: u16 = 0;
/// The highest of the records that hold from a used descriptor until the next recorded position.
const IN_FLIGHT: u16 = u16::MAX;
/// A larger ring leaves too few unused slot numbers, so its record can only be `IN_FLIGHT`.
const RECORDED_SIZE_MAX: u16 = 0x3fff;

/// Returns how many records mean that chains are in flight. They name the slots that neither the
/// ring nor a recorded position uses.
fn in_flight_records(size: u16) -> u16 {
    0x8000_u16.saturating_sub(size.saturating_mul(2)).max(1)
}

/// Chooses one of those records at random, so that a device can tell its own from a successor's.
pub(super) fn choose_in_flight_record(size: u16) -> u16 {
    let [low, high, ..] = RandomState::new().hash_one(size).to_le_bytes();
    IN_FLIGHT - u16::from_le_bytes([low, high]) % in_flight_records(size)
}

impl<R: Ring> RecoverableRing<R> {
    /// Returns the position at which to resume, or `None` if the ring is new.
    pub(super) fn recover_packed(&self, base: u16) -> Result<Option<Position>, RecoveryError> {
        let (_, record) = self.load_event()?;
        if IN_FLIGHT - record < in_flight_records(self.config.size) {
            return Err(RecoveryError::PackedInFlight);
        }
        let recorded = self.decode_record(record);
        let position = match recorded {
            Some(position) => position,
            None => self.decode_base(base)?,
        };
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
        self.set_record(self.in_flight_record)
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

    /// Loads the length, id and flags of a descriptor.
    fn descriptor_at(&self, at: Position) -> Result<PackedDescriptor, Fault> {
        let word = 2 * usize::from(at.slot()) + 1;
        let word = self.ring.load_u64(Area::Descriptors, word, Acquire)?;
        Ok(PackedDescriptor::decode([0, word]))
    }

    /// A device stops at an available descriptor, or where the driver's current lap ends.
    fn can_have_stopped_at(&self, position: Position) -> Result<bool, Fault> {
        let is_of_lap = |descriptor: PackedDescriptor, at: Position| {
            (descriptor.flags & AVAIL != 0) == at.wrap()
        };
        // If the driver fills the ring meanwhile, the second load finds an available descriptor.
        let before = position.rewound(1, self.config.size);
        let previous = self.descriptor_at(before)?;
        let next = self.descriptor_at(position)?;
        let is_end_of_lap = is_of_lap(previous, before) && !is_of_lap(next, position);
        Ok(is_end_of_lap || next.is_available(position.wrap()))
    }

    fn set_record(&self, record: u16) -> Result<(), Fault> {
        let (event, earlier) = self.load_event()?;
        if record == earlier {
            return Ok(());
        }
        self.own_position.store(record, Relaxed);
        self.store_event(event, record)
    }

    pub(super) fn load_event(&self) -> Result<(PackedEvent, u16), Fault> {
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
