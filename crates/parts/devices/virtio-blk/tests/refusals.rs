//! Requests that violate a rule: each is rejected without side effects, and the queue continues to
//! work.

use virtio_blk::virtqueue::vm_memory::{Bytes, GuestAddress};
use virtio_blk::virtqueue::{ChainError, QueueError};
use virtio_blk::{BlkConfig, BlkFeatures};

use crate::common::*;

/// Checks that the disk was not accessed, and still works.
fn assert_unharmed(machine: &mut Machine) {
    assert_eq!(machine.disk.asked, []);
    assert_eq!(machine.request(IN, 1, 512), (OK, 513));
    machine.disk.asked.clear();
}

#[test]
fn sectors_past_the_end_are_rejected() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    for kind in [IN, OUT] {
        for sector in [63, 64, 1 << 40, u64::MAX, u64::MAX - 1] {
            assert_eq!(machine.request(kind, sector, 1024).0, ERROR, "{sector}");
        }
    }
    assert_eq!(machine.blk.counts().refused, 10);
    assert_unharmed(&mut machine);
}

#[test]
fn sectors_beyond_a_shrunk_disk_are_rejected() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(2 * SECTORS));
    assert_eq!(machine.request(IN, 64, 512).0, ERROR);
    assert_unharmed(&mut machine);
}

#[test]
fn partial_sectors_are_rejected() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    for length in [1, 511, 513] {
        assert_eq!(machine.request(IN, 0, length), (ERROR, 0));
        assert_eq!(machine.request(OUT, 0, length), (ERROR, 1));
    }
    assert_unharmed(&mut machine);
}

#[test]
fn wrong_data_direction_is_rejected() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    let header = segment(HEADER, 16);
    let data = segment(DATA, 512);
    let status = segment(STATUS, 1);
    for kind in [IN, OUT] {
        let answer = machine.send((kind, 0), &[header, data], &[data, status]);
        assert_eq!(answer.0, ERROR);
    }
    assert_unharmed(&mut machine);
}

#[test]
fn short_or_missing_header_is_rejected() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    let status = segment(STATUS, 1);
    let short = segment(HEADER, 15);
    assert_eq!(machine.send((OUT, 0), &[short], &[status]), (ERROR, 1));
    assert_eq!(machine.send((OUT, 0), &[], &[status]), (ERROR, 1));
    assert_unharmed(&mut machine);
}

#[test]
fn request_without_a_status_byte_is_rejected() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    let parts = [segment(HEADER, 16), segment(DATA, 512)];
    assert_eq!(machine.send((OUT, 0), &parts, &[]), (UNTOUCHED, 0));
    assert_eq!(machine.blk.counts().malformed, 1);
    assert_unharmed(&mut machine);
}

#[test]
fn buffers_outside_memory_are_rejected() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    let (header, status) = (segment(HEADER, 16), segment(STATUS, 1));
    let nowhere = segment(0xfebc_0000, 512);
    assert_eq!(
        machine.send((IN, 0), &[header], &[nowhere, status]),
        (ERROR, 0)
    );
    assert_eq!(
        machine.send((OUT, 0), &[header, nowhere], &[status]),
        (ERROR, 1)
    );
    assert_eq!(machine.send((OUT, 0), &[nowhere], &[status]), (ERROR, 1));
    assert_eq!(machine.disk.asked, [("read", 0, 1)], "never written");
    machine.disk.asked.clear();
    let lost = segment(0xfebc_0000, 1);
    assert_eq!(machine.send((FLUSH, 0), &[header], &[lost]), (UNTOUCHED, 0));
    assert_eq!(machine.blk.counts().malformed, 1);
    machine.disk.asked.clear();
    assert_unharmed(&mut machine);
}

#[test]
fn more_buffers_than_seg_max_are_rejected() {
    let memory = memory();
    let mut config = BlkConfig::new(SECTORS);
    config.segments_max = 2;
    let parts: Vec<_> = (0..3).map(|at| segment(DATA + at * 512, 512)).collect();
    let header = segment(HEADER, 16);
    // The status byte is not data, and neither is a header that is in the same buffer as data.
    let answer = [&parts[..2], &[segment(STATUS, 1)]].concat();
    let joined = [segment(HEADER, 16 + 512), parts[0]];
    let too_many = [parts, vec![segment(STATUS, 1)]].concat();
    let mut machine = Machine::new(&memory, config.clone());
    assert_eq!(machine.send((IN, 0), &[header], &too_many).0, ERROR);
    assert_unharmed(&mut machine);
    assert_eq!(machine.send((IN, 0), &[header], &answer).0, OK);
    let status = [segment(STATUS, 1)];
    assert_eq!(machine.send((OUT, 0), &joined, &status).0, OK);
    // Without the feature, the driver cannot know the limit.
    let mut machine = Machine::with_features(&memory, config, BlkFeatures::FLUSH);
    assert_eq!(machine.send((IN, 0), &[header], &too_many).0, OK);
}

#[test]
fn buffers_longer_than_size_max_are_rejected() {
    let memory = memory();
    let mut config = BlkConfig::new(SECTORS);
    config.segment_bytes_max = Some(1024);
    let mut machine = Machine::new(&memory, config);
    assert_eq!(machine.request(IN, 0, 1536).0, ERROR);
    assert_eq!(machine.request(OUT, 0, 1536).0, ERROR);
    assert_unharmed(&mut machine);
    assert_eq!(machine.request(IN, 0, 1024).0, OK);
}

/// Requests that modify a read-only disk must fail without writing any data (5.2.6.2).
#[test]
fn read_only_disk_rejects_every_change() {
    let memory = memory();
    let mut config = BlkConfig::new(SECTORS);
    config.read_only = true;
    let mut machine = Machine::new(&memory, config);
    assert!(machine.blk.offered().contains(BlkFeatures::RO));
    assert_eq!(machine.request(OUT, 0, 512), (ERROR, 1));
    assert_eq!(machine.ranges(WRITE_ZEROES, &[(0, 1, 0)]), ERROR);
    assert_eq!(machine.ranges(DISCARD, &[(0, 1, 0)]), ERROR);
    assert_unharmed(&mut machine);
}

/// A request with unknown flags must complete with `VIRTIO_BLK_S_UNSUPP` (5.2.6.2).
#[test]
fn unknown_flags_are_unsupported() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    assert_eq!(machine.ranges(DISCARD, &[(0, 1, 1)]), UNSUPPORTED);
    assert_eq!(machine.ranges(DISCARD, &[(0, 1, 2)]), UNSUPPORTED);
    let second = [(0, 1, 1), (0, 1, 1 << 31)];
    assert_eq!(machine.ranges(WRITE_ZEROES, &second), UNSUPPORTED);
    assert_eq!(machine.blk.counts().unsupported, 3);
    assert_unharmed(&mut machine);
}

#[test]
fn too_long_or_too_many_ranges_are_rejected() {
    let memory = memory();
    let mut config = BlkConfig::new(SECTORS);
    config.range_sectors_max = 8;
    config.ranges_max = 2;
    let mut machine = Machine::new(&memory, config);
    for kind in [DISCARD, WRITE_ZEROES] {
        let one = (0, 8, 0);
        assert_eq!(machine.ranges(kind, &[(0, 9, 0)]), ERROR);
        assert_eq!(machine.ranges(kind, &[one; 3]), ERROR);
        assert_eq!(machine.ranges(kind, &[]), ERROR);
        assert_eq!(machine.ranges(kind, &[one, (57, 8, 0)]), ERROR, "the end");
        assert_eq!(machine.ranges(kind, &[one, (u64::MAX, 2, 0)]), ERROR);
        assert_eq!(machine.request(kind, 0, 15).0, ERROR);
        assert_unharmed(&mut machine);
        assert_eq!(machine.ranges(kind, &[one; 2]), OK);
        machine.disk.asked.clear();
    }
}

#[test]
fn unknown_or_unnegotiated_requests_are_unsupported() {
    let memory = memory();
    let config = BlkConfig::new(SECTORS);
    let mut machine = Machine::with_features(&memory, config, BlkFeatures::FLUSH);
    // SCSI commands, lifetime, secure erase, zones; and requests that require a feature.
    for kind in [
        2,
        3,
        10,
        14,
        15,
        16,
        18,
        26,
        u32::MAX,
        DISCARD,
        WRITE_ZEROES,
    ] {
        assert_eq!(machine.request(kind, 0, 0), (UNSUPPORTED, 1), "{kind}");
    }
    assert_unharmed(&mut machine);
}

#[test]
fn wrong_serial_buffer_length_is_rejected() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    for length in [0, 19, 21, 512] {
        assert_eq!(machine.request(GET_ID, 0, length).0, ERROR);
    }
    assert_unharmed(&mut machine);
}

#[test]
fn disk_io_errors_fail_the_request() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    machine.disk.fails = true;
    for kind in [IN, OUT] {
        assert_eq!(machine.request(kind, 0, 512).0, ERROR);
    }
    assert_eq!(machine.request(FLUSH, 0, 0).0, ERROR);
    assert_eq!(machine.ranges(DISCARD, &[(0, 1, 0)]), ERROR);
    assert_eq!(machine.ranges(WRITE_ZEROES, &[(0, 1, 0)]), ERROR);
    assert_eq!(machine.blk.counts().disk_errors, 5);
    let error = machine.blk.take_error().unwrap();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    assert!(machine.blk.take_error().is_none());
}

/// 2.7.4: readable buffers must come first. The queue is broken, and the device needs a reset.
#[test]
fn a_malformed_chain_breaks_the_queue() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    // A writable descriptor followed by a readable one.
    let flags = 1_u64 << 32 | 2 << 32 | 1 << 48;
    memory
        .write_obj([STATUS, 1 | flags], GuestAddress(0x1000))
        .unwrap();
    memory
        .write_obj([HEADER, 16], GuestAddress(0x1010))
        .unwrap();
    let ring = machine.queue.config().config().driver;
    memory.write_obj(1_u16, GuestAddress(ring + 2)).unwrap();
    let source = ChainError::ReadableAfterWritable;
    for _ in 0..2 {
        let served = machine
            .blk
            .process(&mut machine.queue, &memory, &mut machine.disk);
        assert_eq!(served, Err(QueueError::Chain { head: 0, source }));
    }
}
