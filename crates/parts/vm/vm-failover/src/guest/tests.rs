//! Tests that the disks of two guests stay equal while both follow the same log.

use std::fs;

use linux_guests::initramfs::Addressing;
use linux_guests::scripted::load_cloud;
use linux_guests::{debian, ext4};
use machine::kernel;

use super::*;
use crate::network::Hub;

const SCRIPT: &str = "\
mkdir /disk
mount -t ext4 -o sync /dev/vda /disk || exit
while :; do dd if=/bin/busybox of=/disk/file bs=1M 2> /dev/null; done
";

/// Runs both guests for a short time.
fn step([primary, backup]: &mut [Guest; 2]) -> Result<(), Divergence> {
    assert!(
        !matches!(primary.run(), RunOutcome::Ended(_)),
        "it has ended"
    );
    let LogSegment { bytes, log, .. } = primary.take_segment().unwrap();
    let segment = LogPart {
        bytes,
        log,
        released_up_to: 0,
    };
    backup.replay(&segment).map(|_| ())
}

/// After a failover at any log position, the backup's disk equals the primary's and has an intact
/// file system. `LOG_POINTS=1000` tests more positions.
#[test]
#[ignore = "system test"]
fn disks_match_at_every_log_position() {
    let directory = tempfile::tempdir().unwrap();
    let [original_path, primary_path, backup_path, failover_path] =
        ["first", "here", "there", "lost"].map(|name| directory.path().join(name));
    test_support::require!("debian-packages", debian::has_apt());
    test_support::require!("mke2fs", ext4::make(&original_path, 16));
    for file in [&primary_path, &backup_path] {
        fs::copy(&original_path, file).unwrap();
    }
    let hub = Hub::new().unwrap().address.to_string();
    let mut guests = [&primary_path, &backup_path].map(|file| {
        let (cable, disk) = (
            Cable::connect(&hub).unwrap(),
            ReplicatedDisk::open_with_undo_log(file).unwrap(),
        );
        let ram = kernel::allocate_ram(96 << 20).unwrap();
        let drivers = ["virtio_pci", "virtio_blk", "ext4"];
        let start = load_cloud(&ram, 2, SCRIPT, &drivers, Addressing::Manual, [1; 32]).unwrap();
        let mut guest = Guest::new(&ram, &start, 2, cable, Some(disk)).unwrap();
        guest.take_segment().unwrap();
        guest
    });
    guests[1].replication.stand_by();
    let points = std::env::var("LOG_POINTS").map_or(20, |points| points.parse().unwrap());
    let mut disk = guests[1].disk.clone().unwrap();
    disk.start_dirty_log();
    let mut found = 0;
    while found < points {
        step(&mut guests).unwrap();
        if !disk.take_dirty_blocks().is_empty() {
            fs::copy(&backup_path, &failover_path).unwrap();
            let same = fs::read(&primary_path).unwrap() == fs::read(&failover_path).unwrap();
            assert!(same, "they differ at {:?}", guests[0].sync_point());
            ext4::check(&failover_path).unwrap();
            found += 1;
        }
    }

    // An extra write on the backup must count as divergence, even if it changes no data.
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
    let names = guests[0].replication.differences(check, &parts);
    assert_eq!(names, ["replicated disk"]);

    // A cluster member restores another guest's snapshot, or restarts from the beginning.
    let serialize = guests[0].snapshot().unwrap();
    guests[1].restore_snapshot(&serialize().unwrap()).unwrap();
    (0..5).for_each(|_| step(&mut guests).unwrap());
    assert_eq!(
        fs::read(&primary_path).unwrap(),
        fs::read(&backup_path).unwrap()
    );
    disk.reset_to_start().unwrap();
    assert_eq!(
        fs::read(&original_path).unwrap(),
        fs::read(&backup_path).unwrap()
    );
}
