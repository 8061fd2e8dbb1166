//! Tests of snapshot mode, in which writes go to an in-memory overlay.

use std::fs;
use std::io::ErrorKind;

use disk_image::{Access, BLOCK, Block, DiskImage, InvalidBlock, Options};

use crate::common::*;

fn read_all(disk: &DiskImage) -> Vec<u8> {
    let length = usize::try_from(disk.sectors() * 512).unwrap();
    let mut bytes = vec![0xee; length];
    disk.read(0, &mut bytes).unwrap();
    bytes
}

/// Applies writes of varying length and position to both the disk and a `Vec`, and compares the
/// results.
#[test]
fn snapshot_overlays_writes_on_image() {
    let dir = TestDir::new();
    let mut expected = sectors(101);
    let path = dir.file("disk.img", &expected);
    let mut disk = DiskImage::open(&path, Access::Snapshot).unwrap();
    let mut step = 1_usize;
    for round in 0..400_usize {
        step = step * 75 % 65_537;
        let first = step % 101;
        let count = 1 + step / 101 % (101 - first).min(20);
        let range = first * 512..(first + count) * 512;
        let (sector, sectors) = (first as u64, count as u64);
        if round % 5 == 0 {
            disk.write_zeroes(sector, sectors, true).unwrap();
            expected[range.clone()].fill(0);
        } else {
            let byte = u8::try_from(round % 256).unwrap();
            expected[range.clone()].fill(byte);
            disk.write(sector, &expected[range.clone()]).unwrap();
        }
        let mut data = vec![0xee; range.len()];
        disk.read(sector, &mut data).unwrap();
        assert!(data == expected[range]);
        if round % 50 == 3 {
            assert!(read_all(&disk) == expected);
        }
    }
    assert!(read_all(&disk) == expected);
    disk.flush().unwrap();
    assert_eq!(fs::read(&path).unwrap(), sectors(101));
}

#[test]
fn overlay_can_be_restored_twice() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(64));
    let mut disk = DiskImage::open(&path, Access::Snapshot).unwrap();
    disk.write(3, &[7; 512]).unwrap();
    disk.write(60, &[8; 2048]).unwrap();
    let saved: Vec<(u64, Block)> = disk
        .overlay_blocks()
        .map(|(at, block)| (at, *block))
        .collect();
    let first_sectors: Vec<_> = saved.iter().map(|(sector, _)| *sector).collect();
    assert_eq!(first_sectors, [0, 56]);
    let mut restored_disks = [0, 1].map(|_| DiskImage::open(&path, Access::Snapshot).unwrap());
    for (byte, restored) in (0..).zip(&mut restored_disks) {
        restored.write(30, &[1; 512]).unwrap();
        restored
            .restore(saved.iter().map(|(at, block)| (*at, block)))
            .unwrap();
        assert_eq!(read_all(restored), read_all(&disk));
        restored.write(3, &[byte; 512]).unwrap();
    }
    let mut data = [0; 512];
    for (byte, restored) in (0..).zip(&restored_disks) {
        restored.read(3, &mut data).unwrap();
        assert_eq!(data, [byte; 512], "each has writes of its own");
    }
}

#[test]
fn fork_inherits_overlay() {
    let mut disk = DiskImage::from(sectors(16));
    disk.write(1, &[1; 512]).unwrap();
    let mut fork = disk.fork().unwrap();
    fork.write(2, &[2; 512]).unwrap();
    disk.write(1, &[3; 512]).unwrap();
    let (ours, theirs) = (read_all(&disk), read_all(&fork));
    assert_eq!(
        (ours[512], ours[1024]),
        (3, 2_u8),
        "sector 2 begins with its number"
    );
    assert_eq!((theirs[512], theirs[1024], theirs[1028]), (1, 2, 2));
    assert_eq!(ours[1028], 0x11);
}

#[test]
fn discard_frees_memory_without_allocating() {
    let mut disk = DiskImage::from(vec![1; 64 * 512]);
    disk.write(8, &[2; 8 * 512]).unwrap();
    disk.discard(0, 64).unwrap();
    assert_eq!(disk.overlay_blocks().count(), 1);
    let bytes = read_all(&disk);
    assert_eq!((bytes[7 * 512], bytes[8 * 512], bytes[16 * 512]), (1, 0, 1));
    disk.write(8, &[2; 8 * 512]).unwrap();
    disk.discard(9, 7).unwrap();
    assert_eq!(read_all(&disk)[10 * 512], 2, "no whole block");
}

#[test]
fn overlay_memory_is_bounded() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(64));
    let mut options = Options::from(Access::Snapshot);
    options.memory_max = 2 * BLOCK as u64;
    let mut disk = DiskImage::open(&path, options).unwrap();
    disk.write(0, &[1; 2 * BLOCK]).unwrap();
    disk.write(1, &[2; 512]).unwrap();
    for result in [disk.write(16, &[3; 512]), disk.write(16, &[3; BLOCK])] {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::StorageFull);
    }
    assert_eq!(read_all(&disk)[16 * 512..], sectors(64)[16 * 512..]);
}

#[test]
fn restore_rejects_invalid_blocks() {
    let mut disk = DiskImage::from(sectors(12));
    let block = [0; BLOCK];
    for sector in [16, 4, u64::MAX] {
        let refused = disk.restore([(sector, &block)]);
        assert_eq!(
            refused,
            Err(InvalidBlock {
                sector,
                sectors: 12
            })
        );
    }
    assert_eq!(disk.restore([(8, &block)]), Ok(()));
    assert_eq!(read_all(&disk)[8 * 512..], [0; 4 * 512]);
}

#[test]
fn disk_moves_between_threads() {
    let disk = DiskImage::from(sectors(1));
    let text = std::thread::spawn(move || format!("{disk:?}")).join();
    let expected = "DiskImage { access: Snapshot, format: Raw, sectors: 1, written: Some(0), .. }";
    assert_eq!(text.unwrap(), expected);
}
