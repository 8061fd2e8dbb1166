use disk_image::Access;
use pc_devices::Sectors;
use pc_platform::PortIo;

use super::*;
use crate::{Board, BoardConfig};

/// States saved by release f8814f3 after the guest wrote sector 1.
const OVER_A_FILE: &[u8] = include_bytes!("written-to-a-file.cbor");
const IN_MEMORY: &[u8] = include_bytes!("in-memory.cbor");

fn write_sector_1(disk: &mut AtaDisk) {
    command(disk, 1, 0x30);
    disk.disks[0].write(0x1f0, &[1; SECTOR]);
}

fn command(disk: &mut AtaDisk, lba: u8, command: u8) {
    let registers = [1, lba, 0, 0, 0xe0, command];
    for (register, value) in (0x1f2..).zip(registers) {
        disk.disks[0].write(register, &[value]);
    }
}

/// The first bytes of the first two sectors.
fn sectors(disk: &mut AtaDisk) -> [u8; 2] {
    [0, 1].map(|lba| {
        command(disk, lba, 0x20);
        let mut data = [0; SECTOR];
        disk.disks[0].read(0x1f0, &mut data);
        data[0]
    })
}

/// A file of 20 sectors, and a way to open it.
fn file(folder: &tempfile::TempDir) -> impl Fn(Access) -> AtaDisk {
    let path = folder.path().join("disk");
    std::fs::write(&path, [7; 20 * SECTOR]).unwrap();
    move |access| AtaDisk::new(disk_image::DiskImage::open(&path, access).unwrap())
}

#[test]
fn saved_state_matches_released_format() {
    let folder = tempfile::tempdir().unwrap();
    let over_a_file = file(&folder);
    let in_memory = || AtaDisk::from(vec![7; 2 * SECTOR + 100]);
    let disks = [
        (OVER_A_FILE, [(); 2].map(|()| over_a_file(Access::Snapshot))),
        (IN_MEMORY, [(); 2].map(|()| in_memory())),
    ];
    for (golden, [mut disk, mut twin]) in disks {
        write_sector_1(&mut disk);
        assert_eq!(disk.save().unwrap().bytes(), golden);
        twin.restore(&Section::stored(1, golden.to_vec())).unwrap();
        assert_eq!(twin.save().unwrap().bytes(), golden);
        assert_eq!(sectors(&mut twin), [7, 1]);
    }
    let contents = over_a_file(Access::Snapshot).contents();
    let mut disk = over_a_file(Access::Snapshot);
    write_sector_1(&mut disk);
    assert_eq!(disk.contents(), Some(0x8d8f_6270_f1bb_0098));
    assert_ne!(disk.contents(), contents, "a sector less counts");
}

#[test]
fn restore_rejects_state_of_another_disk() {
    let folder = tempfile::tempdir().unwrap();
    let over_a_file = file(&folder);
    let refusal = |disk: &mut AtaDisk, saved: &[u8]| {
        let refused = disk.restore(&Section::stored(1, saved.to_vec()));
        refused.unwrap_err().to_string()
    };
    let other = "its state is not valid: it belongs to a different disk";
    assert_eq!(
        refusal(&mut over_a_file(Access::Snapshot), IN_MEMORY),
        other
    );
    assert_eq!(refusal(&mut vec![0; 2 * SECTOR].into(), OVER_A_FILE), other);
    let size = refusal(&mut vec![0; 3 * SECTOR].into(), IN_MEMORY);
    assert!(size.contains("has 2 sectors"), "{size}");
    let in_place = refusal(&mut over_a_file(Access::Write), OVER_A_FILE);
    assert!(in_place.contains("written in place"), "{in_place}");
}

#[test]
fn ata_in_place_writes_reach_image_and_prevent_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let open = file(&folder);
    let mut disk = open(Access::Write);
    write_sector_1(&mut disk);
    disk.finish().unwrap();
    let busy = disk.save().unwrap_err().to_string();
    assert!(busy.contains("written in place"), "{busy}");
    drop(disk);
    let mut disk = open(Access::Read);
    assert_eq!(sectors(&mut disk), [7, 1]);
    write_sector_1(&mut disk);
    assert_eq!(
        disk.take_error().unwrap().kind(),
        io::ErrorKind::ReadOnlyFilesystem
    );
}

#[test]
fn two_channels_have_two_disks_each() {
    let of = |byte| disk_image::DiskImage::from(vec![byte; 2 * SECTOR]);
    let four = || {
        [1, 2, 3]
            .map(of)
            .into_iter()
            .fold(AtaDisk::new(of(0)), AtaDisk::and)
    };
    // Reads sector 1 from both disks of both channels, and records which interrupt lines each read
    // raises.
    let read = |disks: AtaDisk| {
        let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(io::sink())));
        board.attach_ata(disks);
        [(0x1f0, 0xe0), (0x1f0, 0xf0), (0x170, 0xe0), (0x170, 0xf0)].map(|(base, device)| {
            for (register, value) in (base + 2..).zip([1, 1, 0, 0, device, 0x20]) {
                board.port_write(register, &[value]);
            }
            let lines = board.lines() >> Ata::<Medium>::IRQ;
            board.port_read(base + 7, &mut [0]);
            let mut data = [0; SECTOR];
            board.port_read(base, &mut data);
            (data[0], lines)
        })
    };
    assert_eq!(read(four()), [(0, 1), (1, 1), (2, 2), (3, 2)]);
    let mut disks = four();
    disks.disks[3].disk_mut().write(1, &[9; SECTOR]);
    let saved = disks.save().unwrap();
    let mut restored = four();
    restored.restore(&saved).unwrap();
    assert_eq!(read(restored)[3], (9, 2));
    let refused = AtaDisk::new(of(0)).restore(&saved).unwrap_err();
    assert!(refused.to_string().contains("4 disks"), "{refused}");
}
