//! Moves the BARs, ROM and bridge windows of a PCI function. A VMM that follows or undoes the
//! reported moves must have each enabled BAR mapped where the guest sees it.

use arbitrary::{Result, Unstructured};
use pci_config::{Bar, BarKind, BarPlaces, ConfigSpace, Header};

use crate::Reached;
use crate::damage::{one_in, rarely_damaged};

const GOALS: &[&str] = &[
    "BAR moved",
    "ROM moved",
    "move undone",
    "size probed",
    "bridge window open",
];
const SIZE: u32 = 0x1000;
/// Few values, so that BARs are often moved onto each other.
const VALUES: [u64; 9] = [
    0,
    3,
    0xe000_0001,
    0xe000_2001,
    0xe000_6001,
    0xf000_e003,
    0xe000_3000,
    0xffff_f000,
    u64::MAX,
];

/// Writes the configuration space of a bridge or an endpoint as `data` describes.
pub fn pci_bars(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

fn run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let is_bridge = u.arbitrary()?;
    let (mut space, mut places) = (function(is_bridge), BarPlaces::default());
    let mut mapped = [None; BarPlaces::ROM + 1];
    for (index, address) in mapped.iter_mut().enumerate() {
        if bar(&space, index).is_some() {
            places.put(
                &mut space,
                index,
                *address.insert(0xe000_0000 + ((index as u64) << 12)),
            );
        }
    }
    space.write(4, &[3]);
    while !u.is_empty() {
        let (offset, length) = if one_in(u, 8)? {
            (u.int_in_range(0..=0x40)?, u.int_in_range(0..=8)?)
        } else {
            (4 * u.int_in_range(1..=15)?, 4)
        };
        let value = *u.choose(&VALUES)?;
        space.write(
            offset,
            &rarely_damaged(u, [value])?[0].to_le_bytes()[..length],
        );
        reached.add("size probed", space.is_size_probe(0));
        let should_undo = one_in(u, 4)?;
        for moved in places.update(&space) {
            assert_eq!(Some(moved.from), mapped[moved.index]);
            assert!(moved.to != moved.from && moved.to.is_multiple_of(moved.size));
            if should_undo {
                places.undo(&mut space, moved.from, moved.to);
                reached.add("move undone", true);
            } else {
                mapped[moved.index] = Some(moved.to);
                reached.add(
                    if moved.index == BarPlaces::ROM {
                        "ROM moved"
                    } else {
                        "BAR moved"
                    },
                    true,
                );
            }
        }
        for (index, &address) in mapped.iter().enumerate() {
            assert_eq!(places.get(index), address, "BAR {index}");
            assert!(
                bar(&space, index).is_none_or(|bar| !bar.enabled || Some(bar.address) == address),
                "BAR {index}"
            );
        }
        assert_eq!(space.bridge().is_some(), is_bridge);
        if let Some(bridge) = space.bridge() {
            let register = u64::from(space.u32(0x20));
            let window = (register & 0xffff) << 16..=register | 0xf_ffff;
            let is_open = space.u16(4) & 2 != 0 && !window.is_empty();
            assert_eq!(bridge.memory, is_open.then_some(window));
            reached.add("bridge window open", is_open && register != 0);
        }
    }
    let mut restored = function(is_bridge);
    restored
        .restore(&space.state())
        .expect("a state that the guest reached");
    assert_eq!(
        (restored.bridge(), restored.rom(), restored.u32(0x10)),
        (space.bridge(), space.rom(), space.u32(0x10))
    );
    // At the end of the first 4 GiB, an address cannot be distinguished from a size probe.
    if space
        .bar(0)
        .is_some_and(|bar| bar.enabled && bar.address != (1 << 32) - bar.size)
    {
        assert_eq!(restored.bar(0), space.bar(0));
    }
    Ok(())
}

fn function(is_bridge: bool) -> ConfigSpace {
    let new = if is_bridge {
        ConfigSpace::new_bridge
    } else {
        ConfigSpace::new
    };
    let mut space = new(Header::default());
    space.add_rom(SIZE).expect("a valid size");
    space
        .add_bar(0, BarKind::Memory64 { prefetchable: true }, SIZE.into())
        .expect("free");
    if !is_bridge {
        space
            .add_bar(
                2,
                BarKind::Memory32 {
                    prefetchable: false,
                },
                SIZE.into(),
            )
            .expect("free");
        space.add_bar(3, BarKind::Io, 32).expect("free");
    }
    space
}

fn bar(space: &ConfigSpace, index: usize) -> Option<Bar> {
    if index == BarPlaces::ROM {
        space.rom()
    } else {
        space.bar(index)
    }
}
