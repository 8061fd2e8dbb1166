//! Tests of the EEPROM interface, the PHY registers and link control.

use crate::common::Machine;
use crate::common::registers::*;
use e1000::{Compat, E1000};

/// Clocks the low `count` bits of `bits` into DI, and returns the bits from DO (manual, 13.4.3).
fn shift_eeprom_bits(machine: &mut Machine, bits: u32, count: u32) -> u32 {
    (0..count).rev().fold(0, |output, bit| {
        let pins = 0x42 | (bits >> bit & 1) << 2;
        for clock in [0, 1, 1] {
            machine.set(EECD, pins | clock);
            assert_eq!(machine.get(EECD) & !8, 0x190 | pins | clock);
        }
        machine.nic = E1000::try_from(machine.nic.state()).unwrap();
        output << 1 | machine.get(EECD) >> 3 & 1
    })
}

#[test]
fn microwire_read_continues_with_the_next_word() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(EECD, !0x47);
    assert_eq!(machine.get(EECD), 0x118);
    assert_eq!(
        shift_eeprom_bits(&mut machine, 0b111 << 6, 9),
        0x1ff,
        "ERASE is ignored"
    );
    // Zeros before the start bit are ignored, and a zero precedes the data.
    assert_eq!(shift_eeprom_bits(&mut machine, 0b110 << 6 | 63, 12), 0xffe);
    shift_eeprom_bits(&mut machine, 0, 16);
    assert_eq!(shift_eeprom_bits(&mut machine, 0, 32), 0x5452_1200);
}

#[test]
fn eerd_reads_only_with_the_start_bit() {
    let mut machine = Machine::new(Compat::Datasheet);
    for (written, expected) in [(0x0201, 0x5634_0210), (0xffff_02fe, 0x0200)] {
        machine.set(EERD, written);
        assert_eq!(machine.get(EERD), expected);
    }
}

#[test]
fn mdic_reports_ready_error_and_interrupt() {
    let mut machine = Machine::new(Compat::Datasheet);
    for (case, written, expected, causes) in [
        ("write", 0x0424_0061, 0x1424_0061, 0),
        ("read with old flags and data", 0x5824_ffff, 0x1824_0061, 0),
        ("write to the id", 0x0422_1234, 0x1422_1234, 0),
        ("read with interrupt", 0x2822_0000, 0x3822_0141, 0x200),
        ("reserved operation", 0x0c22_0000, 0x5c22_0000, 0),
        ("absent PHY", 0x0842_0000, 0x5842_0000, 0),
    ] {
        machine.set(MDIC, written);
        assert_eq!(machine.get(MDIC), expected, "{case}");
        assert_eq!(machine.get(ICR), causes, "{case}");
    }
}

fn read_phy(machine: &mut Machine, register: u32) -> u32 {
    machine.set(MDIC, 0x0820_0000 | register << 16);
    machine.get(MDIC) & 0xffff
}

#[test]
fn phy_resets_restore_registers_and_keep_the_link_state() {
    for (cable, status) in [(true, 0x796d), (false, 0x7969)] {
        for (register, reset) in [(MDIC, 0x0420_8000), (CTRL, 0x8014_0240)] {
            let mut machine = Machine::new(Compat::Datasheet);
            machine.nic.set_link_up(cable);
            machine.set(MDIC, 0x0424_0061);
            machine.set(CTRL, 0x0014_0240);
            assert_eq!(read_phy(&mut machine, 4), 0x61);
            machine.set(register, reset);
            let found = [0, 1, 4].map(|register| read_phy(&mut machine, register));
            assert_eq!(found, [0x1140, status, 0x0de1]);
            assert_eq!(machine.get(CTRL), 0x0014_0240);
        }
    }
}

#[test]
fn negotiation_restarts_only_if_it_is_enabled() {
    for (written, control, status, causes) in [
        (0x0300, 0x0100, 0x796d, 0),
        (0x1100, 0x1100, 0x796d, 0),
        (0x1300, 0x1100, 0x7949, 4),
    ] {
        let mut machine = Machine::new(Compat::Datasheet);
        machine.set(MDIC, 0x0420_0000 | written);
        assert_eq!(machine.get(ICR), causes);
        let found = [0, 1].map(|register| read_phy(&mut machine, register));
        assert_eq!(found, [control, status]);
    }
}

#[test]
fn set_link_up_bit_controls_link() {
    let mut machine = Machine::new(Compat::Datasheet);
    for (control, status, causes) in [(0x41, 0x783, 0), (0x01, 0x781, 4), (0x41, 0x783, 4)] {
        machine.set(CTRL, control);
        let found = [CTRL, STATUS, ICR].map(|register| machine.get(register));
        assert_eq!(found, [control, status, causes]);
    }
}
