//! The configuration, compared with the kernel's structure.

use std::mem::offset_of;

use virtio_bindings::virtio_blk::{self as kernel, virtio_blk_config as Kernel};
use virtio_blk::{BlkConfig, BlkFeatures, Topology, VirtioBlk};

fn config() -> BlkConfig {
    let mut config = BlkConfig::new(0x0123_4567_89ab);
    config.block_size = 4096;
    config.topology = Topology {
        physical_block_exponent: 1,
        alignment_offset: 2,
        transfer_min: 0x304,
        transfer_best: 0x0506_0708,
    };
    config.queues = 0x90a;
    config.segments_max = 62;
    config.segment_bytes_max = Some(0x1_0000);
    config.range_sectors_max = 0x0b0c_0d0e;
    config.ranges_max = 15;
    config.discard_alignment = 64;
    config
}

fn read_config_field(blk: &VirtioBlk, offset: usize, length: usize) -> u64 {
    let mut bytes = [0; 8];
    blk.read_config(offset as u64, &mut bytes[..length]);
    u64::from_le_bytes(bytes)
}

#[test]
fn config_layout_matches_linux() {
    let blk = VirtioBlk::new(config());
    // In the kernel, the topology is not a separate structure.
    let fields = [
        (offset_of!(Kernel, capacity), 8, 0x0123_4567_89ab),
        (offset_of!(Kernel, size_max), 4, 0x1_0000),
        (offset_of!(Kernel, seg_max), 4, 62),
        (offset_of!(Kernel, geometry), 4, 0),
        (offset_of!(Kernel, blk_size), 4, 4096),
        (offset_of!(Kernel, physical_block_exp), 1, 1),
        (offset_of!(Kernel, alignment_offset), 1, 2),
        (offset_of!(Kernel, min_io_size), 2, 0x304),
        (offset_of!(Kernel, opt_io_size), 4, 0x0506_0708),
        (offset_of!(Kernel, wce), 1, 1),
        (offset_of!(Kernel, unused), 1, 0),
        (offset_of!(Kernel, num_queues), 2, 0x90a),
        (offset_of!(Kernel, max_discard_sectors), 4, 0x0b0c_0d0e),
        (offset_of!(Kernel, max_discard_seg), 4, 15),
        (offset_of!(Kernel, discard_sector_alignment), 4, 64),
        (offset_of!(Kernel, max_write_zeroes_sectors), 4, 0x0b0c_0d0e),
        (offset_of!(Kernel, max_write_zeroes_seg), 4, 15),
        (offset_of!(Kernel, write_zeroes_may_unmap), 1, 1),
        (offset_of!(Kernel, unused1), 3, 0),
    ];
    for (offset, length, value) in fields {
        assert_eq!(
            read_config_field(&blk, offset, length),
            value,
            "at {offset}"
        );
    }
    let end = offset_of!(Kernel, max_secure_erase_sectors);
    assert_eq!(VirtioBlk::CONFIG_LENGTH, end as u64);
    assert_eq!(read_config_field(&blk, end - 1, 8), 0, "past the end");
    let mut bytes = [7; 4];
    blk.read_config(u64::MAX, &mut bytes);
    assert_eq!(bytes, [0; 4]);
}

#[test]
fn feature_bits_match_linux() {
    for (feature, bit) in [
        (BlkFeatures::SIZE_MAX, kernel::VIRTIO_BLK_F_SIZE_MAX),
        (BlkFeatures::SEG_MAX, kernel::VIRTIO_BLK_F_SEG_MAX),
        (BlkFeatures::RO, kernel::VIRTIO_BLK_F_RO),
        (BlkFeatures::BLK_SIZE, kernel::VIRTIO_BLK_F_BLK_SIZE),
        (BlkFeatures::FLUSH, kernel::VIRTIO_BLK_F_FLUSH),
        (BlkFeatures::TOPOLOGY, kernel::VIRTIO_BLK_F_TOPOLOGY),
        (BlkFeatures::CONFIG_WCE, kernel::VIRTIO_BLK_F_CONFIG_WCE),
        (BlkFeatures::MQ, kernel::VIRTIO_BLK_F_MQ),
        (BlkFeatures::DISCARD, kernel::VIRTIO_BLK_F_DISCARD),
        (BlkFeatures::WRITE_ZEROES, kernel::VIRTIO_BLK_F_WRITE_ZEROES),
    ] {
        assert_eq!(feature.0, 1 << bit);
    }
}

#[test]
fn offered_features_match_disk() {
    let offered = |change: fn(&mut BlkConfig)| {
        let mut config = BlkConfig::new(8);
        change(&mut config);
        VirtioBlk::new(config).offered()
    };
    let usual = BlkFeatures::ALL
        .without(BlkFeatures::RO)
        .without(BlkFeatures::MQ)
        .without(BlkFeatures::SIZE_MAX);
    assert_eq!(offered(|_| {}), usual);
    assert_eq!(offered(|c| c.queues = 2), usual.with(BlkFeatures::MQ));
    let limited = offered(|c| c.segment_bytes_max = Some(4096));
    assert_eq!(limited, usual.with(BlkFeatures::SIZE_MAX));
    let read_only = offered(|c| c.read_only = true);
    assert!(read_only.contains(BlkFeatures::RO) && !read_only.contains(BlkFeatures::DISCARD));
    let unknown = offered(|c| c.features = BlkFeatures(u64::MAX));
    assert_eq!(unknown, usual.with(BlkFeatures::ACCESS_PLATFORM));
}

#[test]
fn unoffered_features_are_rejected() {
    let mut config = BlkConfig::new(8);
    config.features = config.features.with(BlkFeatures::ACCESS_PLATFORM);
    let mut blk = VirtioBlk::new(config);
    let good = BlkFeatures::VERSION_1.with(BlkFeatures::ACCESS_PLATFORM);
    assert!(!blk.negotiate(BlkFeatures::VERSION_1), "6.1");
    assert!(!blk.negotiate(BlkFeatures::ACCESS_PLATFORM), "legacy");
    assert!(!blk.negotiate(good.with(BlkFeatures::RO)));
    assert_eq!(blk.features(), BlkFeatures::default());
    assert!(blk.negotiate(good));
    assert_eq!(blk.features(), good);
}

#[test]
fn only_writeback_field_is_writable() {
    let mut blk = VirtioBlk::new(BlkConfig::new(8));
    let cache = |blk: &VirtioBlk| read_config_field(blk, 32, 1);
    let chosen = BlkFeatures::VERSION_1.with(BlkFeatures::FLUSH);
    assert!(blk.negotiate(chosen));
    blk.write_config(32, &[0]);
    assert_eq!(cache(&blk), 1, "not negotiated");
    assert!(blk.negotiate(chosen.with(BlkFeatures::CONFIG_WCE)));
    blk.write_config(0, &[9; 32]);
    blk.write_config(33, &[0; 8]);
    blk.write_config(u64::MAX, &[0]);
    assert_eq!((read_config_field(&blk, 0, 8), cache(&blk)), (8, 1));
    blk.write_config(30, &[5, 5, 0, 5]);
    assert_eq!(cache(&blk), 0);
    blk.reset();
    assert_eq!(cache(&blk), 1);
}

#[test]
fn disk_can_be_resized() {
    let mut blk = VirtioBlk::new(BlkConfig::new(8));
    assert!(!blk.set_sectors(8));
    assert!(blk.set_sectors(16));
    assert_eq!(read_config_field(&blk, 0, 8), 16);
}

#[test]
#[should_panic(expected = "a power of two of at least 512 bytes")]
fn block_size_must_be_at_least_one_sector() {
    let mut config = BlkConfig::new(8);
    config.block_size = 256;
    let _ = VirtioBlk::new(config);
}
