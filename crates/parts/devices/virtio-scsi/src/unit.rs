//! Executes block commands: SBC-3, chapter 5.

use disk_image::{Disk, SECTOR};
use virtqueue::vm_memory::GuestMemory;

use crate::command::{BlockRange, Command};
use crate::config::ScsiDisk;
use crate::data::{CommandBuffers, CommandError};
use crate::device::ScsiCounters;
use crate::inquiry::{UNMAP_RANGES_MAX, UNMAP_SECTORS_MAX, WRITE_SAME_SECTORS_MAX};
use crate::modes;
use crate::queries::query_data;
use crate::sense::Sense;

/// A logical unit, borrowed for one command.
#[derive(Debug)]
pub(crate) struct LogicalUnit<'a, D> {
    pub(crate) config: &'a mut ScsiDisk,
    pub(crate) disk: &'a mut D,
    /// A bounce buffer that grows to the largest chunk seen.
    pub(crate) buffer: &'a mut Vec<u8>,
    pub(crate) counts: &'a mut ScsiCounters,
}

impl<D: Disk> LogicalUnit<'_, D> {
    /// Executes a command, and returns the number of data bytes transferred.
    pub(crate) fn execute<M: GuestMemory + ?Sized>(
        &mut self,
        command: Command,
        data: &CommandBuffers<'_, M>,
    ) -> Result<u64, CommandError> {
        let moved = match command {
            Command::Ready => 0,
            Command::Query(query, length) => {
                data.write_payload(length, &query_data(self.config, query)?)?
            }
            Command::Read(blocks) => return self.read(self.blocks_to_sectors(blocks)?, data),
            Command::Write { blocks, fua } => return self.write(blocks, fua, data),
            Command::Verify(blocks) => {
                self.check_block_range(self.blocks_to_sectors(blocks)?)?;
                0
            }
            Command::Flush => {
                self.flush()?;
                self.counts.flushes += 1;
                return Ok(0);
            }
            Command::ModeSelect { is_long, length } => self.mode_select(is_long, length, data)?,
            Command::Unmap(length) => self.unmap(length, data)?,
            Command::WriteSame {
                blocks,
                may_unmap,
                is_zero,
            } => {
                let block = if is_zero { 0 } else { SECTOR };
                let moved = self.write_same(blocks, may_unmap, block, data)?;
                self.flush_if_needed(false)?;
                moved
            }
        };
        self.counts.others += 1;
        Ok(moved)
    }

    fn read<M: GuestMemory + ?Sized>(
        &mut self,
        blocks: BlockRange,
        data: &CommandBuffers<'_, M>,
    ) -> Result<u64, CommandError> {
        let length = self.check_block_range(blocks)?;
        data.check_data_in(length)?;
        for (sector, at, count) in split_chunks(blocks) {
            let chunk = grow_and_slice(self.buffer, count);
            let read = self.disk.read(sector, chunk);
            read.map_err(|error| CommandError::Host(Sense::READ_ERROR, error))?;
            data.write(at, chunk)?;
        }
        self.counts.reads += 1;
        self.counts.read_bytes += length;
        Ok(length)
    }

    fn write<M: GuestMemory + ?Sized>(
        &mut self,
        blocks: BlockRange,
        fua: bool,
        data: &CommandBuffers<'_, M>,
    ) -> Result<u64, CommandError> {
        let length = self.check_write(blocks)?;
        data.check_data_out(length)?;
        for (sector, at, count) in split_chunks(blocks) {
            let chunk = grow_and_slice(self.buffer, count);
            data.read(at, chunk)?;
            self.disk.write(sector, chunk).map_err(write_failure)?;
        }
        self.flush_if_needed(fua)?;
        self.counts.writes += 1;
        self.counts.written_bytes += length;
        Ok(length)
    }

    fn flush(&mut self) -> Result<(), CommandError> {
        self.disk.flush().map_err(write_failure)
    }

    /// Flushes before completion if FUA is set or the write cache is disabled.
    fn flush_if_needed(&mut self, fua: bool) -> Result<(), CommandError> {
        if fua || !self.config.is_cached {
            self.flush()?;
        }
        Ok(())
    }

    /// Executes MODE SELECT. If the write cache is disabled afterwards, also flushes the disk.
    fn mode_select<M: GuestMemory + ?Sized>(
        &mut self,
        is_long: bool,
        length: u16,
        data: &CommandBuffers<'_, M>,
    ) -> Result<u64, CommandError> {
        data.check_data_out(length.into())?;
        let mut list = vec![0; length.into()];
        data.read(0, &mut list)?;
        modes::mode_select(self.config, is_long, &list)?;
        self.flush_if_needed(false)?;
        Ok(length.into())
    }

    /// Discards ranges, after validating all of them.
    fn unmap<M: GuestMemory + ?Sized>(
        &mut self,
        length: u16,
        data: &CommandBuffers<'_, M>,
    ) -> Result<u64, CommandError> {
        data.check_data_out(length.into())?;
        if length == 0 {
            return Ok(0);
        }
        let mut list = vec![0; length.into()];
        data.read(0, &mut list)?;
        let ranges = list.get(UNMAP_HEADER..).ok_or(Sense::LIST_LENGTH)?;
        let declared = usize::from(u16::from_be_bytes([list[2], list[3]]));
        let ranges = &ranges[..ranges.len().min(declared)];
        let (ranges, _) = ranges.as_chunks::<UNMAP_RANGE>();
        if ranges.len() > UNMAP_RANGES_MAX.into() {
            return Err(Sense::INVALID_PARAMETER.into());
        }
        let ranges = ranges.iter().map(|range| {
            let [a, b, c, d, e, f, g, h, count @ ..] = *range;
            let first = u64::from_be_bytes([a, b, c, d, e, f, g, h]);
            let [a, b, c, d, ..] = count;
            let count = u32::from_be_bytes([a, b, c, d]).into();
            BlockRange { first, count }
        });
        let ranges: Vec<_> = ranges.collect();
        for range in &ranges {
            self.check_write(*range)?;
            if range.count > UNMAP_SECTORS_MAX.into() {
                return Err(Sense::INVALID_PARAMETER.into());
            }
        }
        for BlockRange { first, count } in ranges {
            self.disk.discard(first, count).map_err(write_failure)?;
        }
        Ok(length.into())
    }

    /// Fills `blocks` with the data-out block, or with zeros if there is none.
    fn write_same<M: GuestMemory + ?Sized>(
        &mut self,
        blocks: BlockRange,
        may_unmap: bool,
        block: usize,
        data: &CommandBuffers<'_, M>,
    ) -> Result<u64, CommandError> {
        self.check_write(blocks)?;
        data.check_data_out(block as u64)?;
        if blocks.count == 0 || blocks.count > WRITE_SAME_SECTORS_MAX.into() {
            return Err(Sense::INVALID_FIELD.into());
        }
        let mut pattern = [0; SECTOR];
        data.read(0, &mut pattern[..block])?;
        if pattern == [0; SECTOR] {
            let BlockRange { first, count } = blocks;
            let written = self.disk.write_zeroes(first, count, may_unmap);
            written.map_err(write_failure)?;
            return Ok(block as u64);
        }
        for (sector, _, count) in split_chunks(blocks) {
            let chunk = grow_and_slice(self.buffer, count);
            for block in chunk.as_chunks_mut().0 {
                *block = pattern;
            }
            self.disk.write(sector, chunk).map_err(write_failure)?;
        }
        Ok(block as u64)
    }

    fn check_write(&self, blocks: BlockRange) -> Result<u64, Sense> {
        if self.config.is_read_only {
            return Err(Sense::READ_ONLY);
        }
        self.check_block_range(blocks)
    }

    /// Converts logical blocks to sectors. They differ only on CD-ROMs, which are never written.
    fn blocks_to_sectors(&self, blocks: BlockRange) -> Result<BlockRange, Sense> {
        let sectors = |number: u64| {
            let sectors = number.checked_mul(self.config.block_sectors());
            sectors.ok_or(Sense::OUT_OF_RANGE)
        };
        Ok(BlockRange {
            first: sectors(blocks.first)?,
            count: sectors(blocks.count)?,
        })
    }

    /// Checks that the range is within the disk, and returns its size in bytes.
    fn check_block_range(&self, blocks: BlockRange) -> Result<u64, Sense> {
        let end = blocks.first.checked_add(blocks.count);
        // Check against both sizes, because the backing disk may be smaller than the advertised
        // size.
        let sectors = self.config.sectors.min(self.disk.sectors());
        let is_there = end.is_some_and(|end| end <= sectors);
        let length = blocks.count.checked_mul(SECTOR as u64);
        length.filter(|_| is_there).ok_or(Sense::OUT_OF_RANGE)
    }
}

fn write_failure(error: std::io::Error) -> CommandError {
    CommandError::Host(Sense::from_write_error(&error), error)
}

/// Splits a range into chunks, each as first sector, data offset and byte length.
fn split_chunks(blocks: BlockRange) -> impl Iterator<Item = (u64, u64, usize)> {
    let length = blocks.count * SECTOR as u64;
    (0..length).step_by(CHUNK_SIZE).map(move |at| {
        let left = usize::try_from(length - at).unwrap_or(usize::MAX);
        (blocks.first + at / SECTOR as u64, at, left.min(CHUNK_SIZE))
    })
}

fn grow_and_slice(buffer: &mut Vec<u8>, length: usize) -> &mut [u8] {
    if buffer.len() < length {
        buffer.resize(length, 0);
    }
    &mut buffer[..length]
}

/// The transfer chunk size: larger than most commands, but small enough for the CPU cache.
const CHUNK_SIZE: usize = 256 * 1024;
/// The size of the UNMAP parameter list header.
const UNMAP_HEADER: usize = 8;
/// The size of an UNMAP block descriptor.
const UNMAP_RANGE: usize = 16;
