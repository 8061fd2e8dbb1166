//! The event suppression structures of packed queues (virtio 1.3, 2.8.10 and 2.8.14).
#![expect(
    clippy::cast_possible_truncation,
    reason = "a field is cut out of a wider word"
)]

use virtio_bindings::virtio_ring;

use crate::descriptor::flags;
use crate::notify::{Notify, decide_by_event_index, decide_by_flag};

/// A decoded event suppression structure, which says when the driver or device wants to be
/// notified. It occupies 32 bits in the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PackedEvent {
    Enable,
    Disable,
    /// Notify when the descriptor with this index and wrap counter is written.
    Descriptor(Position),
}

/// A position in a packed ring. Bits 15:0 hold the slot index, and bit 16 holds the wrap counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position(u32);

impl Position {
    /// The initial position: index 0, with the wrap counter set (virtio 1.3, 2.8.1).
    pub(crate) const START: Self = Self(1 << 16);

    #[inline(always)]
    pub(crate) fn new(slot: u16, wrap: bool) -> Self {
        Self(u32::from(slot) | u32::from(wrap) << 16)
    }

    #[inline(always)]
    pub(crate) fn slot(self) -> u16 {
        self.0 as u16
    }

    #[inline(always)]
    pub(crate) fn wrap(self) -> bool {
        self.0 >> 16 != 0
    }

    /// Returns the position `count` slots ahead. `count` must not exceed the ring's `size`.
    #[inline(always)]
    pub(crate) fn advanced(self, count: u16, size: u16) -> Self {
        let to_end = size - self.slot();
        if count < to_end {
            Self::new(self.slot() + count, self.wrap())
        } else {
            Self::new(count - to_end, !self.wrap())
        }
    }

    /// Returns the position `count` slots back. `count` must not exceed the ring's `size`.
    pub(crate) fn rewound(self, count: u16, size: u16) -> Self {
        match self.slot().checked_sub(count) {
            Some(slot) => Self::new(slot, self.wrap()),
            None => Self::new(size - (count - self.slot()), !self.wrap()),
        }
    }
}

impl PackedEvent {
    #[inline(always)]
    pub(crate) fn decode(word: u32) -> Self {
        let flags = (word >> 16) as u16 & 0b11;
        match flags {
            FLAGS_DISABLE => Self::Disable,
            FLAGS_DESC => Self::Descriptor(Position::new(word as u16 & 0x7fff, word & WRAP != 0)),
            // 0 means "enable". Treat the reserved value 3 the same way, since an extra
            // notification is harmless.
            _ => Self::Enable,
        }
    }

    pub(crate) fn encode(self) -> u32 {
        match self {
            Self::Enable => 0,
            Self::Disable => u32::from(FLAGS_DISABLE) << 16,
            Self::Descriptor(position) => {
                let wrap = if position.wrap() { WRAP } else { 0 };
                u32::from(position.slot()) | wrap | u32::from(FLAGS_DESC) << 16
            }
        }
    }

    /// Decides whether to notify the peer after publishing the `count` slots that precede `new`.
    ///
    /// An event position is invalid if it is outside the ring or if `event_idx` was not negotiated.
    /// The peer is always notified in that case, so that it cannot hang.
    #[inline(always)]
    pub(crate) fn should_notify(
        self,
        new: Position,
        count: u16,
        size: u16,
        event_idx: bool,
    ) -> Notify {
        match self {
            Self::Enable => Notify::Send,
            Self::Disable => decide_by_flag(true),
            Self::Descriptor(event) if event.slot() >= size || !event_idx => Notify::Send,
            Self::Descriptor(event) => decide_by_event_index(need_event(event, new, count, size)),
        }
    }
}

/// Returns whether `event` is one of the `count` slots that precede `new`.
#[inline(always)]
fn need_event(event: Position, new: Position, count: u16, size: u16) -> bool {
    let new_slot = i32::from(new.slot());
    let mut slot = i32::from(event.slot());
    // A different wrap counter means that the event is before the last wrap-around.
    if event.wrap() != new.wrap() {
        slot -= i32::from(size);
    }
    (new_slot - i32::from(count)..new_slot).contains(&slot)
}

/// The position with which a recovered device marks its event suppression structure until it
/// releases the queue. It is a valid one, and the driver ignores it unless the flags ask for a
/// kick at one descriptor (virtio 1.3, 2.8.10).
pub(crate) const IN_USE: u32 = WRAP;

const FLAGS_DISABLE: u16 = flags(virtio_ring::VRING_PACKED_EVENT_FLAG_DISABLE);
const FLAGS_DESC: u16 = flags(virtio_ring::VRING_PACKED_EVENT_FLAG_DESC);
const WRAP: u32 = 1 << virtio_ring::VRING_PACKED_EVENT_F_WRAP_CTR;

#[cfg(test)]
mod tests {
    use super::*;

    /// Converts an unbounded counter to a slot and wrap counter.
    fn at(counter: u32, size: u16) -> Position {
        let size = u32::from(size);
        Position::new((counter % size) as u16, (counter / size).is_multiple_of(2))
    }

    #[test]
    fn event_triggers_only_for_newly_written_slots() {
        for size in [1, 2, 3, 5, 8_u16] {
            for old in 0..4 * u32::from(size) {
                for count in 0..=size {
                    let new = old + u32::from(count);
                    // Try every event position within one ring size of `old`.
                    for event in old..new + u32::from(size) - u32::from(count) {
                        let passed = need_event(at(event, size), at(new, size), count, size);
                        assert_eq!(passed, event < new, "{size} {old} {count} {event}");
                    }
                }
            }
        }
    }

    #[test]
    fn positions_match_unbounded_counter() {
        for size in [1, 2, 3, 7_u16] {
            for counter in 0..50 {
                for count in 0..=size {
                    let advanced = at(counter, size).advanced(count, size);
                    assert_eq!(advanced, at(counter + u32::from(count), size));
                    assert_eq!(advanced.rewound(count, size), at(counter, size));
                }
            }
        }
    }

    #[test]
    fn event_round_trips() {
        let events = [
            PackedEvent::Enable,
            PackedEvent::Disable,
            PackedEvent::Descriptor(Position::START),
            PackedEvent::Descriptor(Position::new(0x7fff, false)),
        ];
        for event in events {
            assert_eq!(PackedEvent::decode(event.encode()), event);
        }
    }

    #[test]
    fn out_of_range_position_notifies() {
        let outside = Position::new(4, true);
        let notify = PackedEvent::Descriptor(outside).should_notify(Position::START, 1, 4, true);
        assert_eq!(notify, Notify::Send);
    }
}
