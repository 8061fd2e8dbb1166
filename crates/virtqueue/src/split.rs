//! The layout of a split queue's rings (virtio 1.3, 2.7.6 and 2.7.8).

use virtio_bindings::virtio_ring::{VRING_AVAIL_F_NO_INTERRUPT, VRING_USED_F_NO_NOTIFY};

use crate::descriptor::flags;

// Field offsets in the available ring, in 16-bit words.
pub(crate) const AVAIL_FLAGS: usize = 0;
pub(crate) const AVAIL_IDX: usize = 1;
// Field offsets in the used ring, in 16-bit words.
pub(crate) const USED_FLAGS: usize = 0;
pub(crate) const USED_IDX: usize = 1;

/// `VIRTQ_AVAIL_F_NO_INTERRUPT`.
pub(crate) const NO_INTERRUPT: u16 = flags(VRING_AVAIL_F_NO_INTERRUPT);
/// `VIRTQ_USED_F_NO_NOTIFY`.
pub(crate) const NO_NOTIFY: u16 = flags(VRING_USED_F_NO_NOTIFY);

/// Returns the offset of `avail.ring[slot]`, in 16-bit words.
#[inline(always)]
pub(crate) fn avail_slot(slot: u16) -> usize {
    2 + usize::from(slot)
}

/// Returns the offset of `used_event` in the driver area, in 16-bit words.
#[inline(always)]
pub(crate) fn used_event(size: u16) -> usize {
    2 + usize::from(size)
}

/// Returns the offset of `avail_event` in the device area, in 16-bit words.
#[inline(always)]
pub(crate) fn avail_event(size: u16) -> usize {
    2 + 4 * usize::from(size)
}

/// Returns the offset of `used.ring[slot].id`, in 32-bit words.
#[inline(always)]
pub(crate) fn used_id(slot: u16) -> usize {
    1 + 2 * usize::from(slot)
}

/// Returns the offset of `used.ring[slot].len`, in 32-bit words.
#[inline(always)]
pub(crate) fn used_length(slot: u16) -> usize {
    2 + 2 * usize::from(slot)
}
