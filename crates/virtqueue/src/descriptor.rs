//! Descriptors in their memory format, for tests that build or inspect rings themselves; see
//! [`testing`](crate::testing).
#![expect(
    clippy::cast_possible_truncation,
    reason = "a field is cut out of a wider word"
)]

use virtio_bindings::virtio_ring;

/// A 16-byte descriptor as two 64-bit words. The layouts differ only in the last four bytes, which
/// hold `flags` and `next` in a split queue (virtio 1.3, 2.7.5) and `id` and `flags` in a packed
/// queue (2.8.13).
pub type RawDescriptor = [u64; 2];

/// A descriptor of a split queue, or an entry of its indirect tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SplitDescriptor {
    /// Address of the buffer or of the indirect table.
    pub address: u64,
    /// Length of the buffer or table in bytes.
    pub length: u32,
    /// Any of [`NEXT`], [`WRITE`] and [`INDIRECT`].
    pub flags: u16,
    /// The index of the next descriptor in the same table. Only valid if [`NEXT`] is set.
    pub next: u16,
}

/// A descriptor of a packed queue, or an entry of its indirect tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PackedDescriptor {
    /// Address of the buffer or of the indirect table.
    pub address: u64,
    /// Length of the buffer or table in bytes. In a used descriptor, the number of bytes written.
    pub length: u32,
    /// The buffer id. Only valid in the last descriptor of a chain.
    pub id: u16,
    /// Any of [`NEXT`], [`WRITE`], [`INDIRECT`], [`AVAIL`] and [`USED`].
    pub flags: u16,
}

impl SplitDescriptor {
    /// Decodes a descriptor from its memory format.
    #[must_use]
    #[inline(always)]
    pub fn decode([address, word]: RawDescriptor) -> Self {
        Self {
            address,
            length: word as u32,
            flags: (word >> 32) as u16,
            next: (word >> 48) as u16,
        }
    }

    /// Encodes the descriptor in its memory format.
    #[must_use]
    #[inline(always)]
    pub fn encode(self) -> RawDescriptor {
        let word =
            u64::from(self.length) | u64::from(self.flags) << 32 | u64::from(self.next) << 48;
        [self.address, word]
    }
}

impl PackedDescriptor {
    /// Decodes a descriptor from its memory format.
    #[must_use]
    #[inline(always)]
    pub fn decode([address, word]: RawDescriptor) -> Self {
        Self {
            address,
            length: word as u32,
            id: (word >> 32) as u16,
            flags: (word >> 48) as u16,
        }
    }

    /// Encodes the descriptor in its memory format.
    #[must_use]
    #[inline(always)]
    pub fn encode(self) -> RawDescriptor {
        let word = u64::from(self.length) | u64::from(self.id) << 32 | u64::from(self.flags) << 48;
        [self.address, word]
    }

    /// Returns whether the descriptor is available, given the wrap counter (virtio 1.3, 2.8.1).
    #[must_use]
    #[inline(always)]
    pub(crate) fn is_available(self, wrap: bool) -> bool {
        (self.flags & AVAIL != 0) == wrap && (self.flags & USED != 0) != wrap
    }

    /// Returns whether the descriptor is used, given the wrap counter.
    #[must_use]
    #[inline(always)]
    pub(crate) fn is_used(self, wrap: bool) -> bool {
        (self.flags & AVAIL != 0) == wrap && (self.flags & USED != 0) == wrap
    }
}

/// Returns the `AVAIL` and `USED` bits of an available descriptor for this wrap counter.
#[must_use]
#[inline(always)]
pub(crate) fn available_flags(wrap: bool) -> u16 {
    if wrap { AVAIL } else { USED }
}

/// Returns the `AVAIL` and `USED` bits of a used descriptor for this wrap counter.
#[must_use]
#[inline(always)]
pub(crate) fn used_flags(wrap: bool) -> u16 {
    if wrap { AVAIL | USED } else { 0 }
}

/// The chain continues in another descriptor.
pub const NEXT: u16 = flags(virtio_ring::VRING_DESC_F_NEXT);
/// The buffer is device-writable.
pub const WRITE: u16 = flags(virtio_ring::VRING_DESC_F_WRITE);
/// The descriptor refers to a table of descriptors.
pub const INDIRECT: u16 = flags(virtio_ring::VRING_DESC_F_INDIRECT);
/// In a packed queue, this bit holds the wrap counter of the side that last wrote the descriptor.
pub const AVAIL: u16 = 1 << virtio_ring::VRING_PACKED_DESC_F_AVAIL;
/// In a packed queue, this bit equals [`AVAIL`] if the descriptor is used, and differs from it if
/// the descriptor is available.
pub const USED: u16 = 1 << virtio_ring::VRING_PACKED_DESC_F_USED;

/// Converts a `virtio-bindings` flag constant to the `u16` that is stored in the ring.
pub(crate) const fn flags(constant: u32) -> u16 {
    assert!(constant <= u16::MAX as u32);
    constant as u16
}
