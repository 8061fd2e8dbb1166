//! Two guests that follow one log, and their disks.

use std::fs;

use linux_guests::initramfs::Addressing;
use linux_guests::scripted::load_cloud;
use linux_guests::{debian, ext4};
use machine::disk_image::{Disk, SECTOR};
use machine::kernel;

use super::*;
use crate::network::Hub;

const SCRIPT: &str = "\
mkdir /disk
mount -t ext4 -o sync /dev/vda /disk || exit
while :; do dd if=/bin/busybox of=/disk/file bs=1M 2> /dev/null; done
";

/// Runs both guests for a short time.
fn step([leads, follows]: &mut [Guest; 2]) -> Result<(), Divergence> {
    assert!(!matches!(leads.run(), RunOutcome::Ended(_)), "it has ended");
    let LogSegment { bytes, log, .. } = leads.part().unwrap();
    let part = LogPart {
        bytes,
        log,
        left: 0,
    };
    follows.follow(&part).map(|_| ())
}

/// Wherever the leading host is lost, the other has the same disk with an intact file system.
/// `LOG_POINTS=1000` tries more points.
#[test]
#[ignore = "system test"]
fn disks_match_at_every_log_position() {
    let folder = tempfile::tempdir().unwrap();
    let [first, here, there, lost] =
        ["first", "here", "there", "lost"].map(|name| folder.path().join(name));
    test_support::require!("debian-packages", debian::has_apt());
    test_support::require!("mke2fs", ext4::make(&first, 16));
    for file in [&here, &there] {
        fs::copy(&first, file).unwrap();
    }
    let hub = Hub::new().unwrap().address.to_string();
    let mut guests = [&here, &there].map(|file| {
        let (cable, disk) = (
            Cable::plug(&hub).unwrap(),
            DiskCopy::of_member(file).unwrap(),
        );
        let ram = kernel::allocate_ram(96 << 20).unwrap();
        let drivers = ["virtio_pci", "virtio_blk", "ext4"];
        let start = load_cloud(&ram, 2, SCRIPT, &drivers, Addressing::Manual, [1; 32]).unwrap();
        let mut guest = Guest::new(&ram, &start, 2, cable, Some(disk)).unwrap();
        guest.part().unwrap();
        guest
    });
    guests[1].twin.stand_by();
    let points = std::env::var("LOG_POINTS").map_or(20, |points| points.parse().unwrap());
    let mut disk = guests[1].disk.clone().unwrap();
    disk.watch();
    let mut found = 0;
    while found < points {
        step(&mut guests).unwrap();
        if !disk.take_changed().is_empty() {
            fs::copy(&there, &lost).unwrap();
            let same = fs::read(&here).unwrap() == fs::read(&lost).unwrap();
            assert!(same, "they differ at {:?}", guests[0].point());
            ext4::check(&lost).unwrap();
            found += 1;
        }
    }

    // A write that the other host does not have, though it changes no data.
    let mut sector = [0; SECTOR];
    disk.read(7, &mut sector).unwrap();
    disk.write(7, &sector).unwrap();
    let differs = loop {
        if let Err(differs) = step(&mut guests) {
            break differs;
        }
    };
    let Divergence::State { check, parts, .. } = differs else {
        panic!("{differs}");
    };
    let names = guests[0].twin.differences(check, &parts);
    assert_eq!(names, ["replicated disk"]);

    // A cluster member restores another guest's snapshot, or restarts from the beginning.
    let write_down = guests[0].copy().unwrap();
    guests[1].restore_copy(&write_down().unwrap()).unwrap();
    (0..5).for_each(|_| step(&mut guests).unwrap());
    assert_eq!(fs::read(&here).unwrap(), fs::read(&there).unwrap());
    disk.reset_to_start().unwrap();
    assert_eq!(fs::read(&first).unwrap(), fs::read(&there).unwrap());
}
