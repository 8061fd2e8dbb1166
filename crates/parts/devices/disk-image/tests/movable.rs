use disk_image::{Access, Disk, DiskImage, MovableImage};

use crate::common::{TestDir, sectors};

#[test]
fn image_ownership_passes_between_vms() {
    let dir = TestDir::new();
    let path = dir.file("disk.img", &sectors(8));
    let open = || DiskImage::open(&path, Access::Write);
    let mut source = MovableImage::new(open().unwrap());
    let mut destination = MovableImage::detached(8);
    let mut sector = [1; 512];
    source.write(2, &sector).unwrap();
    Disk::flush(&mut source).unwrap();
    assert!(open().is_err(), "it has one user");
    let error = destination.read(0, &mut sector).unwrap_err();
    assert_eq!(error.to_string(), "another machine has the disk's image");
    source.close();
    destination.open(open().unwrap()).unwrap();
    assert!(destination.is_open() && !source.is_open());
    destination.read(2, &mut sector).unwrap();
    assert_eq!(sector, [1; 512]);
    assert!(Disk::flush(&mut source).is_err());
}

#[test]
fn mismatched_image_is_rejected() {
    let image = DiskImage::from(vec![0; 1024]);
    let error = MovableImage::detached(2).open(image).unwrap_err();
    let text = "the image has 2 sectors for Snapshot, and the machine's disk has 2 for Write";
    assert_eq!(error.to_string(), text);
}

/// Calls every `Disk` method as a controller would, and returns the first three sectors.
fn use_as_controller(disk: &mut dyn Disk) -> Vec<u8> {
    assert_eq!(disk.sectors(), 32);
    disk.write(1, &[9; 512]).unwrap();
    disk.write_zeroes(0, 1, true).unwrap();
    disk.discard(8, 8).unwrap();
    disk.flush().unwrap();
    let mut all = vec![0; 3 * 512];
    disk.read(0, &mut all).unwrap();
    all
}

#[test]
fn disk_implementations_behave_identically() {
    let bytes = sectors(32);
    let expected = [&[0; 512], &[9; 512], &bytes[2 * 512..3 * 512]].concat();
    let mut image = DiskImage::from(bytes.clone());
    let mut movable = MovableImage::new(image.fork().unwrap());
    let mut memory = bytes;
    let disks: [&mut dyn Disk; 3] = [&mut image, &mut movable, &mut memory];
    for disk in disks {
        assert!(use_as_controller(disk) == expected);
    }
}
