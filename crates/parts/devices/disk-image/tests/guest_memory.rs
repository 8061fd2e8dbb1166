//! Transfers to and from guest memory must match buffered ones.

use disk_image::vm_memory::bitmap::{AtomicBitmap, Bitmap};
use disk_image::vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryMmap};
use disk_image::{Access, DiskImage};

use crate::common::*;

type Memory = GuestMemoryMmap<AtomicBitmap>;

const LENGTH: usize = 0x3_0000;

fn memory() -> Memory {
    Memory::from_ranges(&[(GuestAddress(0), LENGTH)]).unwrap()
}

fn read(disk: &DiskImage, sector: u64, length: usize) -> Vec<u8> {
    let memory = memory();
    memory
        .write_slice(&[0xee; LENGTH], GuestAddress(0))
        .unwrap();
    let slice = memory.get_slice(GuestAddress(0x1000), length).unwrap();
    disk.read_volatile(sector, &slice).unwrap();
    let mut bytes = vec![0; length];
    memory.read_slice(&mut bytes, GuestAddress(0x1000)).unwrap();
    bytes
}

#[test]
fn raw_files_and_snapshots_are_read_into_guest_memory() {
    let dir = TestDir::new();
    // The last sector is incomplete.
    let content: Vec<u8> = (0..192).flat_map(|sector| [sector; 512]).collect();
    let path = dir.file("disk.img", &content[..content.len() - 100]);
    let mut disk = DiskImage::open(&path, Access::Snapshot).unwrap();
    for written in [false, true] {
        if written {
            disk.write(3, &[0xaa; 512]).unwrap();
        }
        for (sector, length) in [(0, 512), (2, 0x1_1000), (disk.sectors() - 2, 1024)] {
            let mut expected = vec![0; length];
            disk.read(sector, &mut expected).unwrap();
            assert_eq!(read(&disk, sector, length), expected, "{sector} {length}");
        }
    }
}

#[test]
fn host_writes_mark_pages_dirty() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &[1; 4096]);
    let disk = DiskImage::open(&path, Access::Read).unwrap();
    let memory = memory();
    let slice = memory.get_slice(GuestAddress(0x1000), 0x2000).unwrap();
    let part = slice.subslice(0x1000, 512).unwrap();
    disk.read_volatile(0, &part).unwrap();
    let pages = [0, 0x1000].map(|page| slice.bitmap().dirty_at(page));
    assert_eq!(pages, [false, true]);
}

#[test]
fn write_volatile_writes_file_and_validates_requests() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &[0; 4096]);
    let mut disk = DiskImage::open(&path, Access::Write).unwrap();
    let memory = memory();
    memory.write_slice(b"QFI\xfb", GuestAddress(0)).unwrap();
    let slice = memory.get_slice(GuestAddress(0), 1024).unwrap();
    disk.write_volatile(2, &slice).unwrap();
    assert!(disk.write_volatile(0, &slice).is_err(), "a qcow2 header");
    assert!(disk.write_volatile(7, &slice).is_err(), "beyond the end");
    let file = std::fs::read(&path).unwrap();
    assert_eq!(
        (&file[1024..1028], &file[..4]),
        (&b"QFI\xfb"[..], &[0; 4][..])
    );
}
