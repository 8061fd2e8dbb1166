//! A device with one queue, tested with our own driver side, and a disk that records requests.

use std::io;

pub(crate) use virtio_blk::virtqueue::testing::{TestRing, segment};
use virtio_blk::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_blk::virtqueue::{DeviceQueue, DriverQueue, Segment, testing};
use virtio_blk::{BlkConfig, BlkFeatures, Disk, SECTOR, VirtioBlk};

pub(crate) const SECTORS: u64 = 64;
pub(crate) const HEADER: u64 = 0x1_0000;
pub(crate) const DATA: u64 = 0x2_0000;
pub(crate) const STATUS: u64 = 0x1_1000;

pub(crate) const IN: u32 = 0;
pub(crate) const OUT: u32 = 1;
pub(crate) const FLUSH: u32 = 4;
pub(crate) const GET_ID: u32 = 8;
pub(crate) const DISCARD: u32 = 11;
pub(crate) const WRITE_ZEROES: u32 = 13;

/// Status codes, including one that no device writes.
pub(crate) const OK: u8 = 0;
pub(crate) const ERROR: u8 = 1;
pub(crate) const UNSUPPORTED: u8 = 2;
pub(crate) const UNTOUCHED: u8 = 0xee;

/// A disk in memory that records requests.
#[derive(Debug)]
pub(crate) struct Recorder {
    pub(crate) bytes: Vec<u8>,
    pub(crate) asked: Vec<(&'static str, u64, u64)>,
    pub(crate) fails: bool,
}

impl Recorder {
    fn new() -> Self {
        let sectors = usize::try_from(SECTORS).unwrap();
        let bytes = (0..sectors * SECTOR).map(|at| u8::try_from(at / SECTOR).unwrap());
        Self {
            bytes: bytes.collect(),
            asked: Vec::new(),
            fails: false,
        }
    }

    fn record_call(&mut self, what: &'static str, sector: u64, count: u64) -> io::Result<()> {
        self.asked.push((what, sector, count));
        if self.fails {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

impl Disk for Recorder {
    fn sectors(&self) -> u64 {
        self.bytes.sectors()
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        self.record_call("read", sector, (into.len() / SECTOR) as u64)?;
        self.bytes.read(sector, into)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.record_call("write", sector, (from.len() / SECTOR) as u64)?;
        self.bytes.write(sector, from)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.record_call("flush", 0, 0)
    }

    fn discard(&mut self, sector: u64, count: u64) -> io::Result<()> {
        self.record_call("discard", sector, count)
    }

    fn write_zeroes(&mut self, sector: u64, count: u64, may_unmap: bool) -> io::Result<()> {
        self.record_call(if may_unmap { "unmap" } else { "zero" }, sector, count)?;
        self.bytes.write_zeroes(sector, count, may_unmap)
    }
}

pub(crate) fn memory() -> GuestMemoryMmap {
    testing::memory(0x20_0000)
}

pub(crate) struct Machine<'m> {
    pub(crate) blk: VirtioBlk,
    pub(crate) memory: &'m GuestMemoryMmap,
    pub(crate) driver: DriverQueue<TestRing<'m>>,
    pub(crate) queue: DeviceQueue<TestRing<'m>>,
    pub(crate) disk: Recorder,
}

impl<'m> Machine<'m> {
    /// Creates a device whose driver accepts all offered features, except those that change the
    /// queues.
    pub(crate) fn new(memory: &'m GuestMemoryMmap, config: BlkConfig) -> Self {
        let other_rings = BlkFeatures::RING_PACKED.with(BlkFeatures::IN_ORDER);
        let features = VirtioBlk::new(config.clone())
            .offered()
            .without(other_rings);
        Self::with_features(memory, config, features)
    }

    pub(crate) fn with_features(
        memory: &'m GuestMemoryMmap,
        config: BlkConfig,
        features: BlkFeatures,
    ) -> Self {
        let mut blk = VirtioBlk::new(config);
        assert!(blk.negotiate(features.with(BlkFeatures::VERSION_1)));
        let (driver, queue) = testing::driver_and_device(memory, blk.features().0, 64, 0x1000);
        Self {
            blk,
            memory,
            driver,
            queue,
            disk: Recorder::new(),
        }
    }

    pub(crate) fn put(&self, address: u64, bytes: &[u8]) {
        self.memory
            .write_slice(bytes, GuestAddress(address))
            .unwrap();
    }

    pub(crate) fn get(&self, address: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.memory
            .read_slice(&mut bytes, GuestAddress(address))
            .unwrap();
        bytes
    }

    /// Sends buffers after a header was written to [`HEADER`]; returns the status byte at
    /// [`STATUS`], and the used length.
    pub(crate) fn send(
        &mut self,
        header: (u32, u64),
        readable: &[Segment],
        writable: &[Segment],
    ) -> (u8, u32) {
        self.put(HEADER, &header_bytes(header.0, header.1));
        self.put(STATUS, &[UNTOUCHED]);
        self.driver.add(readable, writable).unwrap();
        let _ = self.driver.publish().unwrap();
        let served = self
            .blk
            .process(&mut self.queue, self.memory, &mut self.disk);
        assert!(served.is_ok(), "{served:?}");
        let used = self.driver.take_used().unwrap().unwrap();
        let _ = self.driver.enable_interrupts().unwrap();
        (self.get(STATUS, 1)[0], used.written)
    }

    /// Sends a request with the usual three parts, and `length` bytes of data at [`DATA`].
    pub(crate) fn request(&mut self, kind: u32, sector: u64, length: u32) -> (u8, u32) {
        let header = segment(HEADER, 16);
        let data = segment(DATA, length);
        let status = segment(STATUS, 1);
        let (readable, writable) = match (kind, length) {
            (_, 0) => (vec![header], vec![status]),
            (IN | GET_ID, _) => (vec![header], vec![data, status]),
            _ => (vec![header, data], vec![status]),
        };
        self.send((kind, sector), &readable, &writable)
    }

    /// Sends a request with ranges: sector, count, flags.
    pub(crate) fn ranges(&mut self, kind: u32, ranges: &[(u64, u32, u32)]) -> u8 {
        let bytes: Vec<u8> = ranges.iter().flat_map(range_bytes).collect();
        self.put(DATA, &bytes);
        self.request(kind, 0, u32::try_from(bytes.len()).unwrap()).0
    }
}

pub(crate) fn header_bytes(kind: u32, sector: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..4].copy_from_slice(&kind.to_le_bytes());
    bytes[8..].copy_from_slice(&sector.to_le_bytes());
    bytes
}

fn range_bytes(range: &(u64, u32, u32)) -> [u8; 16] {
    let (sector, count, flags) = *range;
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&sector.to_le_bytes());
    bytes[8..12].copy_from_slice(&count.to_le_bytes());
    bytes[12..].copy_from_slice(&flags.to_le_bytes());
    bytes
}
