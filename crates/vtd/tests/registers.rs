//! Tests of register reads and writes.

use crate::common::Guest;
use crate::common::registers::*;
use vtd::{Capabilities, Features};

#[test]
fn capability_registers_match_configuration() {
    let mut guest = Guest::new(Capabilities::legacy());
    let cap = guest.get_u64(CAP);
    assert_eq!(cap & 7, 6, "ND: 16 bits");
    assert_eq!(cap >> 8 & 0x1f, 0b0110, "SAGAW: 39 and 48 bits");
    assert_eq!(cap >> 16 & 0x3f, 47, "MGAW");
    assert_eq!((cap >> 24 & 0x3ff) * 16, FRCD, "FRO");
    assert_eq!(cap >> 34 & 0xf, 3, "SSLPS: 2 MiB and 1 GiB");
    assert_eq!(cap >> 40 & 0xff, 7, "NFR: 8 registers");
    let ecap = guest.get_u64(ECAP);
    assert_eq!((ecap >> 8 & 0x3ff) * 16, IVA, "IRO");
    assert_eq!(ecap & 0xff, 0b1101_1011, "C, QI, IR, EIM, PT, SC");
    assert_eq!(guest.get(VER), 0x10);
    for control in [FECTL, IECTL] {
        assert_eq!(guest.get(control), INTERRUPT_MASK);
    }
    assert_eq!(guest.get(PECTL), 0, "no page requests here");
}

#[test]
fn read_only_bits_ignore_writes() {
    let mut guest = Guest::new(Capabilities::legacy());
    let expected = [
        (VER, 0x10),
        (GSTS, 0),
        (FEDATA, 0xffff),
        (FEADDR, 0xffff_fffc),
        (FEUADDR, 0xffff_ffff),
        (PMEN, 0),
        (IQH, 0),
        (IEDATA, 0xffff),
        (IQERCD, 0),
        (PQA, 0),
    ];
    for (register, value) in expected {
        guest.set(register, u32::MAX);
        assert_eq!(guest.get(register), value, "register {register:#x}");
    }
    guest.set_u64(IQA, u64::MAX);
    assert_eq!(guest.get_u64(IQA), !0xff8, "no DW without scalable mode");
    guest.set_u64(IRTA, u64::MAX);
    assert_eq!(guest.get_u64(IRTA), !0x7f0);
}

#[test]
fn qword_registers_accept_dword_writes() {
    let mut guest = Guest::new(Capabilities::legacy());
    guest.set(RTADDR, 0x4567_8000);
    guest.set(RTADDR + 4, 0x12);
    assert_eq!(guest.get_u64(RTADDR), 0x12_4567_8000);
    assert_eq!(guest.get(RTADDR + 4), 0x12);
}

#[test]
fn invalid_accesses_are_ignored_and_counted() {
    let mut guest = Guest::new(Capabilities::legacy());
    for (offset, length) in [(RTADDR, 2), (RTADDR + 1, 4), (RTADDR, 16), (LENGTH, 4)] {
        guest.unit.write(&guest.memory, offset, &vec![0xff; length]);
        let mut data = vec![0xff; length];
        guest.unit.read(offset, &mut data);
        assert_eq!(data, vec![0; length]);
    }
    assert_eq!(guest.get_u64(RTADDR), 0);
    assert_eq!(guest.unit.counters().bad_accesses, 8);
}

#[test]
fn each_command_updates_its_status_bit() {
    let mut guest = Guest::new(Capabilities::legacy());
    for command in [QIE, IRE, CFI, TE] {
        guest.command(command);
        assert_ne!(guest.get(GSTS) & command, 0);
        assert_eq!(guest.unit.is_translation_enabled(), command == TE);
        assert_eq!(guest.unit.is_interrupt_remapping_enabled(), command != QIE);
    }
    guest.command(SRTP);
    guest.command(SIRTP);
    guest.save_and_restore();
    assert_eq!(guest.get(GSTS), TE | SRTP | QIE | IRE | SIRTP | CFI);
    guest.clear_command(TE);
    assert_eq!(guest.get(GSTS), SRTP | QIE | IRE | SIRTP | CFI);
}

#[test]
fn unsupported_commands_are_ignored() {
    let mut capabilities = Capabilities::legacy();
    capabilities.features = Features::WIDTH_48;
    let mut guest = Guest::new(capabilities);
    for command in [QIE, IRE, CFI, SIRTP] {
        guest.command(command);
    }
    assert_eq!(guest.get(GSTS), 0);
    guest.set_u64(IQA, u64::MAX);
    assert_eq!(guest.get_u64(IQA), 0);
}

#[test]
fn register_invalidation_completes_before_readback() {
    let mut guest = Guest::new(Capabilities::legacy());
    for granularity in 1..=3_u64 {
        guest.set_u64(CCMD, ICC | granularity << 61);
        assert_eq!(guest.get_u64(CCMD) >> 59, granularity << 2 | granularity);
        guest.set_u64(IOTLB, IVT | granularity << 60);
        assert_eq!(guest.get_u64(IOTLB) >> 57, granularity << 3 | granularity);
    }
    // The address mask exceeds CAP.MAMV, so nothing is invalidated and the actual granularity
    // (IAIG) reads as 0.
    guest.set_u64(IVA, 19);
    guest.set_u64(IOTLB, IVT | 3 << 60);
    assert_eq!(guest.get_u64(IOTLB) >> 57 & 3, 0);
}
