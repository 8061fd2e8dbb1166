//! Executes block commands: SBC-3, chapter 5.

use disk_image::{Disk, SECTOR};
use virtqueue::vm_memory::GuestMemory;

use crate::answers::answer;
use crate::command::{Blocks, Command};
use crate::config::ScsiDisk;
use crate::data::{Data, Failure};
use crate::device::ScsiCounters;
use crate::inquiry::{UNMAP_RANGES_MAX, UNMAP_SECTORS_MAX, WRITE_SAME_SECTORS_MAX};
use crate::modes;
use crate::sense::Sense;

/// A logical unit, borrowed for one command.
#[derive(Debug)]
pub(crate) struct Unit<'a, D> {
    pub(crate) about: &'a mut ScsiDisk,
    pub(crate) disk: &'a mut D,
    /// A bounce buffer that grows to the largest chunk seen.
    pub(crate) buffer: &'a mut Vec<u8>,
    pub(crate) counts: &'a mut ScsiCounters,
}

impl<D: Disk> Unit<'_, D> {
    /// Executes a command, and returns the number of data bytes transferred.
    pub(crate) fn execute<M: GuestMemory + ?Sized>(
        &mut self,
        command: Command,
        data: &Data<'_, M>,
    ) -> Result<u64, Failure> {
        let moved = match command {
            Command::Ready => 0,
            Command::Ask(question, length) => {
                data.answer(length, &answer(self.about, question)?)?
            }
            Command::Read(blocks) => return self.read(self.sectors(blocks)?, data),
            Command::Write { blocks, is_stable } => return self.write(blocks, is_stable, data),
            Command::Verify(blocks) => {
                self.check(self.sectors(blocks)?)?;
                0
            }
            Command::Flush => {
                self.flush()?;
                self.counts.flushes += 1;
                return Ok(0);
            }
            Command::Select { is_long, length } => self.select(is_long, length, data)?,
            Command::Unmap(length) => self.unmap(length, data)?,
            Command::WriteSame {
                blocks,
                may_unmap,
                is_zero,
            } => {
                let block = if is_zero { 0 } else { SECTOR };
                let moved = self.write_same(blocks, may_unmap, block, data)?;
                self.settle(false)?;
                moved
            }
        };
        self.counts.others += 1;
        Ok(moved)
    }

    fn read<M: GuestMemory + ?Sized>(
        &mut self,
        blocks: Blocks,
        data: &Data<'_, M>,
    ) -> Result<u64, Failure> {
        let length = self.check(blocks)?;
        data.check_room(length)?;
        for (sector, at, count) in pieces(blocks) {
            let piece = piece(self.buffer, count);
            let read = self.disk.read(sector, piece);
            read.map_err(|error| Failure::Host(Sense::READ_ERROR, error))?;
            data.write(at, piece)?;
        }
        self.counts.reads += 1;
        self.counts.read_bytes += length;
        Ok(length)
    }

    fn write<M: GuestMemory + ?Sized>(
        &mut self,
        blocks: Blocks,
        is_stable: bool,
        data: &Data<'_, M>,
    ) -> Result<u64, Failure> {
        let length = self.check_write(blocks)?;
        data.check_given(length)?;
        for (sector, at, count) in pieces(blocks) {
            let piece = piece(self.buffer, count);
            data.read(at, piece)?;
            self.disk.write(sector, piece).map_err(not_written)?;
        }
        self.settle(is_stable)?;
        self.counts.writes += 1;
        self.counts.written_bytes += length;
        Ok(length)
    }

    fn flush(&mut self) -> Result<(), Failure> {
        self.disk.flush().map_err(not_written)
    }

    /// Flushes before completion if FUA is set or the write cache is disabled.
    fn settle(&mut self, is_stable: bool) -> Result<(), Failure> {
        if is_stable || !self.about.is_cached {
            self.flush()?;
        }
        Ok(())
    }

    /// Applies MODE SELECT. Disabling the write cache flushes it.
    fn select<M: GuestMemory + ?Sized>(
        &mut self,
        is_long: bool,
        length: u16,
        data: &Data<'_, M>,
    ) -> Result<u64, Failure> {
        data.check_given(length.into())?;
        let mut list = vec![0; length.into()];
        data.read(0, &mut list)?;
        modes::select(self.about, is_long, &list)?;
        self.settle(false)?;
        Ok(length.into())
    }

    /// Discards ranges, after validating all of them.
    fn unmap<M: GuestMemory + ?Sized>(
        &mut self,
        length: u16,
        data: &Data<'_, M>,
    ) -> Result<u64, Failure> {
        data.check_given(length.into())?;
        if length == 0 {
            return Ok(0);
        }
        let mut list = vec![0; length.into()];
        data.read(0, &mut list)?;
        let ranges = list.get(UNMAP_HEADER..).ok_or(Sense::LIST_LENGTH)?;
        let told = usize::from(u16::from_be_bytes([list[2], list[3]]));
        let ranges = &ranges[..ranges.len().min(told)];
        let (ranges, _) = ranges.as_chunks::<UNMAP_RANGE>();
        if ranges.len() > UNMAP_RANGES_MAX.into() {
            return Err(Sense::INVALID_PARAMETER.into());
        }
        let ranges = ranges.iter().map(|range| {
            let [a, b, c, d, e, f, g, h, count @ ..] = *range;
            let first = u64::from_be_bytes([a, b, c, d, e, f, g, h]);
            let [a, b, c, d, ..] = count;
            let count = u32::from_be_bytes([a, b, c, d]).into();
            Blocks { first, count }
        });
        let ranges: Vec<_> = ranges.collect();
        for range in &ranges {
            self.check_write(*range)?;
            if range.count > UNMAP_SECTORS_MAX.into() {
                return Err(Sense::INVALID_PARAMETER.into());
            }
        }
        for Blocks { first, count } in ranges {
            self.disk.discard(first, count).map_err(not_written)?;
        }
        Ok(length.into())
    }

    /// Fills `blocks` with the data-out block, or with zeros if there is none.
    fn write_same<M: GuestMemory + ?Sized>(
        &mut self,
        blocks: Blocks,
        may_unmap: bool,
        block: usize,
        data: &Data<'_, M>,
    ) -> Result<u64, Failure> {
        self.check_write(blocks)?;
        data.check_given(block as u64)?;
        if blocks.count == 0 || blocks.count > WRITE_SAME_SECTORS_MAX.into() {
            return Err(Sense::INVALID_FIELD.into());
        }
        let mut pattern = [0; SECTOR];
        data.read(0, &mut pattern[..block])?;
        if pattern == [0; SECTOR] {
            let Blocks { first, count } = blocks;
            let written = self.disk.write_zeroes(first, count, may_unmap);
            written.map_err(not_written)?;
            return Ok(block as u64);
        }
        for (sector, _, count) in pieces(blocks) {
            let piece = piece(self.buffer, count);
            for block in piece.as_chunks_mut().0 {
                *block = pattern;
            }
            self.disk.write(sector, piece).map_err(not_written)?;
        }
        Ok(block as u64)
    }

    fn check_write(&self, blocks: Blocks) -> Result<u64, Sense> {
        if self.about.is_read_only {
            return Err(Sense::READ_ONLY);
        }
        self.check(blocks)
    }

    /// Converts logical blocks to sectors. They differ only on CD-ROMs, which are never written.
    fn sectors(&self, blocks: Blocks) -> Result<Blocks, Sense> {
        let sectors = |number: u64| {
            let sectors = number.checked_mul(self.about.block_sectors());
            sectors.ok_or(Sense::OUT_OF_RANGE)
        };
        Ok(Blocks {
            first: sectors(blocks.first)?,
            count: sectors(blocks.count)?,
        })
    }

    /// Checks that the range is within the disk, and returns its size in bytes.
    fn check(&self, blocks: Blocks) -> Result<u64, Sense> {
        let end = blocks.first.checked_add(blocks.count);
        // The backing disk may be smaller than advertised.
        let sectors = self.about.sectors.min(self.disk.sectors());
        let is_there = end.is_some_and(|end| end <= sectors);
        let length = blocks.count.checked_mul(SECTOR as u64);
        length.filter(|_| is_there).ok_or(Sense::OUT_OF_RANGE)
    }
}

fn not_written(error: std::io::Error) -> Failure {
    Failure::Host(Sense::of_write(&error), error)
}

/// Splits a range into chunks, each as first sector, data offset and byte length.
fn pieces(blocks: Blocks) -> impl Iterator<Item = (u64, u64, usize)> {
    let length = blocks.count * SECTOR as u64;
    (0..length).step_by(PIECE).map(move |at| {
        let left = usize::try_from(length - at).unwrap_or(usize::MAX);
        (blocks.first + at / SECTOR as u64, at, left.min(PIECE))
    })
}

fn piece(buffer: &mut Vec<u8>, length: usize) -> &mut [u8] {
    if buffer.len() < length {
        buffer.resize(length, 0);
    }
    &mut buffer[..length]
}

/// The transfer chunk size: larger than most commands, but small enough for the CPU cache.
const PIECE: usize = 256 * 1024;
/// The size of the UNMAP parameter list header.
const UNMAP_HEADER: usize = 8;
/// The size of an UNMAP block descriptor.
const UNMAP_RANGE: usize = 16;
