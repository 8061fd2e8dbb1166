//! Interrupt remapping and posting.

use crate::common::registers::*;
use crate::common::{Guest, INTERRUPT_TABLE, NIC};
use vtd::interrupt::{Notification, RemappedInterrupt, RemappedMessage};
use vtd::{Capabilities, Features, SourceId};

const DESCRIPTOR: u64 = 0x9000;

/// Creates a guest with interrupt remapping enabled and a 256-entry table.
fn remapping_guest(extended: bool) -> Guest {
    let mut guest = Guest::new(Capabilities::scalable());
    guest.set_u64(
        IRTA,
        INTERRUPT_TABLE | if extended { IRTA_EIME } else { 0 } | 7,
    );
    guest.command(SIRTP);
    guest.enable_queue();
    guest.command(IRE);
    guest.save_and_restore();
    guest
}

/// Returns the remappable-format MSI address that selects entry `index` without a subhandle.
fn msi_address(index: u64) -> u64 {
    0xfee0_0010 | (index & 0x7fff) << 5 | index >> 15 << 2
}

fn entry(guest: &Guest, index: u64, low: u64, high: u64) {
    guest.write_memory(INTERRUPT_TABLE + 16 * index, low);
    guest.write_memory(INTERRUPT_TABLE + 16 * index + 8, high);
}

fn remap(guest: &mut Guest, address: u64, data: u32) -> Result<RemappedInterrupt, u8> {
    let remapped = guest.unit.remap(&guest.memory, NIC, address, data);
    remapped.map_err(|fault| fault.reason.number())
}

fn message(vector: u8, destination: u32) -> RemappedInterrupt {
    RemappedInterrupt::Remapped(RemappedMessage {
        vector,
        delivery_mode: 0,
        destination,
        logical: false,
        redirection_hint: false,
        level: false,
    })
}

#[test]
fn irte_routes_interrupt() {
    let mut guest = remapping_guest(true);
    entry(&guest, 5, 0x1234_5678_0041_0001, 0);
    assert_eq!(
        remap(&mut guest, msi_address(5), 0),
        Ok(message(0x41, 0x1234_5678))
    );
    entry(&guest, 6, 0x7_0032_00fd - 0xe0 + 0x20, 0);
    let RemappedInterrupt::Remapped(found) = remap(&mut guest, msi_address(6), 0).unwrap() else {
        panic!("remapped");
    };
    assert_eq!((found.vector, found.delivery_mode), (0x32, 1));
    assert!(found.logical && found.redirection_hint && found.level);
}

#[test]
fn without_extended_mode_the_destination_has_eight_bits() {
    let mut guest = remapping_guest(false);
    entry(&guest, 5, 0x0000_ab00_0041_0001, 0);
    assert_eq!(
        remap(&mut guest, msi_address(5), 0),
        Ok(message(0x41, 0xab))
    );
    entry(&guest, 6, 0x0001_ab00_0041_0001, 0);
    assert_eq!(remap(&mut guest, msi_address(6), 0), Err(0x24));
}

#[test]
fn a_subhandle_is_added_to_the_handle() {
    let mut guest = remapping_guest(true);
    entry(&guest, 7, 0x42_0001, 0);
    assert_eq!(
        remap(&mut guest, msi_address(7), 2),
        Ok(message(0x42, 0)),
        "SHV is clear"
    );
    assert_eq!(
        remap(&mut guest, msi_address(5) | 8, 2),
        Ok(message(0x42, 0))
    );
    assert_eq!(remap(&mut guest, msi_address(5) | 8, 0x1_0002), Err(0x20));
    assert_eq!(
        remap(&mut guest, msi_address(0xffff) | 8, 0xffff),
        Err(0x21)
    );
}

#[test]
fn invalid_irtes_fault() {
    let mut guest = remapping_guest(true);
    assert_eq!(remap(&mut guest, msi_address(256), 0), Err(0x21));
    assert_eq!(remap(&mut guest, msi_address(0x8001), 0), Err(0x21));
    let cases = [
        (0, 0, 0x22),
        (1 | 1 << 12, 0, 0x24),
        (1 | 3 << 5, 0, 0x24),
        (1, 1 << 20, 0x24),
        (1, 3 << 18, 0x24),
        (1, 1 << 18 | 0x999, 0x26),
        (0x8005, 0, 0x24),
        (0x8001, 1 << 20, 0x24),
        (0x8001, 1 << 52, 0x24),
    ];
    for (low, high, reason) in cases {
        entry(&guest, 9, low, high);
        assert_eq!(
            remap(&mut guest, msi_address(9), 0),
            Err(reason),
            "{low:#x} {high:#x}"
        );
    }
    let high = guest.get_u64(FRCD + 8);
    assert_eq!(high & 0xff_0000_ffff, 0x21_0000_0000 | u64::from(NIC.0));
    assert_eq!(guest.get_u64(FRCD + 32), 9 << 48, "the index");
    guest.set_u64(IRTA, 1 << 44);
    guest.command(SIRTP);
    assert_eq!(remap(&mut guest, msi_address(1), 0), Err(0x23));
}

#[test]
fn source_id_is_validated() {
    let mut guest = remapping_guest(true);
    let mut try_from = |source: u16, validation: u64| {
        entry(&guest, 1, 0x41_0001, validation);
        guest.submit(&[[4, 0]]);
        let remapped = guest
            .unit
            .remap(&guest.memory, SourceId(source), msi_address(1), 0);
        remapped.is_ok()
    };
    // Validation type 1 compares source IDs. The qualifier (SQ) selects which function bits to
    // ignore.
    for (qualifier, ignored) in [(0, 0), (1, 4), (2, 6), (3, 7)] {
        for difference in 0..16 {
            let validation = 1 << 18 | qualifier << 16 | 0x1234;
            let expected = difference & !ignored == 0;
            assert_eq!(try_from(0x1234 ^ difference, validation), expected);
        }
    }
    // Validation type 2 accepts a range of buses, here 0x12 to 0x34.
    for (bus, expected) in [(0x11, false), (0x12, true), (0x34, true), (0x35, false)] {
        assert_eq!(try_from(bus << 8 | 0x77, 2 << 18 | 0x1234), expected);
    }
}

#[test]
fn compatibility_format_needs_cfi_and_xapic_mode() {
    let msi = (0xfee0_1000, 0x41);
    let passed = RemappedInterrupt::Compatibility {
        address: msi.0,
        data: msi.1,
    };
    let mut guest = remapping_guest(false);
    assert_eq!(remap(&mut guest, msi.0, msi.1), Err(0x25));
    guest.command(CFI);
    assert_eq!(remap(&mut guest, msi.0, msi.1), Ok(passed));
    let mut guest = remapping_guest(true);
    guest.command(CFI);
    assert_eq!(remap(&mut guest, msi.0, msi.1), Err(0x25));
    guest.clear_command(IRE);
    assert_eq!(remap(&mut guest, msi.0, msi.1), Ok(passed));
    assert_eq!(guest.get(FSTS) & FSTS_PPF, FSTS_PPF);
}

#[test]
fn a_cached_entry_stays_until_it_is_invalidated() {
    for invalidation in [4, 4 | 1 << 4 | 5 << 32, 4 | 1 << 4 | 3 << 27 | 2 << 32] {
        let mut guest = remapping_guest(true);
        entry(&guest, 5, 0x41_0001, 0);
        assert_eq!(remap(&mut guest, msi_address(5), 0), Ok(message(0x41, 0)));
        entry(&guest, 5, 0x42_0001, 0);
        guest.submit(&[[4 | 1 << 4 | 4 << 32, 0]]);
        assert_eq!(remap(&mut guest, msi_address(5), 0), Ok(message(0x41, 0)));
        guest.submit(&[[invalidation, 0]]);
        assert_eq!(remap(&mut guest, msi_address(5), 0), Ok(message(0x42, 0)));
    }
}

/// Writes a posted entry for `vector` at index 3.
fn write_posted_entry(guest: &Guest, vector: u64, urgent: bool) {
    let urgent = u64::from(urgent) << 14;
    entry(
        guest,
        3,
        DESCRIPTOR << 32 | vector << 16 | 1 << 15 | urgent | 1,
        0,
    );
    guest.write_memory(DESCRIPTOR + 32, 0x17_00f2_0000);
}

#[test]
fn a_posted_interrupt_notifies_once() {
    let mut guest = remapping_guest(true);
    write_posted_entry(&guest, 0x91, false);
    let notification = Notification {
        vector: 0xf2,
        destination: 0x17,
    };
    for expected in [Some(notification), None] {
        let posted = RemappedInterrupt::Posted {
            vector: 0x91,
            descriptor: DESCRIPTOR,
            notification: expected,
        };
        assert_eq!(remap(&mut guest, msi_address(3), 0), Ok(posted));
        assert_eq!(guest.read_memory(DESCRIPTOR + 16), 1 << 0x11);
        assert_eq!(guest.read_memory(DESCRIPTOR + 32), 0x17_00f2_0001, "ON");
    }
    // Clear the outstanding-notification bit, as a CPU does when it takes the interrupt.
    guest.write_memory(DESCRIPTOR + 32, 0x17_00f2_0000);
    assert!(matches!(
        remap(&mut guest, msi_address(3), 0),
        Ok(RemappedInterrupt::Posted {
            notification: Some(_),
            ..
        })
    ));
    assert_eq!(guest.unit.counters().interrupts_posted, 3);
}

#[test]
fn suppression_exempts_urgent_interrupts() {
    for (urgent, notified) in [(false, false), (true, true)] {
        let mut guest = remapping_guest(true);
        write_posted_entry(&guest, 0x20, urgent);
        guest.write_memory(DESCRIPTOR + 32, 0x17_00f2_0002);
        let Ok(RemappedInterrupt::Posted { notification, .. }) =
            remap(&mut guest, msi_address(3), 0)
        else {
            panic!("posted");
        };
        assert_eq!(notification.is_some(), notified);
        assert_eq!(guest.read_memory(DESCRIPTOR), 1 << 0x20);
        assert_eq!(guest.read_memory(DESCRIPTOR + 32) & 1, u64::from(notified));
    }
}

#[test]
fn malformed_posted_descriptor_is_not_updated() {
    let mut guest = remapping_guest(true);
    for (offset, value) in [(32, 4), (32, 1 << 24), (40, 1), (56, 1 << 63)] {
        write_posted_entry(&guest, 0x20, false);
        let before = guest.read_memory(DESCRIPTOR + offset);
        guest.write_memory(DESCRIPTOR + offset, value);
        assert_eq!(remap(&mut guest, msi_address(3), 0), Err(0x28));
        guest.write_memory(DESCRIPTOR + offset, before);
        assert_eq!(guest.read_memory(DESCRIPTOR), 0);
    }
    entry(&guest, 3, DESCRIPTOR << 32 | 1 << 15 | 1, 1 << 44);
    guest.submit(&[[4, 0]]);
    assert_eq!(
        remap(&mut guest, msi_address(3), 0),
        Err(0x27),
        "no memory there"
    );
}

#[test]
fn posting_requires_capability() {
    let mut capabilities = Capabilities::scalable();
    capabilities.features -= Features::POSTED_INTERRUPTS;
    let mut guest = Guest::new(capabilities);
    guest.set_u64(IRTA, INTERRUPT_TABLE | IRTA_EIME | 7);
    guest.command(SIRTP);
    guest.command(IRE);
    write_posted_entry(&guest, 0x20, false);
    assert_eq!(remap(&mut guest, msi_address(3), 0), Err(0x24));
}

#[test]
fn table_does_not_wrap_around_the_address_space() {
    let mut guest = remapping_guest(true);
    guest.write_memory(0, 0x41_0001);
    guest.set_u64(IRTA, !0xfff | 15);
    guest.command(SIRTP);
    for index in [255, 256, 0xffff] {
        assert_eq!(remap(&mut guest, msi_address(index), 0), Err(0x23));
    }
}

#[test]
fn posted_notification_has_an_xapic_destination_without_extended_mode() {
    let mut guest = remapping_guest(false);
    write_posted_entry(&guest, 0x20, false);
    guest.write_memory(DESCRIPTOR + 32, 0xab00_00f2_0000);
    let expected = RemappedInterrupt::Posted {
        vector: 0x20,
        descriptor: DESCRIPTOR,
        notification: Some(Notification {
            vector: 0xf2,
            destination: 0xab,
        }),
    };
    assert_eq!(remap(&mut guest, msi_address(3), 0), Ok(expected));
    assert_eq!(guest.unit.counters().interrupts_remapped, 1);
}

#[test]
fn interrupts_are_counted_and_fpd_suppresses_fault_records() {
    let mut guest = remapping_guest(true);
    entry(&guest, 1, 0x41_0001, 0);
    entry(&guest, 2, 2, 0);
    for index in [1, 1, 1, 2, 2, 3] {
        assert_eq!(remap(&mut guest, msi_address(index), 0).is_ok(), index == 1);
    }
    let counters = guest.unit.counters();
    assert_eq!(
        (counters.interrupts_remapped, counters.interrupt_entry_hits),
        (3, 2)
    );
    assert_eq!(
        (counters.interrupts_blocked, counters.faults_recorded),
        (3, 1)
    );
}
