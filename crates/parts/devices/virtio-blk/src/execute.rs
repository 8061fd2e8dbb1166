//! Execution and validation of requests: virtio 1.3, 5.2.6.

use std::io::{Read, Write};

use std::io;

use disk_image::{Disk, SECTOR};
use virtqueue::Chain;
use virtqueue::vm_memory::GuestMemory;

use crate::config::ID_LENGTH;
use crate::data::extent;
use crate::device::VirtioBlk;
use crate::features::BlkFeatures;
use crate::request::{
    DISCARD, FLUSH, Failure, GET_ID, HEADER, Header, IN, OUT, RANGE, Range, STATUS_OK, UNMAP,
    WRITE_ZEROES,
};

impl VirtioBlk {
    /// Executes a request; returns the number of bytes written, counted from the start of its
    /// writable buffers.
    pub(crate) fn request<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        disk: &mut (impl Disk + ?Sized),
    ) -> u32 {
        // Header, data and status may be split into descriptors in any way: 2.7.4.
        let Some(room) = chain.writable_bytes().checked_sub(1) else {
            self.counts.malformed += 1;
            return 0;
        };
        let (status, written) = match self.execute(chain, room, memory, disk) {
            Ok(written) => (STATUS_OK, written),
            Err(failure) => (self.count(failure), 0),
        };
        let told = chain.write(memory, room, &[status]);
        self.counts.malformed += u64::from(told.is_err());
        // Include the status byte in the used length only if all data before it was written
        // (2.7.8.2).
        let all = written == room && told.is_ok();
        u32::try_from(written + u64::from(all)).unwrap_or(0)
    }

    /// Counts a failure; returns its status code.
    fn count(&mut self, failure: Failure) -> u8 {
        log::debug!("a request failed: {failure:?}");
        let status = failure.status();
        match failure {
            Failure::Unsupported => self.counts.unsupported += 1,
            Failure::Refused => self.counts.refused += 1,
            Failure::Disk(error) => {
                self.counts.disk_errors += 1;
                self.error = Some(error);
            }
        }
        status
    }

    /// Executes a request according to its header. `room` is the space for data before the status.
    /// Returns the number of data bytes written.
    fn execute<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        room: u64,
        memory: &M,
        disk: &mut (impl Disk + ?Sized),
    ) -> Result<u64, Failure> {
        let mut header = [0; HEADER];
        match chain.read(memory, 0, &mut header) {
            Ok(HEADER) => {}
            _ => return Err(Failure::Refused),
        }
        let header = Header::decode(header);
        let given = chain.readable_bytes() - HEADER as u64;
        let changes = matches!(header.kind, OUT | DISCARD | WRITE_ZEROES);
        if changes && self.config.read_only {
            return Err(Failure::Refused);
        }
        match header.kind {
            IN => self.read(chain, header.sector, given, room, memory, disk),
            OUT => self.write(chain, header.sector, given, room, memory, disk),
            FLUSH => {
                disk.flush()?;
                self.counts.flushes += 1;
                Ok(0)
            }
            GET_ID => self.identify(chain, room, memory),
            DISCARD if self.features().contains(BlkFeatures::DISCARD) => {
                let ranges = self.ranges(chain, given, 0, memory, disk)?;
                for range in ranges {
                    disk.discard(range.sector, range.count.into())?;
                }
                self.counts.discards += 1;
                Ok(0)
            }
            WRITE_ZEROES if self.features().contains(BlkFeatures::WRITE_ZEROES) => {
                let ranges = self.ranges(chain, given, UNMAP, memory, disk)?;
                for range in ranges {
                    let may_unmap = range.flags & UNMAP != 0;
                    disk.write_zeroes(range.sector, range.count.into(), may_unmap)?;
                }
                self.commit(disk)?;
                self.counts.write_zeroes += 1;
                Ok(0)
            }
            _ => Err(Failure::Unsupported),
        }
    }

    fn read<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        sector: u64,
        given: u64,
        room: u64,
        memory: &M,
        disk: &mut (impl Disk + ?Sized),
    ) -> Result<u64, Failure> {
        self.check_buffers(extent(chain.writable(), 0, room))?;
        self.check_transfer(sector, room, given, disk)?;
        let mut data = chain.writer(memory);
        for (sector, length) in pieces(sector, room) {
            let piece = self.transfer_buffer(length);
            disk.read(sector, piece)?;
            data.write_all(piece).map_err(|_| Failure::Refused)?;
        }
        self.counts.reads += 1;
        self.counts.read_bytes += room;
        Ok(room)
    }

    fn write<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        sector: u64,
        given: u64,
        room: u64,
        memory: &M,
        disk: &mut (impl Disk + ?Sized),
    ) -> Result<u64, Failure> {
        let header = HEADER as u64;
        self.check_buffers(extent(chain.readable(), header, header + given))?;
        self.check_transfer(sector, given, room, disk)?;
        let mut data = chain.reader(memory);
        data.advance(u32::try_from(HEADER).expect("a header is short"));
        for (sector, length) in pieces(sector, given) {
            let piece = self.transfer_buffer(length);
            data.read_exact(piece).map_err(|_| Failure::Refused)?;
            disk.write(sector, piece)?;
        }
        self.commit(disk)?;
        self.counts.writes += 1;
        self.counts.written_bytes += given;
        Ok(0)
    }

    fn identify<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        room: u64,
        memory: &M,
    ) -> Result<u64, Failure> {
        if room != ID_LENGTH as u64 {
            return Err(Failure::Refused);
        }
        let written = chain.write(memory, 0, &self.config.id());
        written.map_err(|_| Failure::Refused)?;
        self.counts.ids += 1;
        Ok(room)
    }

    /// Returns the ranges of a request, after checking all of them.
    fn ranges<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        given: u64,
        flags: u32,
        memory: &M,
        disk: &(impl Disk + ?Sized),
    ) -> Result<Vec<Range>, Failure> {
        let most = u64::from(self.config.ranges_max) * RANGE as u64;
        if given == 0 || given > most || !given.is_multiple_of(RANGE as u64) {
            return Err(Failure::Refused);
        }
        let mut bytes = vec![0; usize::try_from(given).unwrap_or(0)];
        let read = chain.read(memory, HEADER as u64, &mut bytes);
        read.map_err(|_| Failure::Refused)?;
        let ranges = bytes.as_chunks().0.iter().copied().map(Range::decode);
        let ranges: Vec<_> = ranges.collect();
        if ranges.iter().any(|range| range.flags & !flags != 0) {
            return Err(Failure::Unsupported);
        }
        for range in &ranges {
            self.check_range(range.sector, range.count.into(), disk)?;
            if range.count > self.config.range_sectors_max {
                return Err(Failure::Refused);
            }
        }
        Ok(ranges)
    }

    /// In write-through mode, data must be on the disk before the driver is notified.
    fn commit(&self, disk: &mut (impl Disk + ?Sized)) -> io::Result<()> {
        if self.writeback { Ok(()) } else { disk.flush() }
    }

    /// Checks a request's buffers against the limits in the configuration.
    fn check_buffers(&self, (count, bytes): (u64, u64)) -> Result<(), Failure> {
        let count_max = u64::from(self.config.segments_max);
        let bytes_max = self.config.segment_bytes_max.map_or(u64::MAX, u64::from);
        let too_many = self.features().contains(BlkFeatures::SEG_MAX) && count > count_max;
        let too_long = self.features().contains(BlkFeatures::SIZE_MAX) && bytes > bytes_max;
        if too_many || too_long {
            return Err(Failure::Refused);
        }
        Ok(())
    }

    /// Checks that the data consists of whole sectors of the disk, and that there are no buffers in
    /// the wrong direction.
    fn check_transfer(
        &self,
        sector: u64,
        length: u64,
        other_way: u64,
        disk: &(impl Disk + ?Sized),
    ) -> Result<(), Failure> {
        if other_way != 0 || !length.is_multiple_of(SECTOR as u64) {
            return Err(Failure::Refused);
        }
        self.check_range(sector, length / SECTOR as u64, disk)
    }

    fn check_range(
        &self,
        sector: u64,
        count: u64,
        disk: &(impl Disk + ?Sized),
    ) -> Result<(), Failure> {
        let end = sector.checked_add(count).ok_or(Failure::Refused)?;
        // The disk may have become smaller than configured.
        if end > self.config.sectors.min(disk.sectors()) {
            return Err(Failure::Refused);
        }
        Ok(())
    }

    /// Returns the first `length` bytes of the transfer buffer, and grows the buffer if necessary.
    fn transfer_buffer(&mut self, length: usize) -> &mut [u8] {
        if self.buffer.len() < length {
            self.buffer.resize(length, 0);
        }
        &mut self.buffer[..length]
    }
}

/// Splits `length` bytes from `sector` on into pieces that fit into the buffer.
fn pieces(sector: u64, length: u64) -> impl Iterator<Item = (u64, usize)> {
    let cuts = (0..length).step_by(CHUNK_MAX);
    cuts.map(move |at| {
        let left = usize::try_from(length - at).unwrap_or(usize::MAX);
        (sector + at / SECTOR as u64, left.min(CHUNK_MAX))
    })
}

/// The maximum size in bytes of one disk transfer. It is larger than most requests, but small
/// enough for the CPU cache.
const CHUNK_MAX: usize = 256 * 1024;
