//! Descriptor chains, copied out of guest memory and validated.

use std::iter;

use vm_memory::{Bytes, GuestAddress, GuestMemory, GuestMemoryError};

use crate::descriptor::RawDescriptor;
use crate::{ActiveConfig, Fault, Ring};

/// A contiguous, non-empty buffer in guest memory. The range is not checked against the memory map
/// until it is accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Guest physical address of the first byte.
    pub address: GuestAddress,
    /// Length in bytes. `address + length` does not overflow.
    pub length: u32,
}

/// The buffers of one descriptor chain, device-readable ones first. Create one `Chain` and pass it
/// to every [`pop`](crate::DeviceQueue::pop).
///
/// `pop` copies the descriptors, so the driver cannot affect the chain by changing the ring
/// afterwards. Zero-length descriptors are skipped, so a chain may have no buffers at all.
#[derive(Clone, Debug)]
pub struct Chain {
    /// Storage for the buffers, never empty. Only the first `totals.count()` elements are valid.
    segments: Box<[Segment]>,
    totals: Totals,
    /// A private copy of the indirect table.
    table: Box<[RawDescriptor]>,
}

/// Why a descriptor chain is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// The chain visits more descriptors than its table has, so it loops.
    #[error("chain is longer than its table or loops")]
    TooLong,
    /// A descriptor's `next` index is outside the descriptor table.
    #[error("next descriptor {next} is not in the table")]
    NextOutOfRange {
        /// The value of the next field.
        next: u16,
    },
    /// A device-readable buffer follows a device-writable one.
    #[error("readable buffer after a writable one")]
    ReadableAfterWritable,
    /// The end of a buffer exceeds the address space.
    #[error("buffer at {address:#x} wraps around")]
    Wraps {
        /// Start address of the buffer.
        address: u64,
    },
    /// The chain's total length is 4 GiB or more, which does not fit in the 32-bit used length.
    #[error("chain has 4 GiB or more")]
    TooLarge,
    /// There is an indirect descriptor, though `VIRTIO_F_INDIRECT_DESC` was not negotiated.
    #[error("indirect descriptor was not negotiated")]
    IndirectNotNegotiated,
    /// An indirect table of a split queue contains an indirect descriptor.
    #[error("indirect descriptor in an indirect table")]
    NestedIndirect,
    /// An indirect descriptor has the `NEXT` flag set or, in a packed queue, is not the first
    /// descriptor of its chain.
    #[error("indirect descriptor with a next descriptor, or after another")]
    IndirectInChain,
    /// An indirect table is empty, not a multiple of 16 bytes, or has more entries than both
    /// the queue and [`Chain::MAX_TABLE_ENTRIES`].
    #[error("indirect table of {bytes} bytes")]
    TableLength {
        /// Length of the table.
        bytes: u32,
    },
    /// A packed chain continues in a descriptor that is not available.
    #[error("chain continues in a descriptor that is not available")]
    NotAvailable,
    /// No memory backs an indirect table.
    #[error("indirect table cannot be read")]
    Fault(#[source] Fault),
}

impl Chain {
    /// The maximum number of entries in an indirect table. If the queue size is larger, the queue
    /// size is the limit instead.
    ///
    /// Virtio 1.3, 2.7.5.3.1 forbids chains longer than the queue, but some drivers build them. The
    /// limit bounds the time and memory that a driver can make the device spend on one chain.
    pub const MAX_TABLE_ENTRIES: u16 = 4096;

    /// Creates an empty chain with room for as many buffers as the queue has descriptors. The
    /// storage grows as needed, so the chain can also be used with other queues.
    #[must_use]
    pub fn new(config: &ActiveConfig) -> Self {
        let limit = usize::from(config.config().size);
        let indirect = config.config().features.indirect;
        Self {
            segments: vec![UNUSED_SEGMENT; limit].into_boxed_slice(),
            totals: Totals::default(),
            table: vec![[0; 2]; if indirect { limit } else { 0 }].into_boxed_slice(),
        }
    }

    /// Creates an empty chain with storage for one buffer.
    pub(crate) fn empty() -> Self {
        Self {
            segments: Box::new([UNUSED_SEGMENT]),
            totals: Totals::default(),
            table: Box::default(),
        }
    }

    /// Returns the device-readable buffers.
    #[must_use]
    #[inline]
    pub fn readable(&self) -> &[Segment] {
        &self.segments[..self.totals.readable()]
    }

    /// Returns the device-writable buffers.
    #[must_use]
    #[inline]
    pub fn writable(&self) -> &[Segment] {
        &self.segments[self.totals.readable()..self.totals.count()]
    }

    /// Returns the total length of the [`readable`](Self::readable) buffers, which is less than 4
    /// GiB.
    #[must_use]
    #[inline(always)]
    pub fn readable_bytes(&self) -> u64 {
        self.totals.readable_bytes().into()
    }

    /// Returns the total length of the [`writable`](Self::writable) buffers, which is less than 4
    /// GiB.
    #[must_use]
    #[inline(always)]
    pub fn writable_bytes(&self) -> u64 {
        self.totals.writable_bytes().into()
    }

    /// Copies data from the readable buffers, starting `skip` bytes in. Returns the number of bytes
    /// copied, at most the length of `into`.
    ///
    /// # Errors
    ///
    /// Fails if a buffer is not in memory; a part of `into` may have been filled.
    #[inline]
    pub fn read<M: GuestMemory + ?Sized>(
        &self,
        memory: &M,
        skip: u64,
        into: &mut [u8],
    ) -> Result<usize, GuestMemoryError> {
        let mut done = 0;
        for (address, length) in byte_ranges(self.readable(), skip, into.len()) {
            memory.read_slice(&mut into[done..done + length], address)?;
            done += length;
        }
        Ok(done)
    }

    /// Copies data to the writable buffers, starting `skip` bytes in. Returns the number of bytes
    /// that fit.
    ///
    /// # Errors
    ///
    /// Fails if a buffer is not in memory; a part of `from` may have been written.
    #[inline]
    pub fn write<M: GuestMemory + ?Sized>(
        &self,
        memory: &M,
        skip: u64,
        from: &[u8],
    ) -> Result<usize, GuestMemoryError> {
        let mut done = 0;
        for (address, length) in byte_ranges(self.writable(), skip, from.len()) {
            memory.write_slice(&from[done..done + length], address)?;
            done += length;
        }
        Ok(done)
    }

    /// Resets the chain to a single buffer. This is faster than `clear` followed by `append`.
    #[inline(always)]
    pub(crate) fn set_first(
        &mut self,
        address: u64,
        length: u32,
        write: bool,
    ) -> Result<(), ChainError> {
        if length == 0 {
            self.clear();
            return Ok(());
        }
        self.segments[0] = Segment::new(address, length)?;
        self.totals = Totals::single_buffer(length, write);
        Ok(())
    }

    /// Removes all buffers.
    pub(crate) fn clear(&mut self) {
        self.totals = Totals::default();
    }

    /// Reserves space for `additional` more buffers. The total must not exceed 65535.
    #[inline(always)]
    pub(crate) fn append(&mut self, additional: usize) -> Appender<'_> {
        Appender::new(&mut self.segments, &mut self.totals, additional)
    }

    /// Copies the indirect table at `address` out of guest memory, and reserves space for its
    /// buffers. `bytes` is the table's length and `size` is the queue size.
    #[inline(always)]
    pub(crate) fn append_table(
        &mut self,
        ring: &impl Ring,
        (address, bytes): (u64, u32),
        size: u16,
    ) -> Result<(&[RawDescriptor], Appender<'_>), ChainError> {
        let entries = bytes / 16;
        let limit = size.max(Self::MAX_TABLE_ENTRIES).into();
        if !bytes.is_multiple_of(16) || !(1..=limit).contains(&entries) {
            return Err(ChainError::TableLength { bytes });
        }
        let entries = usize::try_from(entries).unwrap_or(usize::MAX);
        let table = &mut ensure_len(&mut self.table, entries, [0; 2])[..entries];
        // Copy the table first, so that the driver cannot change it during validation.
        ring.read_table(address, table).map_err(ChainError::Fault)?;
        Ok((
            table,
            Appender::new(&mut self.segments, &mut self.totals, entries),
        ))
    }

    /// Replaces this chain's buffer list with a copy of `other`'s.
    pub(crate) fn copy_from(&mut self, other: &Self) {
        let count = other.totals.count();
        ensure_len(&mut self.segments, count, UNUSED_SEGMENT)[..count]
            .copy_from_slice(&other.segments[..count]);
        self.totals = other.totals;
    }
}

/// Appends buffers to a chain whose storage is already reserved. The totals stay in a local copy,
/// which is written back on drop.
pub(crate) struct Appender<'c> {
    segments: &'c mut [Segment],
    totals: Totals,
    result: &'c mut Totals,
}

impl<'c> Appender<'c> {
    #[inline(always)]
    fn new(segments: &'c mut Box<[Segment]>, result: &'c mut Totals, additional: usize) -> Self {
        Self {
            segments: ensure_len(segments, result.count() + additional, UNUSED_SEGMENT),
            totals: *result,
            result,
        }
    }

    /// Adds a buffer, unless it is empty.
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        address: u64,
        length: u32,
        write: bool,
    ) -> Result<(), ChainError> {
        if length != 0 {
            self.segments[self.totals.count()] = Segment::new(address, length)?;
            self.totals = self.totals.add_buffer(length, write)?;
        }
        Ok(())
    }
}

impl Drop for Appender<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        *self.result = self.totals;
    }
}

/// Returns `storage`, after extending it with `unused` if it has fewer than `count` elements.
#[inline(always)]
fn ensure_len<T: Copy>(storage: &mut Box<[T]>, count: usize, unused: T) -> &mut [T] {
    #[cold]
    #[inline(never)]
    fn grow<T: Copy>(storage: &mut Box<[T]>, count: usize, unused: T) {
        let mut grown = std::mem::take(storage).into_vec();
        grown.resize(count.next_power_of_two(), unused);
        *storage = grown.into_boxed_slice();
    }

    if storage.len() < count {
        grow(storage, count, unused);
    }
    storage
}

const UNUSED_SEGMENT: Segment = Segment {
    address: GuestAddress(0),
    length: 0,
};

/// A chain's buffer counts and byte totals, packed into two words to reduce stores per pop.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    /// Bits 15:0 hold the number of readable buffers, and bits 31:16 hold the total number. A chain
    /// has at most 32767 direct and 32768 indirect descriptors, so 16 bits are enough.
    buffers: u32,
    /// Bits 31:0 count readable bytes, and bits 63:32 writable bytes. Their sum is below 4 GiB.
    bytes: u64,
}

impl Totals {
    #[inline(always)]
    fn single_buffer(length: u32, write: bool) -> Self {
        let length = u64::from(length);
        if write {
            Self {
                buffers: 1 << 16,
                bytes: length << 32,
            }
        } else {
            Self {
                buffers: 1 << 16 | 1,
                bytes: length,
            }
        }
    }

    /// Returns the totals after adding one buffer.
    #[inline(always)]
    fn add_buffer(self, length: u32, write: bool) -> Result<Self, ChainError> {
        // Cannot overflow: the total so far is less than 4 GiB.
        let total_bytes = self.readable_bytes().wrapping_add(self.writable_bytes());
        let more = if write {
            Self::single_buffer(length, true)
        } else if self.writable_bytes() == 0 {
            Self::single_buffer(length, false)
        } else {
            return Err(ChainError::ReadableAfterWritable);
        };
        total_bytes
            .checked_add(length)
            .ok_or(ChainError::TooLarge)?;
        Ok(Self {
            buffers: self.buffers + more.buffers,
            bytes: self.bytes + more.bytes,
        })
    }

    #[inline(always)]
    fn readable(self) -> usize {
        usize::try_from(self.buffers & 0xffff).unwrap_or(0)
    }

    #[inline(always)]
    fn count(self) -> usize {
        usize::try_from(self.buffers >> 16).unwrap_or(0)
    }

    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "the lower half is meant")]
    fn readable_bytes(self) -> u32 {
        self.bytes as u32
    }

    #[inline(always)]
    fn writable_bytes(self) -> u32 {
        (self.bytes >> 32) as u32
    }
}

impl Segment {
    #[inline(always)]
    fn new(address: u64, length: u32) -> Result<Self, ChainError> {
        if address.checked_add(u64::from(length)).is_none() {
            return Err(ChainError::Wraps { address });
        }
        Ok(Self {
            address: GuestAddress(address),
            length,
        })
    }
}

/// Returns the guest memory ranges that cover up to `count` bytes of `segments`, starting at byte
/// offset `skip`.
#[inline]
pub(crate) fn byte_ranges(
    segments: &[Segment],
    mut skip: u64,
    mut count: usize,
) -> impl Iterator<Item = (GuestAddress, usize)> {
    let mut segments = segments.iter();
    iter::from_fn(move || {
        while count > 0 {
            let segment = segments.next()?;
            let length = u64::from(segment.length);
            if skip >= length {
                skip -= length;
                continue;
            }
            let address = GuestAddress(segment.address.0 + skip);
            let available = usize::try_from(length - skip).unwrap_or(usize::MAX);
            skip = 0;
            let taken = available.min(count);
            count -= taken;
            return Some((address, taken));
        }
        None
    })
}
