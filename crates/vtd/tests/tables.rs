//! Tests table indexing, reserved bits and permissions in legacy and scalable mode.

use crate::common::registers::*;
use crate::common::{CONTEXTS, Guest, NIC, ROOT, legacy};
use crate::scalable::{
    AW_48, CONTEXT, DIRECTORY, NIC_CONTEXT, PASID_7, PASID_TABLE, PGTT_FIRST_STAGE, PGTT_NESTED,
    PGTT_PASS_THROUGH, PGTT_SECOND_STAGE, map_first, pasid_entry, scalable, translate_request,
};
use vtd::AccessKind::{Read, Write};
use vtd::{Capabilities, Iova, Pasid, Request, SourceId};

#[test]
fn bus_function_and_pasid_select_their_entries() {
    let source = SourceId(0x0385);
    let (mut guest, _) = legacy();
    guest.context(source, 1, 2, 0, 4);
    assert_eq!(
        guest.translate(source, 8, Read).unwrap().contiguous(),
        0xff8
    );

    let mut guest = scalable();
    let pasids = guest.table();
    guest.write_memory(ROOT + 3 * 16 + 8, CONTEXT | 1);
    // A directory size field (PDTS) of 1 selects 256 entries.
    guest.write_memory(CONTEXT + 5 * 32, DIRECTORY | 1 << 9 | 9);
    guest.write_memory(CONTEXT + 5 * 32 + 8, 0x4000);
    guest.write_memory(DIRECTORY + 255 * 8, pasids | 1);
    guest.write_memory(pasids + 2 * 64, PGTT_PASS_THROUGH | 1);
    for (pasid, expected) in [
        (Pasid::new(0x3fc2), None),
        (Pasid::new(0x3fc3), Some(0x59)),
        (Pasid::new(0x4000), Some(0x46)),
        (None, Some(0x48)),
    ] {
        let request = Request {
            pasid,
            ..Request::new(source, Iova(0), Read)
        };
        let fault = guest.unit.translate(&guest.memory, &request).err();
        assert_eq!(fault.map(|fault| fault.reason.number()), expected);
    }
}

#[test]
fn high_bits_of_entries_are_reserved() {
    let entry = PASID_TABLE + 3 * 64;
    for (is_legacy, words, bit, reason) in [
        (true, &[ROOT][..], 46, 0xa),
        (true, &[CONTEXTS + 0x100], 46, 0xb),
        (false, &[ROOT], 52, 0x3a),
        (
            false,
            &[
                NIC_CONTEXT,
                NIC_CONTEXT + 8,
                NIC_CONTEXT + 16,
                NIC_CONTEXT + 24,
            ],
            52,
            0x42,
        ),
        (false, &[DIRECTORY], 52, 0x52),
        (false, &[entry + 8], 16, 0x5a),
        (
            false,
            &[entry, entry + 16, entry + 24, entry + 32, entry + 40],
            52,
            0x5a,
        ),
    ] {
        // Also set bits in pairs, to check that the same bit in two words does not cancel out.
        for changed in words.windows(1).chain(words.windows(2)) {
            let mut guest = if is_legacy { legacy().0 } else { scalable() };
            guest.write_memory(entry, PGTT_PASS_THROUGH | 1);
            for &at in changed {
                guest.write_memory(at, guest.read_memory(at) | 1 << bit);
            }
            assert_eq!(guest.read(0), Err(reason), "{changed:x?}");
        }
    }
}

#[test]
fn fpd_applies_to_its_own_level_and_those_below() {
    let mut guest = scalable();
    let entries = [
        (NIC_CONTEXT, DIRECTORY),
        (DIRECTORY, PASID_TABLE),
        (PASID_TABLE + 3 * 64, PGTT_SECOND_STAGE | AW_48),
    ];
    for (absent, reason) in (0..).zip([0x41, 0x51, 0x59, 0x79]) {
        for disabled in 0..8_u64 {
            for (level, (at, value)) in (0..).zip(entries) {
                guest.write_memory(
                    at,
                    value | (disabled >> level & 1) << 1 | u64::from(level != absent),
                );
            }
            guest.command(SRTP);
            let fault = guest.translate(NIC, 0, Read).unwrap_err();
            let expected = (reason, disabled.trailing_zeros() <= absent);
            assert_eq!((fault.reason.number(), fault.unrecorded), expected);
        }
    }
}

#[test]
fn first_stage_faults_name_the_failing_table() {
    let mut guest = scalable();
    let (first, second) = (guest.table(), guest.table());
    let (unbacked, reserved) = (1 << 30, 2 << 30);
    guest.map(second, 4, 0, 3, 3);
    guest.map(second, 4, unbacked, unbacked | 3, 3);
    guest.map(second, 4, reserved, 1 << 61 | 0x1003, 3);
    map_first(&mut guest, first, 0, 1 << 48 | 7);
    for (mode, top, entry, reason) in [
        (PGTT_NESTED, first, guest.read_memory(first), 0x84),
        (PGTT_FIRST_STAGE, unbacked, 0, 0x73),
        (PGTT_FIRST_STAGE, first, unbacked | 7, 0x70),
        (PGTT_FIRST_STAGE, first, 0x87, 0x72),
        (PGTT_NESTED, unbacked, 0, 0x73),
        (PGTT_NESTED, first, unbacked | 7, 0x70),
        (PGTT_NESTED, first, 1 << 48 | 7, 0x74),
        (PGTT_NESTED, first, reserved | 7, 0x7a),
    ] {
        pasid_entry(&guest, 3, [second | mode | AW_48 | 1, 1, top]);
        guest.write_memory(first, entry);
        guest.command(SRTP);
        assert_eq!(guest.read(0), Err(reason), "{mode:#x} {entry:#x}");
    }
}

#[test]
fn read_caches_write_permission_only_if_no_dirty_update_is_needed() {
    const WPE: u64 = 1 << 4;
    const SSADE: u64 = 1 << 9;
    // `expected` says whether an unprivileged and a privileged request get write permission.
    for (leaf, protect, second_rights, flags, expected) in [
        (0x47, WPE, 3, 0, [true, true]),
        (0x07, 0, 3, 0, [false, false]),
        (0x45, 0, 3, 0, [false, true]),
        (0x45, WPE, 3, 0, [false, false]),
        (0x47, 0, 1, 0, [false, false]),
        (0x47, 0, 3, SSADE, [false, false]),
    ] {
        let mut guest = scalable();
        let (first, second) = (guest.table(), guest.table());
        pasid_entry(
            &guest,
            7,
            [
                second | PGTT_NESTED | AW_48 | flags | 1,
                1,
                first | protect | 1,
            ],
        );
        map_first(&mut guest, first, 0, 0x20_0000 | leaf);
        guest.map(second, 4, 0, 3, 2);
        guest.map(second, 4, 0x20_0000, second_rights, 2);
        let writable = [false, true].map(|privileged| {
            translate_request(&mut guest, Some(PASID_7), 0, Read, privileged)
                .unwrap()
                .write
        });
        assert_eq!(
            writable, expected,
            "{leaf:#x} {protect} {second_rights} {flags}"
        );
        assert_eq!(guest.unit.counters().walks, 1);
    }
}

#[test]
fn iotlb_hit_needs_a_valid_address_and_privilege() {
    let mut guest = scalable();
    let root = guest.table();
    pasid_entry(&guest, 7, [root | PGTT_SECOND_STAGE | AW_48 | 1, 1, 0]);
    guest.map(root, 4, 0, 0x20_0003, 2);
    let found = translate_request(&mut guest, Some(PASID_7), 8, Read, false).unwrap();
    assert_eq!(found.contiguous(), 0x1f_fff8);
    assert_eq!(
        translate_request(&mut guest, Some(PASID_7), 8, Read, true),
        Err(0x5d)
    );
    assert_eq!(
        translate_request(&mut guest, Some(PASID_7), 1 << 60, Read, false),
        Err(0x83)
    );
}

#[test]
fn translated_requests_are_checked_in_both_modes() {
    let mut legacy_mode = Guest::new(Capabilities::scalable());
    legacy_mode.context(NIC, 1, 1, 0, 4);
    legacy_mode.enable();
    let scalable_mode = scalable();
    pasid_entry(&scalable_mode, 3, [PGTT_PASS_THROUGH | 1, 1, 0]);
    let reasons = |guest: &mut Guest| {
        [(1 << 52) - 1, 1 << 52, 0xfee0_0000].map(|address| {
            let checked = guest
                .unit
                .check_translated(&guest.memory, NIC, address, Write);
            checked.err().map(|fault| fault.reason.number())
        })
    };
    for (mut guest, expected) in [
        (legacy().0, [Some(0xd); 3]),
        (legacy_mode, [None, Some(0x4), Some(0xe)]),
        (scalable_mode, [None, Some(0x83), Some(0x87)]),
    ] {
        assert_eq!(reasons(&mut guest), expected);
        guest.clear_command(TE);
        assert_eq!(reasons(&mut guest), [Some(0xd); 3]);
    }
}

#[test]
fn translation_request_faults_on_a_malformed_table() {
    let mut guest = scalable();
    pasid_entry(&guest, 3, [1 << 40 | PGTT_SECOND_STAGE | AW_48 | 1, 1, 0]);
    let request = Request::new(NIC, Iova(0), Read);
    let refused = guest.unit.translate_ats(&guest.memory, &request);
    assert_eq!(refused.unwrap_err().reason.number(), 0x7b);
    assert_eq!(guest.get(FSTS), FSTS_PPF);
}

#[test]
fn context_cache_evicts_without_confusing_requesters() {
    let (mut guest, root) = legacy();
    guest.map(root, 4, 0, 0x5003, 1);
    for source in (0x200..0x400).chain(0x200..0x400).map(SourceId) {
        let (kind, expected) = if source.0 % 3 == 0 {
            (0, 0x5000)
        } else {
            (2, 0)
        };
        guest.context(source, 1, kind, root, 4);
        assert_eq!(guest.translate(source, 0, Read).unwrap().address, expected);
    }
}

#[test]
fn cached_large_page_does_not_translate_the_interrupt_range() {
    let (mut guest, root) = legacy();
    guest.map(root, 4, 0xfee0_0000, 0x20_0003, 2);
    for _ in 0..2 {
        assert_eq!(guest.write(0xfee0_0000), Err(0xe));
        assert_eq!(guest.write(0xfef0_0000), Ok(0x30_0000));
    }
}
