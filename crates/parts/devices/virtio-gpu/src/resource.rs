//! 2D resources. Each consists of pixels in the device and of the guest memory from which they are
//! copied.

use virtqueue::Chain;
use virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemory};

use crate::pixels::{Area, Format};
use crate::request::{Request, RequestError};

/// Maximum number of resources.
pub const RESOURCES_MAX: usize = 1024;
/// Memory limit for all resources together: enough for three screens of 3840 by 2160 pixels.
pub const MEMORY_MAX: u64 = 128 << 20;
/// Maximum number of guest memory ranges per resource. The total limit for all resources is four
/// times as high.
pub const ENTRIES_MAX: u32 = 16_384;

/// A rectangle of pixels with four bytes each.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Resource {
    format: u32,
    width: u32,
    height: u32,
    #[cfg_attr(feature = "serde", serde(with = "serde_bytes"))]
    pixels: Vec<u8>,
    backing: Vec<Piece>,
}

/// A range of guest memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct Piece {
    address: u64,
    length: u32,
    /// Total length of the preceding ranges.
    before: u64,
}

impl Resource {
    /// Returns the size in bytes of a resource with these dimensions, or `None` if the width or
    /// height is 0.
    pub(crate) fn size_in_bytes(width: u32, height: u32) -> Option<u64> {
        let points = u64::from(width) * u64::from(height);
        Some(points.saturating_mul(4)).filter(|&bytes| bytes > 0)
    }

    /// Creates a black resource. The caller has checked the size.
    pub(crate) fn new(format: u32, width: u32, height: u32) -> Result<Self, RequestError> {
        Format::from_number(format).ok_or(RequestError::Parameter)?;
        let bytes = Self::size_in_bytes(width, height).ok_or(RequestError::Parameter)?;
        let bytes = usize::try_from(bytes).map_err(|_| RequestError::OutOfMemory)?;
        Ok(Self {
            format,
            width,
            height,
            pixels: vec![0; bytes],
            backing: Vec::new(),
        })
    }

    /// Returns whether the fields of a restored resource are consistent.
    pub(crate) fn is_valid(&self) -> bool {
        let bytes = Self::size_in_bytes(self.width, self.height);
        let mut next = 0;
        let is_in_order = self.backing.iter().all(|piece| {
            let is_next = piece.before == next;
            next += u64::from(piece.length);
            is_next && piece.address.checked_add(piece.length.into()).is_some()
        });
        Format::from_number(self.format).is_some()
            && bytes == Some(self.pixels.len() as u64)
            && is_in_order
    }

    pub(crate) fn format(&self) -> Format {
        Format::from_number(self.format).expect("checked when it was made")
    }

    pub(crate) fn size(&self) -> (u32, u32) {
        (self.width, self.height)
    }

    pub(crate) fn pixels(&self) -> &[u8] {
        &self.pixels
    }

    pub(crate) fn has_backing(&self) -> bool {
        !self.backing.is_empty()
    }

    pub(crate) fn backing_range_count(&self) -> usize {
        self.backing.len()
    }

    /// Returns `width` pixels of row `y`, starting at column `x`. They must lie inside the
    /// resource.
    pub(crate) fn row(&self, y: u32, x: u32, width: u32) -> &[u8] {
        let start = self.offset(x, y);
        &self.pixels[start..start + 4 * usize::try_from(width).unwrap_or(0)]
    }

    fn offset(&self, x: u32, y: u32) -> usize {
        let points = u64::from(y) * u64::from(self.width) + u64::from(x);
        usize::try_from(4 * points).unwrap_or(usize::MAX)
    }

    /// Reads the list of `count` memory ranges that follows the request.
    pub(crate) fn attach<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        count: u32,
    ) -> Result<(), RequestError> {
        let mut bytes = vec![0; 16 * usize::try_from(count).unwrap_or(0)];
        let read = chain.read(memory, Request::LIST, &mut bytes);
        if read.ok() != Some(bytes.len()) {
            return Err(RequestError::Parameter);
        }
        let mut before = 0;
        let mut backing = Vec::with_capacity(bytes.len() / 16);
        for entry in bytes.as_chunks::<16>().0 {
            let (fields, _) = entry.as_chunks();
            let address = u64::from_le_bytes(fields[0]);
            let [a, b, c, d, ..] = fields[1];
            let length = u32::from_le_bytes([a, b, c, d]);
            let end = address.checked_add(length.into());
            end.ok_or(RequestError::Parameter)?;
            backing.push(Piece {
                address,
                length,
                before,
            });
            before += u64::from(length);
        }
        self.backing = backing;
        Ok(())
    }

    pub(crate) fn detach(&mut self) {
        self.backing = Vec::new();
    }

    /// Copies an area, which must be inside the resource, from guest memory, where its first pixel
    /// is at `offset`.
    pub(crate) fn transfer<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        area: Area,
        offset: u64,
    ) -> Result<(), RequestError> {
        let stride = 4 * u64::from(self.width);
        // Copy full-width rows in one piece, because they are contiguous.
        let (rows, length) = match area.width == self.width {
            true => (1, stride * u64::from(area.height)),
            false => (area.height, 4 * u64::from(area.width)),
        };
        let length = usize::try_from(length).unwrap_or(0);
        for row in 0..rows {
            let from = offset.checked_add(stride * u64::from(row));
            let from = from.ok_or(RequestError::Parameter)?;
            let to = self.offset(area.x, area.y + row);
            let into = &mut self.pixels[to..to + length];
            fetch(&self.backing, memory, from, into)?;
        }
        Ok(())
    }
}

/// Copies from the memory ranges, starting at `offset`; pixels beyond their end are not changed.
fn fetch<M: GuestMemory + ?Sized>(
    pieces: &[Piece],
    memory: &M,
    offset: u64,
    mut into: &mut [u8],
) -> Result<(), RequestError> {
    let first = pieces.partition_point(|piece| piece.before + u64::from(piece.length) <= offset);
    let mut skipped = offset;
    for piece in &pieces[first..] {
        if into.is_empty() {
            break;
        }
        let skip = skipped - piece.before;
        let there = usize::try_from(u64::from(piece.length) - skip).unwrap_or(usize::MAX);
        let (now, rest) = into.split_at_mut(there.min(into.len()));
        let read = memory.read_slice(now, GuestAddress(piece.address + skip));
        read.map_err(|_| RequestError::Unspecified)?;
        skipped += now.len() as u64;
        into = rest;
    }
    Ok(())
}
