//! The effect of each request.

use virtio_blk::{BlkConfig, BlkFeatures, Disk, SECTOR};

use crate::common::*;

#[test]
fn sectors_are_read_and_written() {
    let memory = memory();
    for extra in [
        BlkFeatures::EVENT_IDX,
        BlkFeatures::RING_PACKED,
        BlkFeatures::IN_ORDER,
    ] {
        let features = BlkFeatures::FLUSH.with(extra);
        let mut machine = Machine::with_features(&memory, BlkConfig::new(SECTORS), features);
        assert_eq!(machine.request(IN, 5, 1024), (OK, 1025));
        assert_eq!(machine.get(DATA, 1024), [[5; 512], [6; 512]].concat());
        machine.put(DATA, &[0xaa; 1536]);
        assert_eq!(machine.request(OUT, 61, 1536), (OK, 1));
        assert_eq!(machine.disk.bytes[61 * SECTOR..], [0xaa; 1536]);
        assert_eq!(machine.disk.bytes[61 * SECTOR - 1], 60);
        assert_eq!(machine.request(IN, 63, 512), (OK, 513), "the last");
        assert_eq!(machine.request(IN, 64, 0), (OK, 1), "nothing, at the end");
        let counts = *machine.blk.counts();
        assert_eq!((counts.reads, counts.read_bytes), (3, 1536));
        assert_eq!((counts.writes, counts.written_bytes), (1, 1536));
    }
}

/// 2.7.4: a device must not assume a particular arrangement of descriptors.
#[test]
fn request_may_be_split_at_any_byte() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    // The header is split into three parts, the last of which also contains the first data bytes.
    let bytes: Vec<u8> = (0..=255).cycle().take(1024).collect();
    machine.put(HEADER + 16, &bytes);
    let parts = [
        segment(HEADER, 3),
        segment(HEADER + 3, 8),
        segment(HEADER + 11, 6),
        segment(HEADER + 17, 1023),
    ];
    let status = segment(STATUS, 1);
    assert_eq!(machine.send((OUT, 8), &parts, &[status]), (OK, 1));
    assert_eq!(machine.disk.bytes[8 * SECTOR..10 * SECTOR], bytes);
    // Data and status share a buffer, after a single byte of data.
    let parts = [segment(STATUS - 2000, 1), segment(STATUS - 1023, 1024)];
    let header = segment(HEADER, 16);
    assert_eq!(machine.send((IN, 8), &[header], &parts), (OK, 1025));
    assert_eq!(machine.get(STATUS - 2000, 1), bytes[..1]);
    assert_eq!(machine.get(STATUS - 1023, 1023), bytes[1..]);
}

#[test]
fn large_requests_are_chunked() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(2048));
    machine.disk.bytes = (0..2048 * SECTOR)
        .map(|at| u8::try_from(at / SECTOR % 251).unwrap())
        .collect();
    let length = 1500 * 512;
    assert_eq!(machine.request(IN, 100, length), (OK, length + 1));
    let length = usize::try_from(length).unwrap();
    let expected = &machine.disk.bytes[100 * SECTOR..100 * SECTOR + length];
    assert_eq!(machine.get(DATA, length), expected);
    let asked = [("read", 100, 512), ("read", 612, 512), ("read", 1124, 476)];
    assert_eq!(machine.disk.asked, asked);
}

/// The disk is read once, even if the driver's data is spread over many pages.
#[test]
fn request_with_many_buffers_causes_one_disk_read() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    let mut parts: Vec<_> = (0..8)
        .map(|page| segment(DATA + 0x2000 * page, 512))
        .collect();
    parts.push(segment(STATUS, 1));
    let header = segment(HEADER, 16);
    assert_eq!(machine.send((IN, 1), &[header], &parts), (OK, 4097));
    assert_eq!(machine.disk.asked, [("read", 1, 8)]);
    assert_eq!(machine.get(DATA + 0x2000 * 7, 512), [8; 512]);
}

#[test]
fn serial_is_zero_padded_or_truncated_to_20_bytes() {
    let memory = memory();
    for (serial, id) in [
        ("disk-1", *b"disk-1\0\0\0\0\0\0\0\0\0\0\0\0\0\0"),
        ("12345678901234567890123", *b"12345678901234567890"),
    ] {
        let mut config = BlkConfig::new(SECTORS);
        config.serial = serial.into();
        let mut machine = Machine::new(&memory, config);
        assert_eq!(machine.request(GET_ID, 0, 20), (OK, 21));
        assert_eq!(machine.get(DATA, 20), id);
    }
}

#[test]
fn ranges_are_discarded_and_zeroed() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    assert_eq!(machine.ranges(DISCARD, &[(0, 8, 0), (60, 4, 0)]), OK);
    assert_eq!(machine.ranges(WRITE_ZEROES, &[(2, 40, 0), (50, 1, 1)]), OK);
    let asked = [
        ("discard", 0, 8),
        ("discard", 60, 4),
        ("zero", 2, 40),
        ("unmap", 50, 1),
    ];
    assert_eq!(machine.disk.asked, asked);
    let zeros = |sector: usize| machine.disk.bytes[sector * SECTOR..][..SECTOR] == [0; SECTOR];
    let zeroed: Vec<_> = (1..64).filter(|sector| zeros(*sector)).collect();
    assert_eq!(zeroed, (2..42).chain([50]).collect::<Vec<_>>());
    let counts = machine.blk.counts();
    assert_eq!((counts.discards, counts.write_zeroes), (1, 1));
}

/// 5.2.6.2: the three cases in which a completed write must be durable.
#[test]
fn writes_are_flushed_unless_driver_uses_write_back_mode() {
    let memory = memory();
    let with = |features| Machine::with_features(&memory, BlkConfig::new(SECTORS), features);
    let asked = |machine: &mut Machine| {
        machine.disk.asked.clear();
        assert_eq!(machine.request(OUT, 0, 512), (OK, 1));
        machine.disk.asked.len()
    };
    assert_eq!(asked(&mut with(BlkFeatures::VERSION_1)), 2, "cannot flush");
    assert_eq!(asked(&mut with(BlkFeatures::CONFIG_WCE)), 2, "5.2.5.2");
    let mut machine = with(BlkFeatures::FLUSH.with(BlkFeatures::CONFIG_WCE));
    assert_eq!(asked(&mut machine), 1);
    assert_eq!(machine.request(FLUSH, 0, 0), (OK, 1));
    assert_eq!(machine.disk.asked.last(), Some(&("flush", 0, 0)));
    machine.blk.write_config(32, &[0]);
    assert_eq!(asked(&mut machine), 2, "write-through");
    machine.blk.write_config(32, &[1]);
    assert_eq!(asked(&mut machine), 1);
    let mut config = BlkConfig::new(SECTORS);
    config.features = config.features.without(BlkFeatures::FLUSH);
    let mut machine = Machine::with_features(&memory, config, BlkFeatures::VERSION_1);
    assert!(!machine.blk.offered().contains(BlkFeatures::CONFIG_WCE));
    assert_eq!(asked(&mut machine), 1, "a disk that promises nothing");
}

#[test]
fn disk_works_as_trait_object() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    let mut disk: Box<dyn Disk> = Box::new(vec![0; 64 * SECTOR]);
    let served = machine
        .blk
        .process(&mut machine.queue, &memory, disk.as_mut());
    assert!(served.is_ok());
}

/// A direct header, then a table that is longer than the queue and has empty buffers throughout.
#[test]
fn request_may_mix_descriptors_and_contain_empty_buffers() {
    use virtio_blk::virtqueue::internal::descriptor::{INDIRECT, NEXT, SplitDescriptor, WRITE};
    use virtio_blk::virtqueue::testing;

    const TABLE: u64 = 0x8000;
    let memory = memory();
    let mut machine = Machine::new(&memory, BlkConfig::new(SECTORS));
    let config = *machine.queue.config();
    let encode = |address, length, flags, next| {
        SplitDescriptor {
            address,
            length,
            flags,
            next,
        }
        .encode()
    };
    let mut table: Vec<_> = (1..=100)
        .map(|next| encode(0, 0, NEXT | WRITE, next))
        .collect();
    table[50] = encode(DATA, 512, NEXT | WRITE, 51);
    table[98] = encode(STATUS, 1, NEXT | WRITE, 99);
    table[99] = encode(0, 0, WRITE, 0);
    let direct = [
        encode(HEADER, 16, NEXT, 1),
        encode(TABLE, 1600, INDIRECT, 0),
        encode(0, 0, 0, 0),
    ];
    testing::write_descriptors(&memory, TABLE, &table);
    testing::write_descriptors(&memory, config.config().descriptors, &direct);
    machine.put(HEADER, &header_bytes(IN, 7));
    machine.put(STATUS, &[0xee]);
    for head in [2, 0] {
        testing::make_available(&memory, &config, head);
    }
    let served = machine
        .blk
        .process(&mut machine.queue, &memory, &mut machine.disk);
    assert!(served.unwrap().is_due());
    assert_eq!(testing::used_elements(&memory, &config), [(2, 0), (0, 513)]);
    assert_eq!(
        (machine.get(DATA, 512), machine.get(STATUS, 1)),
        (vec![7; 512], vec![OK])
    );
}
