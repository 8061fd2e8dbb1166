//! Tests the lookup and invalidation of interrupt routes that a hypervisor caches.

use vtd::{Capabilities, Message, SourceId, format};

use crate::common::registers::*;
use crate::common::{Guest, INTERRUPT_TABLE, NIC, STATUS};

fn remapping() -> Guest {
    let mut guest = Guest::new(Capabilities::scalable());
    guest.enable_queue();
    guest.set_u64(IRTA, INTERRUPT_TABLE | IRTA_EIME | 7);
    guest.command(SIRTP);
    guest.command(IRE);
    guest.unit.track_interrupt_routes();
    guest
}

fn set_entry(guest: &Guest, index: u64, [low, high]: [u64; 2]) {
    guest.write_memory(INTERRUPT_TABLE + 16 * index, low);
    guest.write_memory(INTERRUPT_TABLE + 16 * index + 8, high);
}

fn route(guest: &Guest, source_id: SourceId, index: u16) -> Option<Message> {
    guest
        .unit
        .interrupt_route(&guest.memory, source_id, format::remappable_msi(index))
}

#[test]
fn lookup_has_no_side_effects() {
    let guest = remapping();
    set_entry(&guest, 1, format::interrupt_entry(NIC, 0x41, 0x1234));
    set_entry(&guest, 2, [0x9000 << 32 | 0x01_8001, 0]); // Posts vector 1 at 0x9000.
    let before = (guest.unit.state(), guest.unit.counters());
    let expected = Message {
        address: 0x1200_fee3_4000,
        data: 0x41,
    };
    assert_eq!(route(&guest, NIC, 1), Some(expected));
    assert_eq!(route(&guest, SourceId(0), 1), None);
    for index in [0, 2, 256, 0x8001] {
        assert_eq!(route(&guest, NIC, index), None);
    }
    assert_eq!((guest.unit.state(), guest.unit.counters()), before);
    assert_eq!(guest.read_memory(0x9000), 0);
}

#[test]
fn invalidation_completes_after_routes_are_taken() {
    let mut guest = remapping();
    set_entry(&guest, 5, format::interrupt_entry(NIC, 0x41, 0));
    guest
        .unit
        .send_msi(&guest.memory, NIC, format::remappable_msi(5))
        .unwrap();
    set_entry(&guest, 5, format::interrupt_entry(NIC, 0x42, 0));
    let four_entries = [format::invalidate_interrupt_entry(9)[0] | 2 << 27, 0];
    guest.submit(&[format::invalidate_interrupt_entry(5), four_entries]);
    assert!(!guest.wait());
    assert_eq!(guest.unit.take_stale_routes(), Some(5..=11));
    assert_eq!(route(&guest, NIC, 5).unwrap().data, 0x42);
    guest.unit.process(&guest.memory);
    assert_ne!(guest.read_memory(STATUS), 0);
}

#[test]
fn global_changes_make_all_routes_stale() {
    let changes: [fn(&mut Guest); 5] = [
        |guest| guest.command(SIRTP),
        |guest| guest.command(CFI),
        |guest| guest.clear_command(IRE),
        |guest| guest.submit(&[[4, 0]]),
        |guest| guest.unit.reset(),
    ];
    for change in changes {
        let mut guest = remapping();
        change(&mut guest);
        assert_eq!(guest.unit.take_stale_routes(), Some(0..=u16::MAX));
        assert_eq!(guest.unit.take_stale_routes(), None);
    }
}
