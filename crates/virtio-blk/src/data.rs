//! The buffers with a request's data, read or written sequentially.

use virtqueue::Segment;
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemory, GuestMemoryError};

/// Iterates once over the buffers, while the data is transferred in pieces of any size.
#[derive(Debug)]
pub(crate) struct Data<'c> {
    segments: &'c [Segment],
    /// Number of bytes already used in the first buffer.
    consumed: u64,
}

impl<'c> Data<'c> {
    /// Starts after the first `skip` bytes.
    pub(crate) fn new(segments: &'c [Segment], skip: u64) -> Self {
        let consumed = skip;
        Self { segments, consumed }
    }

    /// Fills `into` with the next bytes. The caller guarantees that there are enough.
    pub(crate) fn read<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        into: &mut [u8],
    ) -> Result<(), GuestMemoryError> {
        let mut done = 0;
        while let Some((address, length)) = self.next(into.len() - done) {
            memory.read_slice(&mut into[done..done + length], address)?;
            done += length;
        }
        Ok(())
    }

    /// Writes `from` to the next bytes. The caller guarantees that there are enough.
    pub(crate) fn write<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        from: &[u8],
    ) -> Result<(), GuestMemoryError> {
        let mut done = 0;
        while let Some((address, length)) = self.next(from.len() - done) {
            memory.write_slice(&from[done..done + length], address)?;
            done += length;
        }
        Ok(())
    }

    /// Returns the next contiguous piece, of at most `most` bytes.
    fn next(&mut self, most: usize) -> Option<(GuestAddress, usize)> {
        if most == 0 {
            return None;
        }
        loop {
            let (first, rest) = self.segments.split_first()?;
            let length = u64::from(first.length);
            if self.consumed < length {
                let there = usize::try_from(length - self.consumed).unwrap_or(usize::MAX);
                let taken = there.min(most);
                let address = GuestAddress(first.address.0 + self.consumed);
                self.consumed += taken as u64;
                return Some((address, taken));
            }
            self.consumed -= length;
            self.segments = rest;
        }
    }
}

/// Returns the number of buffers that contain bytes from `start` to `end`, and the maximum number
/// of these bytes in one buffer.
pub(crate) fn extent(segments: &[Segment], start: u64, end: u64) -> (u64, u64) {
    let (mut count, mut most) = (0, 0);
    let mut at = 0_u64;
    for segment in segments {
        let next = at + u64::from(segment.length);
        let held = next.min(end).saturating_sub(at.max(start));
        count += u64::from(held > 0);
        most = most.max(held);
        at = next;
    }
    (count, most)
}
