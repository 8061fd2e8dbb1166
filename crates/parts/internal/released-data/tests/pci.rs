//! PCI functions that a VMM has saved through serde.

use std::fmt::Write;
use std::fs::File;

use disk_image::vm_memory::VolatileSlice;
use disk_image::{Access, DiskImage};
use pci_config::{BarPlaces, ConfigSpace, ConfigSpaceState, Header, Msi};

use crate::archive::unpack;
use crate::output::assert_output;

#[test]
fn card_and_bridge() {
    let data = unpack("7fb4af55/data.tar.xz", &["cards.json"]);
    let (mut card, mut bridge, mut places): (ConfigSpace, ConfigSpace, BarPlaces) =
        serde_json::from_slice(&data.bytes("cards.json")).unwrap();
    let mut report = String::new();
    card.write(0x10, &0x1000_u32.to_le_bytes());
    for moved in places.update(&card) {
        let line = format!(
            "BAR {} of {} bytes may not go from {:#x} to {:#x}",
            moved.index, moved.size, moved.from, moved.to
        );
        writeln!(report, "{line}").unwrap();
        places.undo(&mut card, moved.from, moved.to);
    }
    // Only the first byte of the vendor's extended capability is writable.
    let mut capability = [0; 4];
    card.write(0x104, &[9; 4]);
    card.read(0x104, &mut capability);
    let mut buses = [0; 3];
    bridge.read(0x18, &mut buses);
    let bar = places.get(0);
    let rom = card.rom().map(|rom| rom.address);
    let is_bridge = bridge.bridge().is_some();
    let line = format!("{bar:x?} {rom:x?} {capability:?} {buses:?} {is_bridge}");
    writeln!(report, "{line}").unwrap();
    assert_output(&report, "may not go from 0xfeb00000", "f01ffe621de44105");
}

#[test]
fn disk_of_the_card_takes_writes_in_memory() {
    let data = unpack("7fb4af55/data.tar.xz", &["disk.img"]);
    let image = File::open(data.path("disk.img")).unwrap();
    let mut disk = DiskImage::from_file(image, Access::Snapshot).unwrap();
    let mut written = [7; 512];
    let mut read = [0; 512];
    let source = VolatileSlice::from(&mut written[..]);
    disk.write_volatile(3, &source).unwrap();
    let target = VolatileSlice::from(&mut read[..]);
    disk.read_volatile(3, &target).unwrap();
    assert_eq!(read, written);
}

/// The guest had cleared Bus Master Enable, and the function had then raised its vector.
#[test]
fn message_waits_for_bus_master_enable() {
    let data = unpack("d621f630/devices.tar.xz", &["held-message.json"]);
    let state: ConfigSpaceState = serde_json::from_slice(&data.bytes("held-message.json")).unwrap();
    let mut space = ConfigSpace::new(Header::default());
    let msi = Msi::add(&mut space, 1).unwrap();
    space.restore(&state).unwrap();
    let mut command = [0; 2];
    space.read(4, &mut command);
    assert_eq!(command, [2, 0], "the guest sees no reserved bit");
    assert_eq!(msi.next_unmasked(&mut space), None);

    space.write(4, &[6]);
    let message = msi.next_unmasked(&mut space).unwrap();
    assert_eq!(message.address, 0xfee0_1000);
    assert_eq!(message.data, 0x41);
}
