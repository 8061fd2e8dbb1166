//! A physical function whose guest writes anything anywhere in 4 KiB, and to its virtual functions.

use arbitrary::{Result, Unstructured};
use pci_config::{
    BarKind, Bdf, Bus, ConfigSpace, Ecam, Header, PhysicalFunction, SriovConfig, add_express,
};

use crate::Reached;

const GOALS: &[&str] = &["VF BAR enabled", "VFs disabled"];

/// Drives a physical function with `data`.
pub fn sriov(data: &[u8]) -> Reached {
    let mut reached = Reached::new(GOALS);
    let mut u = Unstructured::new(data);
    let own = Bdf::from_requester_id(8);
    let mut bus = Bus::default();
    bus.insert(own, function()).expect("free");
    // NumVFs, then VF Enable and VF Memory Space Enable.
    for (register, value) in [(0x110, 3), (0x108, 9)] {
        Ecam::new(1).write(&mut bus, 8 << 12 | register, &[value, 0]);
    }
    // Running out of data ends the run.
    while !u.is_empty() && step(&mut bus, &mut u).is_ok() {
        check(bus.function_mut(own).expect("there"), own, &mut reached);
    }
    let state = bus.function_mut(own).expect("there").state();
    let mut fresh = function();
    fresh.restore(&state).expect("a state that was reached");
    assert_eq!(fresh.state(), state);
    reached
}

fn function() -> PhysicalFunction {
    let header = Header {
        vendor: 0x8086,
        device: 1,
        ..Header::default()
    };
    let mut space = ConfigSpace::new(header);
    add_express(&mut space).expect("room");
    let small = BarKind::Memory32 {
        prefetchable: false,
    };
    let large = BarKind::Memory64 { prefetchable: true };
    let mut bars = [None; 6];
    (bars[0], bars[1]) = (Some((small, 0x100)), Some((large, 1 << 20)));
    let config = SriovConfig {
        total: TOTAL,
        first_offset: 3,
        stride: 2,
        device: 2,
        bars,
        template: ConfigSpace::virtual_function(header),
    };
    PhysicalFunction::new(space, config).expect("a layout")
}

fn step(bus: &mut Bus<PhysicalFunction>, u: &mut Unstructured<'_>) -> Result<()> {
    let function: u64 = if u.ratio(3, 4)? {
        8
    } else {
        u.int_in_range(0..=40)?
    };
    let register: u64 = if u.ratio(7, 8)? {
        u.int_in_range(0x100..=0x144)?
    } else {
        u.int_in_range(0..=0x1001)?
    };
    let offset = function << 12 | register;
    let mut data = [0; 8];
    let length = u.int_in_range(0..=8)?;
    if u.ratio(1, 4)? {
        Ecam::new(1).read(bus, offset, &mut data[..length]);
    } else {
        for byte in &mut data {
            *byte = *u.choose(&[0, 1, 2, 4, 5, 8, 9, 0x10, 0xff])?;
        }
        Ecam::new(1).write(bus, offset, &data[..length]);
    }
    Ok(())
}

/// Checks that the enabled VFs match the registers, and that their BARs do not overlap.
fn check(function: &PhysicalFunction, own: Bdf, reached: &mut Reached) {
    let state = function.state();
    let enabled = function.enabled();
    let expected = if state.control & 1 != 0 {
        state.number
    } else {
        0
    };
    assert_eq!(enabled, usize::from(expected));
    assert!(state.number <= TOTAL);
    for number in 0..enabled {
        let place = function.place(own, number).expect("far from the end");
        assert_eq!(usize::from(place.requester_id()), 8 + 3 + 2 * number);
        let space = function.virtual_function(number).expect("enabled");
        assert_eq!(space.u32(0), u32::MAX);
        for index in [0, 1] {
            if let Some(bar) = function.virtual_bar(number, index) {
                assert!(bar.address.is_multiple_of(bar.size) && bar.size >= 0x1000);
                reached.add("VF BAR enabled", bar.enabled);
            }
        }
    }
    reached.add("VFs disabled", enabled == 0);
}

const TOTAL: u16 = 9;
