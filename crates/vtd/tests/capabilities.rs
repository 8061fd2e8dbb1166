//! Tests that each optional feature is advertised and usable only when it is enabled.

use crate::common::registers::*;
use crate::common::{Guest, NIC};
use crate::scalable::{
    AW_48, DIRECTORY, NIC_CONTEXT, PGTT_FIRST_STAGE, PGTT_NESTED, PGTT_PASS_THROUGH,
    PGTT_SECOND_STAGE, pasid_entry, scalable_with,
};
use vtd::{Capabilities, Features, Unit};

fn capabilities_without(features: Features) -> Capabilities {
    let mut capabilities = Capabilities::scalable();
    capabilities.features -= features;
    capabilities
}

/// The expected values are from VT-d 11.4.2 and 11.4.3.
#[test]
fn cap_and_ecap_report_all_fields() {
    for (capabilities, expected) in [
        (Capabilities::legacy(), [0x00d2_078c_222f_0606, 0x00f0_0fdb]),
        (
            Capabilities::scalable(),
            [0x19d2_078c_2238_0e06, 0x0002_e998_a4f0_0fdf],
        ),
    ] {
        assert_eq!([capabilities.cap(), capabilities.ecap()], expected);
    }
    let smallest = capabilities_without(Features::WIDTH_48 | Features::WIDTH_57);
    assert_eq!(smallest.guest_address_bits(), 39);
}

#[test]
#[should_panic(expected = "Features::NESTED")]
fn nesting_needs_a_first_stage() {
    let _ = Unit::new(capabilities_without(Features::FIRST_STAGE));
}

#[test]
fn pasid_entries_cannot_use_missing_features() {
    for (features, first_word, third_word, reason) in [
        (
            Features::FIRST_STAGE | Features::NESTED,
            PGTT_FIRST_STAGE,
            0,
            Some(0x71),
        ),
        (
            Features::FIRST_5_LEVELS,
            PGTT_FIRST_STAGE,
            1 << 2,
            Some(0x71),
        ),
        (Features::NESTED, PGTT_NESTED | AW_48, 0, Some(0x75)),
        (Features::PASS_THROUGH, PGTT_PASS_THROUGH, 0, None),
        (
            Features::ACCESSED_DIRTY,
            PGTT_SECOND_STAGE | AW_48 | 1 << 9,
            0,
            Some(0x79),
        ),
        (
            Features::WIDTH_57,
            PGTT_SECOND_STAGE | 3 << 2,
            0,
            Some(0x79),
        ),
    ] {
        for (missing, expected) in [(Features::empty(), reason), (features, Some(0x5b))] {
            let mut guest = scalable_with(capabilities_without(missing));
            pasid_entry(&guest, 3, [first_word | 1, 1, third_word]);
            assert_eq!(guest.read(0).err(), expected, "{features:?}");
        }
    }
}

#[test]
fn contexts_and_descriptors_cannot_use_missing_features() {
    let device_tlb = Features::DEVICE_TLB | Features::PAGE_REQUESTS;
    for (missing, enabled, descriptor) in [(device_tlb, 0x5, 8), (Features::PAGE_REQUESTS, 0x15, 9)]
    {
        let mut guest = scalable_with(capabilities_without(missing));
        guest.write_memory(NIC_CONTEXT, DIRECTORY | enabled);
        assert_eq!(guest.read(0), Err(0x43));
        guest.submit(&[[descriptor, 0]]);
        assert_eq!(guest.get(IQERCD), 3);
    }
}

#[test]
fn domain_id_is_limited_to_its_width() {
    let mut guest = Guest::new(Capabilities {
        domain_bits: 4,
        ..Capabilities::legacy()
    });
    guest.enable();
    for (domain, expected) in [(16, Err(3)), (15, Ok(0))] {
        guest.context(NIC, domain, 2, 0, 4);
        assert_eq!(guest.read(0), expected);
    }
}

/// The expected values are from VT-d 11.4. Each value is eight bytes wide and may span two
/// registers.
#[test]
fn writable_bits_depend_on_features() {
    for (offset, with_all, with_none) in [
        (RTADDR, !0x3ff, !0x3ff),
        (CCMD, 0x7800_0000_0000_ffff, 0x7800_0000_0000_ffff),
        (FECTL, 0xffff_8000_0000, 0xffff_8000_0000),
        (FEADDR, !3, 0xffff_fffc),
        (IQT, 0x7_fff0, 0),
        (IQA, !0x7f8, 0),
        (IECTL, 0xffff_8000_0000, 0),
        (IEADDR, !3, 0),
        (IRTA, !0x7f0, 0),
        (PQH, 0x7_ffe0, 0),
        (PQA, !0xff8, 0),
        (PECTL, 0xffff_8000_0000, 0),
        (PEADDR, !3, 0),
        (IVA, 0, 0),
        (IOTLB, 0x3603_ffff << 32, 0x3603_ffff << 32),
    ] {
        for (missing, expected) in [
            (Features::empty(), with_all),
            (!Features::WIDTH_48, with_none),
        ] {
            let mut guest = Guest::new(capabilities_without(missing));
            guest.set_u64(offset, !0);
            guest.save_and_restore();
            assert_eq!(guest.get_u64(offset), expected, "{offset:#x}");
        }
    }
    let mut guest = Guest::new(capabilities_without(Features::EXTENDED_INTERRUPTS));
    for upper_address in [FEUADDR, IEUADDR, PEUADDR] {
        guest.set(upper_address, !0);
        assert_eq!(guest.get(upper_address), 0);
    }
}
