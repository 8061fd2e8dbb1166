use std::fs::File;

use super::*;
use crate::memory;

/// Creates and opens a disk image of `sectors` sectors.
fn disk(file: &Path, sectors: usize) -> ReplicatedDisk {
    let bytes = vec![7; sectors * SECTOR];
    std::fs::write(file, bytes).unwrap();
    ReplicatedDisk::open(file).unwrap()
}

/// Sends a whole disk, and then the blocks written in the meantime.
fn send(from: &mut ReplicatedDisk, to: &Path) -> IncomingDisk {
    let incoming = IncomingDisk::new(to, from.sectors()).unwrap();
    from.start_dirty_log();
    let all: Vec<_> = memory::read_all(from).collect();
    memory::write(incoming.as_disk(), &all).unwrap();
    from.write(9, &[1; 8 * SECTOR]).unwrap();
    from.discard(20, 1).unwrap();
    let changed = from.take_dirty_blocks();
    assert!(changed.iter().eq([1, 2]));
    let changed: Vec<_> = memory::read(from, &changed).collect();
    memory::write(incoming.as_disk(), &changed).unwrap();
    incoming
}

#[test]
fn complete_copy_replaces_file_and_mirrors_writes() {
    let directory = tempfile::tempdir().unwrap();
    let [primary_path, backup_path] = ["here", "there"].map(|name| directory.path().join(name));
    std::fs::write(&backup_path, "before").unwrap();
    // Use a disk size that is not a multiple of the block size.
    let mut disk = disk(&primary_path, 1003);
    let incoming = send(&mut disk, &backup_path);
    assert_eq!(std::fs::read(&backup_path).unwrap(), b"before");
    let mut copy = incoming.as_disk().clone();
    incoming.finish().unwrap();
    let same = || std::fs::read(&primary_path).unwrap() == std::fs::read(&backup_path).unwrap();
    assert!(same());
    assert_eq!(directory.path().read_dir().unwrap().count(), 2);

    let mut device = VirtioBlk::new(BlkConfig::new(1003));
    let saved = disk.save(&device).unwrap();
    copy.restore(&mut device, &saved).unwrap();
    for disk in [&mut disk, &mut copy] {
        disk.write(1000, &[2; 3 * SECTOR]).unwrap();
    }
    assert!(same());
    assert_eq!(disk.save(&device).unwrap(), copy.save(&device).unwrap());
    copy.write(1, &[3; SECTOR]).unwrap();
    assert_ne!(disk.save(&device).unwrap(), copy.save(&device).unwrap());
}

#[test]
fn restore_rejects_differing_disk() {
    let directory = tempfile::tempdir().unwrap();
    let mut disk = disk(&directory.path().join("here"), SAMPLE_BLOCKS * 8);
    let incoming = send(&mut disk, &directory.path().join("there"));
    incoming
        .as_disk()
        .write_pages(0, &[8; SAMPLE_BLOCKS * BLOCK]);
    let mut device = VirtioBlk::new(BlkConfig::new(disk.sectors()));
    let saved = disk.save(&device).unwrap();
    let refused = incoming.as_disk().clone().restore(&mut device, &saved);
    assert!(refused.unwrap_err().to_string().contains("differs"));
}

#[test]
fn host_errors_are_hidden_from_guest() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("disk");
    let mut disk = disk(&file, 80);
    // The disk image rejects this write deterministically on every host, so the guest sees the
    // error.
    assert!(disk.write(0, b"QFI\xfb".repeat(128).as_slice()).is_err());
    disk.check_io_error().unwrap();
    let shorter = File::options().write(true).open(&file).unwrap();
    shorter.set_len(4096).unwrap();
    disk.read(60, &mut [0; SECTOR]).unwrap();
    let refused = disk.check_io_error().unwrap_err().to_string();
    assert!(refused.contains("disk"), "{refused}");
}

#[test]
fn busy_files_and_directories_are_not_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    assert!(IncomingDisk::new(directory.path(), 8).is_err());
    // Open the file as a disk, as another host would, so that it cannot be replaced.
    let _disk = disk(&file, 80);
    assert!(IncomingDisk::new(&file, 80).is_err());
}
