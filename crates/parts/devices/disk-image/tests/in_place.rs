//! Raw files that are written in place or read-only.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;

use disk_image::{Access, DiskImage, Format, Options};

use crate::common::*;

#[test]
fn a_file_is_read_and_written_in_place() {
    let dir = TestDir::new();
    let mut expected = sectors(64);
    let path = dir.file("disk.img", &expected);
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    assert_eq!((disk.sectors(), disk.format()), (64, Format::Raw));
    let mut data = [0; 1024];
    disk.read(62, &mut data).unwrap();
    assert_eq!(data, expected[62 * 512..]);
    disk.write(7, &[9; 1536]).unwrap();
    expected[7 * 512..10 * 512].fill(9);
    disk.flush().unwrap();
    assert_eq!(fs::read(&path).unwrap(), expected);
    assert!(disk.fork().is_none(), "two would write one file");
    assert_eq!(disk.overlay_blocks().count(), 0);
}

#[test]
fn out_of_range_and_partial_sector_io_fails() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(8));
    for access in [Access::Write, Access::Snapshot] {
        let mut disk = DiskImage::open(&path, access).unwrap();
        for (sector, length) in [(8, 512), (7, 1024), (u64::MAX, 512), (0, 100), (1 << 60, 0)] {
            let mut data = vec![0; length];
            let error = disk.read(sector, &mut data).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{sector} {length}");
            assert!(disk.write(sector, &data).is_err());
        }
        assert!(disk.discard(7, 2).is_err() && disk.write_zeroes(u64::MAX, 2, true).is_err());
        assert!(disk.discard(8, 0).is_ok() && disk.write_zeroes(8, 0, true).is_ok());
    }
    assert_eq!(fs::read(&path).unwrap(), sectors(8));
}

#[test]
fn discard_punches_holes_that_read_as_zeros() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &vec![1; 1 << 20]);
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    disk.flush().unwrap();
    let blocks = fs::metadata(&path).unwrap().blocks();
    disk.discard(8, 1024).unwrap();
    disk.write_zeroes(1100, 5, false).unwrap();
    disk.write_zeroes(1200, 5, true).unwrap();
    disk.flush().unwrap();
    let mut expected = vec![1; 1 << 20];
    for (from, to) in [(8, 1032), (1100, 1105), (1200, 1205)] {
        expected[from * 512..to * 512].fill(0);
    }
    assert!(fs::read(&path).unwrap() == expected);
    // On a file system without holes, the number of blocks does not change.
    let after = fs::metadata(&path).unwrap().blocks();
    assert!(
        after == blocks - 1024 || after >= blocks,
        "{after} {blocks}"
    );
}

#[test]
fn partial_last_sector_is_zero_padded() {
    let dir = TestDir::new();
    let bytes = &sectors(3)[..1030];
    let path = dir.file("disk.img", bytes);
    let mut padded = [0; 512];
    padded[..6].copy_from_slice(&bytes[1024..]);
    for access in [Access::Read, Access::Snapshot, Access::Write] {
        let mut disk = DiskImage::open(&path, access).unwrap();
        let mut data = [1; 512];
        disk.read(2, &mut data).unwrap();
        assert_eq!((disk.sectors(), data), (3, padded));
        if access != Access::Read {
            disk.write(2, &[5; 512]).unwrap();
            disk.read(2, &mut data).unwrap();
            assert_eq!(data, [5; 512]);
        }
    }
    assert_eq!(fs::read(&path).unwrap().len(), 1536, "written in place");
}

#[test]
fn read_only_disk_rejects_writes() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(8));
    let mut disk = DiskImage::open(&path, Access::Read).unwrap();
    let refused = [
        disk.write(0, &[0; 512]),
        disk.discard(0, 1),
        disk.write_zeroes(0, 1, false),
    ];
    for result in refused {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    }
    disk.flush().unwrap();
    assert_eq!(fs::read(&path).unwrap(), sectors(8));
}

#[test]
fn truncated_file_gives_io_errors() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(8));
    let disk = DiskImage::open(&path, Access::Read).unwrap();
    fs::write(&path, [0; 700]).unwrap();
    let mut data = [0; 512];
    assert!(disk.read(0, &mut data).is_ok());
    let error = disk.read(1, &mut data).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::UnexpectedEof);
}

/// A guest that could write a qcow2 header could name any host file as its backing file.
#[test]
fn probed_raw_image_rejects_qcow2_header() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(8));
    let mut header = [0; 512];
    header[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    let error = disk.write(0, &header).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    disk.write(1, &header).unwrap();
    drop(disk);
    let mut options = Options::from(Access::Write);
    options.format = Some(Format::Raw);
    let mut disk = DiskImage::open(&path, options).unwrap();
    disk.write(0, &header).unwrap();
    drop(disk);
    assert_eq!(DiskImage::open(&path, options).unwrap().sectors(), 8);
    let mut snapshot = DiskImage::from(sectors(8));
    snapshot.write(0, &header).unwrap();
}
