//! A machine's writes, kept in memory above an unchanged image.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::base::Base;
use crate::SECTOR;

/// Size of an overlay's block in bytes: one page.
pub const BLOCK: usize = 4096;

/// A block of an overlay.
pub type Block = [u8; BLOCK];

/// The block is outside of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a block at sector {sector} is outside the disk, which has {sectors} sectors")]
pub struct InvalidBlock {
    /// The block's first sector.
    pub sector: u64,
    /// Number of sectors of the disk.
    pub sectors: u64,
}

/// Blocks by number. Copies share blocks until one of them is written.
#[derive(Clone)]
pub(crate) struct Overlay {
    blocks: BTreeMap<u64, Arc<Block>>,
    /// All zeroed blocks share this one, and need almost no memory.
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

    pub(crate) fn read(&self, base: &Base, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let pieces = pieces(offset, into.len() as u64);
        let first = offset / BLOCK as u64;
        let count = pieces.clone().count();
        let mut ours = self.blocks.range(first..first + count as u64).peekable();
        // Missing blocks are read from the base image with a single read.
        if ours.clone().count() < count {
            base.read(offset, into)?;
        }
        for piece in pieces {
            if let Some((_, block)) = ours.next_if(|(number, _)| **number == piece.block) {
                into[piece.at..piece.at + piece.length]
                    .copy_from_slice(&block[piece.start..piece.start + piece.length]);
            }
        }
        Ok(())
    }

    /// Whether some of these bytes were written.
    #[cfg(feature = "vm-memory")]
    pub(crate) fn has(&self, offset: u64, length: u64) -> bool {
        let end = (offset + length).div_ceil(BLOCK as u64);
        let first = offset / BLOCK as u64;
        first < end && self.blocks.range(first..end).next().is_some()
    }

    pub(crate) fn write(&mut self, base: &Base, offset: u64, from: &[u8]) -> io::Result<()> {
        for piece in pieces(offset, from.len() as u64) {
            let from = &from[piece.at..piece.at + piece.length];
            match Block::try_from(from) {
                Ok(whole) => self.insert(piece.block, Arc::new(whole))?,
                Err(_) => self.edit(base, &piece)?.copy_from_slice(from),
            }
        }
        Ok(())
    }

    /// Fills bytes with zeros.
    pub(crate) fn zero(&mut self, base: &Base, offset: u64, length: u64) -> io::Result<()> {
        for piece in pieces(offset, length) {
            if piece.length == BLOCK {
                self.insert(piece.block, Arc::clone(&self.zeros))?;
            } else {
                self.edit(base, &piece)?.fill(0);
            }
        }
        Ok(())
    }

    /// Frees the memory of whole blocks, which then read as zeros. Blocks that were never written
    /// are not changed, since that would need memory.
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
        blocks.map(|(number, block)| (number * SECTORS, &**block))
    }

    /// Adds a block from [`blocks`](Self::blocks). Returns `None` if `sector` is not the start of a
    /// block.
    pub(crate) fn restore(&mut self, sector: u64, block: &Block) -> Option<()> {
        if !sector.is_multiple_of(SECTORS) {
            return None;
        }
        let block = if *block == *self.zeros {
            Arc::clone(&self.zeros)
        } else {
            Arc::new(*block)
        };
        self.blocks.insert(sector / SECTORS, block);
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

    /// Returns the bytes of a piece for writing; the rest of its block is copied from the base
    /// image.
    fn edit(&mut self, base: &Base, piece: &Piece) -> io::Result<&mut [u8]> {
        if !self.blocks.contains_key(&piece.block) {
            let mut block = [0; BLOCK];
            let start = piece.block * BLOCK as u64;
            // The disk may end inside the block.
            let end = base.length().next_multiple_of(SECTOR as u64);
            let there = usize::try_from(end - start).map_or(BLOCK, |there| there.min(BLOCK));
            base.read(start, &mut block[..there])?;
            self.insert(piece.block, Arc::new(block))?;
        }
        let block = self.blocks.get_mut(&piece.block);
        let block = block.ok_or(io::ErrorKind::StorageFull)?;
        Ok(&mut Arc::make_mut(block)[piece.start..piece.start + piece.length])
    }
}

/// The part of a transfer that is in one block.
#[derive(Clone, Copy, Debug)]
struct Piece {
    block: u64,
    /// The piece's offsets in the block and in the transfer.
    start: usize,
    at: usize,
    length: usize,
}

fn pieces(offset: u64, length: u64) -> impl Iterator<Item = Piece> + Clone {
    let block_bytes = BLOCK as u64;
    let end = offset + length;
    let blocks = offset / block_bytes..end.div_ceil(block_bytes);
    // All these values are within a transfer or a block.
    let small = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
    blocks.filter(move |_| length > 0).map(move |block| {
        let first = offset.max(block * block_bytes);
        let last = end.min((block + 1) * block_bytes);
        Piece {
            block,
            start: small(first % block_bytes),
            at: small(first - offset),
            length: small(last - first),
        }
    })
}

/// Number of sectors per block.
const SECTORS: u64 = (BLOCK / SECTOR) as u64;
