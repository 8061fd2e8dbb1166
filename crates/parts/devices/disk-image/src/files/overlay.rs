//! A copy-on-write overlay that holds the guest's writes in memory.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::base::Base;
use crate::SECTOR;

/// Size of an overlay's block in bytes: one page.
pub const BLOCK: usize = 4096;

/// A block of an overlay.
pub type Block = [u8; BLOCK];

/// The error returned when an overlay block cannot be restored, for example because it lies outside
/// the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a block at sector {sector} is outside the disk, which has {sectors} sectors")]
pub struct InvalidBlock {
    /// The block's first sector.
    pub sector: u64,
    /// Number of sectors of the disk.
    pub sectors: u64,
}

/// The written blocks, by block number. Clones share blocks copy-on-write.
#[derive(Clone)]
pub(crate) struct Overlay {
    blocks: BTreeMap<u64, Arc<Block>>,
    /// A block of zeros that all zeroed blocks share, so that they take almost no memory.
    zeros: Arc<Block>,
    /// Maximum number of blocks.
    blocks_max: u64,
}

impl Overlay {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self {
            blocks: BTreeMap::new(),
            zeros: Arc::new([0; BLOCK]),
            blocks_max: bytes_max / BLOCK as u64,
        }
    }

    pub(crate) fn read(&self, base: &Base, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let spans = spans(offset, buffer.len() as u64);
        let first = offset / BLOCK as u64;
        let count = spans.clone().count();
        let mut overlay_blocks = self.blocks.range(first..first + count as u64).peekable();
        // If the overlay does not cover the whole range, read all of it from the base image in one
        // call. The loop below then copies the overlay's blocks on top.
        if overlay_blocks.clone().count() < count {
            base.read(offset, buffer)?;
        }
        for span in spans {
            if let Some((_, block)) = overlay_blocks.next_if(|(number, _)| **number == span.block) {
                buffer[span.buffer_offset..span.buffer_offset + span.length]
                    .copy_from_slice(&block[span.start..span.start + span.length]);
            }
        }
        Ok(())
    }

    /// Returns whether any block of the overlay overlaps the byte range.
    #[cfg(feature = "vm-memory")]
    pub(crate) fn overlaps(&self, offset: u64, length: u64) -> bool {
        let end = (offset + length).div_ceil(BLOCK as u64);
        let first = offset / BLOCK as u64;
        first < end && self.blocks.range(first..end).next().is_some()
    }

    pub(crate) fn write(&mut self, base: &Base, offset: u64, from: &[u8]) -> io::Result<()> {
        for span in spans(offset, from.len() as u64) {
            let from = &from[span.buffer_offset..span.buffer_offset + span.length];
            match Block::try_from(from) {
                Ok(full_block) => self.insert(span.block, Arc::new(full_block))?,
                Err(_) => self.copy_on_write(base, &span)?.copy_from_slice(from),
            }
        }
        Ok(())
    }

    /// Fills bytes with zeros.
    pub(crate) fn write_zeroes(&mut self, base: &Base, offset: u64, length: u64) -> io::Result<()> {
        for span in spans(offset, length) {
            if span.length == BLOCK {
                self.insert(span.block, Arc::clone(&self.zeros))?;
            } else {
                self.copy_on_write(base, &span)?.fill(0);
            }
        }
        Ok(())
    }

    /// Frees the overlay blocks that lie entirely within the range. They read as zeros afterwards.
    /// Blocks that are not in the overlay keep their contents, because zeroing them would allocate
    /// memory.
    pub(crate) fn discard(&mut self, offset: u64, length: u64) {
        let first = offset.div_ceil(BLOCK as u64);
        let end = (offset + length) / BLOCK as u64;
        if first < end {
            for (_, block) in self.blocks.range_mut(first..end) {
                *block = Arc::clone(&self.zeros);
            }
        }
    }

    /// Returns all blocks with their first sectors, in order.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = (u64, &Block)> {
        let blocks = self.blocks.iter();
        blocks.map(|(number, block)| (number * SECTORS_PER_BLOCK, &**block))
    }

    /// Adds a block from [`blocks`](Self::blocks). Returns `None` if `sector` is not the start of a
    /// block.
    pub(crate) fn restore(&mut self, sector: u64, block: &Block) -> Option<()> {
        if !sector.is_multiple_of(SECTORS_PER_BLOCK) {
            return None;
        }
        let block = if *block == *self.zeros {
            Arc::clone(&self.zeros)
        } else {
            Arc::new(*block)
        };
        self.blocks.insert(sector / SECTORS_PER_BLOCK, block);
        Some(())
    }

    pub(crate) fn clear(&mut self) {
        self.blocks.clear();
    }

    pub(crate) fn count(&self) -> usize {
        self.blocks.len()
    }

    fn insert(&mut self, number: u64, block: Arc<Block>) -> io::Result<()> {
        let full = self.blocks.len() as u64 >= self.blocks_max;
        if full && !self.blocks.contains_key(&number) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.blocks.insert(number, block);
        Ok(())
    }

    /// Returns a mutable slice for `span`. If the span's block is not in the overlay yet, it is
    /// first copied from the base image.
    fn copy_on_write(&mut self, base: &Base, span: &BlockSpan) -> io::Result<&mut [u8]> {
        if !self.blocks.contains_key(&span.block) {
            let mut block = [0; BLOCK];
            let start = span.block * BLOCK as u64;
            // The disk may end inside the block.
            let end = base.length().next_multiple_of(SECTOR as u64);
            let available =
                usize::try_from(end - start).map_or(BLOCK, |available| available.min(BLOCK));
            base.read(start, &mut block[..available])?;
            self.insert(span.block, Arc::new(block))?;
        }
        let block = self.blocks.get_mut(&span.block);
        let block = block.ok_or(io::ErrorKind::StorageFull)?;
        // `make_mut` copies a block that is shared with a fork, or is the shared zero block.
        Ok(&mut Arc::make_mut(block)[span.start..span.start + span.length])
    }
}

/// The part of a transfer that is in one block.
#[derive(Clone, Copy, Debug)]
struct BlockSpan {
    block: u64,
    /// Byte offset within the block.
    start: usize,
    /// Byte offset within the caller's buffer.
    buffer_offset: usize,
    length: usize,
}

fn spans(offset: u64, length: u64) -> impl Iterator<Item = BlockSpan> + Clone {
    let block_bytes = BLOCK as u64;
    let end = offset + length;
    let blocks = offset / block_bytes..end.div_ceil(block_bytes);
    // The values are bounded by the buffer length or the block size, so they fit in `usize`.
    let to_usize = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
    blocks.filter(move |_| length > 0).map(move |block| {
        let first = offset.max(block * block_bytes);
        let last = end.min((block + 1) * block_bytes);
        BlockSpan {
            block,
            start: to_usize(first % block_bytes),
            buffer_offset: to_usize(first - offset),
            length: to_usize(last - first),
        }
    })
}

/// Number of sectors per block.
const SECTORS_PER_BLOCK: u64 = (BLOCK / SECTOR) as u64;
