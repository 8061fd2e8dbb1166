//! Tests of expansion ROMs, extended capabilities, bridges and BAR moves.

use pci_config::{
    BarKind, BarPlaces, Bdf, CapabilityError, ConfigSpace, Function, Header, PhysicalFunction,
    SriovConfig,
};

const COMMAND: u16 = 0x04;
const BAR_0: u16 = 0x10;
const MEMORY: BarKind = BarKind::Memory32 {
    prefetchable: false,
};

fn read(function: &mut impl Function, offset: u16) -> u32 {
    let mut data = [0; 4];
    function.read_config(offset, &mut data);
    u32::from_le_bytes(data)
}

fn write(space: &mut ConfigSpace, offset: u16, value: u32) {
    space.write(offset, &value.to_le_bytes());
}

#[test]
fn rom_bar_sizes_and_relocates() {
    let mut space = ConfigSpace::new(Header::default());
    assert!(space.add_rom(0x400).is_err(), "2 KiB at least");
    space.add_rom(0x1_0000).unwrap();
    assert!(space.add_rom(0x1_0000).is_err(), "there is one");
    write(&mut space, COMMAND, 2);
    // Probe with both values, because Linux leaves the enable bit (bit 0) unchanged when it probes
    // the size.
    for probe in [0xffff_f800, 0xffff_ffff] {
        write(&mut space, 0x30, probe);
        assert_eq!(read(&mut space, 0x30), 0xffff_0000 | probe & 1);
        assert!(!space.rom().unwrap().enabled);
    }
    write(&mut space, 0x30, 0xfeb0_0001);
    let rom = space.rom().unwrap();
    assert_eq!(
        (rom.address, rom.size, rom.enabled),
        (0xfeb0_0000, 0x1_0000, true)
    );
    write(&mut space, 0x30, 0xfeb0_0000);
    assert!(!space.rom().unwrap().enabled);
}

#[test]
fn extended_capabilities_form_a_list_from_0x100() {
    let mut space = ConfigSpace::new(Header::default());
    assert_eq!(read(&mut space, 0x100), u32::MAX, "there are 256 bytes");
    // A serial number, and a capability whose first byte the guest can write.
    let serial = space.add_extended_capability(3, 1, &[7; 8], &[0; 8]);
    let vendor = space.add_extended_capability(0xb, 2, &[0; 5], &[0xff, 0, 0, 0, 0]);
    assert_eq!((serial, vendor), (Ok(0x100), Ok(0x10c)));
    assert_eq!(read(&mut space, 0x100), 0x10c1_0003);
    assert_eq!(read(&mut space, 0x104), 0x0707_0707);
    assert_eq!(read(&mut space, 0x10c), 0x0002_000b);
    write(&mut space, 0x110, u32::MAX);
    assert_eq!(read(&mut space, 0x110), 0xff);
    assert_eq!(read(&mut space, 0xffc), 0);
    assert_eq!(read(&mut space, 0x1000), u32::MAX);

    let contents = [0; 0xee5];
    let full = space.add_extended_capability(1, 1, &contents, &contents);
    assert_eq!(full, Err(CapabilityError::NoRoom { length: 0xee9 }));
    assert_eq!(
        space.add_extended_capability(1, 1, &contents[1..], &contents[1..]),
        Ok(0x118),
        "it ends with the space"
    );
}

#[test]
fn state_saved_without_extended_capabilities_is_restored() {
    let mut old = ConfigSpace::new(Header::default());
    old.set_interrupt_line(5);
    let mut new = ConfigSpace::new(Header::default());
    new.add_extended_capability(3, 1, &[0; 4], &[0xff; 4])
        .unwrap();
    write(&mut new, 0x104, 0x1234);
    new.restore(&old.state()).unwrap();
    assert_eq!((new.interrupt_line(), read(&mut new, 0x104)), (5, 0));
    assert_eq!(old.restore(&new.state()).unwrap_err().offset, 0x100);
}

#[test]
fn sr_iov_follows_other_extended_capabilities() {
    let mut space = ConfigSpace::new(Header::default());
    space
        .add_extended_capability(3, 1, &[7; 8], &[0; 8])
        .unwrap();
    let config = SriovConfig {
        total: 2,
        first_offset: 1,
        stride: 1,
        device: 0x10ca,
        bars: [None; 6],
        template: ConfigSpace::virtual_function(Header::default()),
    };
    let mut function = PhysicalFunction::new(space, config).unwrap();
    assert_eq!(read(&mut function, 0x100), 0x10c1_0003);
    assert_eq!(read(&mut function, 0x10c), 0x0001_0010);
    // NumVFs and VF Enable.
    function.write_config(0x10c + 0x10, &[2, 0]);
    function.write_config(0x10c + 0x08, &[1, 0]);
    assert_eq!(function.enabled(), 2);
    let own = Bdf::new(0, 1, 0).unwrap();
    assert!(function.read_virtual(own, Bdf::new(0, 1, 2).unwrap(), 0, &mut [0; 4]));
}

#[test]
fn bridge_forwards_programmed_ranges() {
    let mut space = ConfigSpace::new_bridge(Header {
        vendor: 0x1b36,
        device: 0x000c,
        class: [0x06, 0x04, 0x00],
        ..Header::default()
    });
    space.add_bar(0, MEMORY, 0x1000).unwrap();
    assert!(
        space.add_bar(2, MEMORY, 0x1000).is_err(),
        "bus numbers are there"
    );
    space.add_rom(0x800).unwrap();
    assert_eq!(read(&mut space, 0x0c) >> 16, 1, "the header type");
    write(&mut space, 0x18, 0x0004_0200);
    write(&mut space, 0x1c, 0x0000_2010); // ports 0x1000 to 0x2fff
    write(&mut space, 0x20, 0xe01f_e000);
    write(&mut space, 0x24, 0x0001_fff1); // the limit is below the base
    write(&mut space, 0x38, 0xfeb0_0001);
    let bridge = space.bridge().unwrap();
    assert_eq!((bridge.primary_bus, bridge.buses), (0, 2..=4));
    assert_eq!(
        (bridge.ports, bridge.memory),
        (None, None),
        "the command register is 0"
    );

    write(&mut space, COMMAND, 3);
    let bridge = space.bridge().unwrap();
    assert_eq!(bridge.ports, Some(0x1000..=0x2fff));
    assert_eq!(bridge.memory, Some(0xe000_0000..=0xe01f_ffff));
    assert_eq!(bridge.prefetchable, None);
    assert!(!bridge.resets_bus);
    write(&mut space, 0x28, 0x8);
    write(&mut space, 0x2c, 0x9);
    space.write(0x3e, &[0x40]);
    let bridge = space.bridge().unwrap();
    assert_eq!(bridge.prefetchable, Some(0x8_fff0_0000..=0x9_000f_ffff));
    assert!(bridge.resets_bus);
    assert_eq!(space.rom().unwrap().address, 0xfeb0_0000);
    assert_eq!(ConfigSpace::new(Header::default()).bridge(), None);
}

#[test]
fn bar_size_probe_is_not_reported_as_a_relocation() {
    let mut space = ConfigSpace::new(Header::default());
    space.add_bar(0, MEMORY, 0x1000).unwrap();
    space
        .add_bar(2, BarKind::Memory64 { prefetchable: true }, 0x1000)
        .unwrap();
    let mut places = BarPlaces::default();
    places.put(&mut space, 0, 0xe000_0000);
    assert_eq!(read(&mut space, BAR_0), 0xe000_0000);
    assert!(places.update(&space).is_empty(), "decoding is disabled");
    write(&mut space, COMMAND, 2);
    for value in [u32::MAX, 0xe000_0000] {
        write(&mut space, BAR_0, value);
        assert!(places.update(&space).is_empty());
    }
    write(&mut space, BAR_0, 0xe100_0000);
    let [moved] = places.update(&space).try_into().unwrap();
    assert_eq!(
        (moved.index, moved.from, moved.to),
        (0, 0xe000_0000, 0xe100_0000)
    );
    assert_eq!((places.get(0), places.get(2)), (Some(0xe100_0000), None));
    assert!(places.update(&space).is_empty());

    // The VMM could not move the BAR.
    places.undo(&mut space, moved.from, moved.to);
    assert_eq!(places.get(0), Some(0xe000_0000));
    assert_eq!(space.bar(0).unwrap().address, 0xe000_0000);
    places.put(&mut space, 2, 0x8_0000_1000);
    assert_eq!(space.bar(2).unwrap().address, 0x8_0000_1000);
    assert!(places.update(&space).is_empty());
}

#[cfg(feature = "serde")]
#[test]
fn config_space_is_rebuilt_from_its_snapshot_alone() {
    let mut space = ConfigSpace::new(Header::default());
    space.add_bar(1, MEMORY, 0x1000).unwrap();
    space.add_rom(0x800).unwrap();
    space.add_capability(9, &[1, 2], &[0, 0xff]).unwrap();
    space
        .add_extended_capability(3, 1, &[7; 8], &[0; 8])
        .unwrap();
    write(&mut space, 0x14, 0xe000_0000);
    let text = serde_json::to_string(&space).unwrap();
    let mut copy: ConfigSpace = serde_json::from_str(&text).unwrap();
    assert_eq!((copy.state(), copy.bar(1)), (space.state(), space.bar(1)));
    let next = |space: &mut ConfigSpace| space.add_capability(9, &[], &[]);
    assert_eq!(next(&mut copy), next(&mut space));

    let forgeries = [
        ("\"rom\":2048", "\"rom\":2049", "expansion ROM"),
        ("4096]", "4097]", "base address registers"),
        (
            "\"next_capability\":68",
            "\"next_capability\":999",
            "capabilities",
        ),
        ("\"bytes\":[", "\"bytes\":[0,", "bytes"),
    ];
    for (from, to, part) in forgeries {
        assert!(text.contains(from), "{from}: {text}");
        let forged = text.replacen(from, to, 1);
        let error = serde_json::from_str::<ConfigSpace>(&forged).unwrap_err();
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[test]
fn undo_reverts_the_moved_bar_when_bars_overlap() {
    let before = [0xe000_0000, 0xe001_0000];
    let [low, high] = before;
    for wanted in [[low, low], [high, high], [high, low], [0xf000_0000; 2]] {
        let mut space = ConfigSpace::new(Header::default());
        let mut places = BarPlaces::default();
        for (index, address) in before.into_iter().enumerate() {
            space.add_bar(index, MEMORY, 0x1000).unwrap();
            places.put(&mut space, index, u64::from(address));
        }
        write(&mut space, BAR_0, wanted[0]);
        write(&mut space, BAR_0 + 4, wanted[1]);
        write(&mut space, COMMAND, 2);
        let moves = places.update(&space);
        // A repeated undo changes nothing.
        for moved in moves.iter().rev().chain(&moves) {
            places.undo(&mut space, moved.from, moved.to);
        }
        assert_eq!([BAR_0, BAR_0 + 4].map(|at| read(&mut space, at)), before);
        assert!(places.update(&space).is_empty());
    }
}
