//! Kicks and interrupts: one of each per batch.

use virtio_blk::virtqueue::driver::IndirectTables;
use virtio_blk::virtqueue::vm_memory::GuestMemoryMmap;
use virtio_blk::virtqueue::{DriverQueue, HostRing, Notify, Pending, Segment, testing};
use virtio_blk::{BlkConfig, BlkFeatures, Disk, SECTOR, VirtioBlk};

use crate::common::*;

/// Number of 4 KiB reads in flight.
const DEPTH: u64 = 32;

/// Adds a batch of reads: 32 headers, 32 pages, 32 status bytes.
fn add_reads(driver: &mut DriverQueue<TestRing<'_>>) {
    for index in 0..DEPTH {
        let header = segment(HEADER + 16 * index, 16);
        let page = segment(DATA + 0x1000 * index, 0x1000);
        let status = segment(STATUS + index, 1);
        driver.add(&[header], &[page, status]).unwrap();
    }
}

fn take_all(driver: &mut DriverQueue<TestRing<'_>>) -> u64 {
    let used = std::iter::from_fn(|| driver.take_used().unwrap());
    used.inspect(|used| assert_eq!(used.written, 4097))
        .map(|_| 1)
        .sum()
}

/// The goal is at most one VM exit per ten requests. This batch needs two exits for 32 requests.
#[test]
fn a_batch_costs_one_kick_and_one_interrupt() {
    let memory = memory();
    for extra in [
        BlkFeatures::default(),
        BlkFeatures::EVENT_IDX,
        BlkFeatures::RING_PACKED,
        BlkFeatures::RING_PACKED.with(BlkFeatures::EVENT_IDX),
    ] {
        let features = extra.with(BlkFeatures::INDIRECT_DESC);
        let mut machine = Machine::with_features(&memory, BlkConfig::new(SECTORS), features);
        let config = *machine.queue.config();
        let tables = IndirectTables {
            address: 0x1_8000,
            entries: 4,
        };
        let ring = HostRing::new(&config, &memory).unwrap();
        let mut driver = DriverQueue::new(&config, ring, Some(tables)).unwrap();
        let (mut kicks, mut interrupts) = (0, 0);
        for _ in 0..100 {
            add_reads(&mut driver);
            kicks += u64::from(driver.publish().unwrap().is_due());
            let notify = machine
                .blk
                .process(&mut machine.queue, &memory, &mut machine.disk);
            interrupts += u64::from(notify.unwrap().is_due());
            assert_eq!(take_all(&mut driver), DEPTH);
            assert_eq!(driver.enable_interrupts(), Ok(Pending::None));
        }
        assert_eq!((kicks, interrupts), (100, 100), "{extra:?}");
        assert_eq!(machine.blk.counts().reads, 100 * DEPTH);
    }
}

/// Publishes more requests while the device is working, like a driver on another processor.
struct Busy<'m, 'd> {
    driver: &'d mut DriverQueue<TestRing<'m>>,
    kicks: u64,
    left: u64,
}

impl Disk for Busy<'_, '_> {
    fn sectors(&self) -> u64 {
        SECTORS
    }

    fn read(&mut self, _: u64, into: &mut [u8]) -> std::io::Result<()> {
        into.fill(1);
        if self.left > 0 {
            self.left -= 1;
            if self.driver.free() < 2 {
                return Ok(());
            }
            add_one(self.driver);
            self.kicks += u64::from(self.driver.publish().unwrap().is_due());
        }
        Ok(())
    }

    fn write(&mut self, _: u64, _: &[u8]) -> std::io::Result<()> {
        unreachable!("nothing is written")
    }

    fn flush(&mut self) -> std::io::Result<()> {
        unreachable!("nothing is written")
    }
}

fn add_one(driver: &mut DriverQueue<TestRing<'_>>) {
    let answer: Segment = segment(DATA, 513);
    driver.add(&[segment(HEADER, 16)], &[answer]).unwrap();
}

fn busy_machine(memory: &GuestMemoryMmap) -> Machine<'_> {
    let features = BlkFeatures::EVENT_IDX;
    Machine::with_features(memory, BlkConfig::new(SECTORS), features)
}

#[test]
fn requests_during_processing_need_no_kick() {
    let memory = memory();
    let mut machine = busy_machine(&memory);
    add_one(&mut machine.driver);
    assert_eq!(machine.driver.publish(), Ok(Notify::Send));
    let mut disk = Busy {
        driver: &mut machine.driver,
        kicks: 0,
        left: 20,
    };
    let notify = machine.blk.process(&mut machine.queue, &memory, &mut disk);
    assert_eq!((notify, disk.kicks), (Ok(Notify::Send), 0));
    assert_eq!(machine.blk.counts().reads, 21);
    add_one(&mut machine.driver);
    assert_eq!(machine.driver.publish(), Ok(Notify::Send), "it sleeps");
}

/// The device returns no descriptors until the call ends, so a driver that keeps adding requests
/// runs out of them and cannot keep the device busy forever.
#[test]
fn batch_is_bounded_by_queue_size() {
    let memory = memory();
    let mut machine = busy_machine(&memory);
    add_one(&mut machine.driver);
    let _ = machine.driver.publish().unwrap();
    let mut disk = Busy {
        driver: &mut machine.driver,
        kicks: 0,
        left: u64::MAX,
    };
    let notify = machine.blk.process(&mut machine.queue, &memory, &mut disk);
    assert_eq!((notify, disk.kicks), (Ok(Notify::Send), 0));
    // Each request uses two of the 64 descriptors.
    assert_eq!(machine.blk.counts().reads, 32);
    while machine.driver.take_used().unwrap().is_some() {}
    add_one(&mut machine.driver);
    assert_eq!(machine.driver.publish(), Ok(Notify::Send));
}

#[test]
fn any_queue_serves_any_request() {
    let memory = memory();
    let mut config = BlkConfig::new(SECTORS);
    config.queues = 2;
    let mut blk = VirtioBlk::new(config);
    assert!(blk.negotiate(BlkFeatures::VERSION_1.with(BlkFeatures::MQ)));
    let mut disk = vec![3; 64 * SECTOR];
    for base in [0x1000, 0x8000] {
        let (mut driver, mut queue) =
            testing::driver_and_device(&memory, blk.features().0, 64, base);
        add_one(&mut driver);
        let _ = driver.publish().unwrap();
        assert_eq!(
            blk.process(&mut queue, &memory, &mut disk),
            Ok(Notify::Send)
        );
        assert_eq!(driver.take_used().unwrap().unwrap().written, 513);
    }
}
