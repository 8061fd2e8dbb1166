//! Tests of register values against the manual, and of interrupt moderation, the PHY and the
//! EEPROM.

use crate::common::registers::*;
use crate::common::{EOP, IDE, MAC, Machine, RS, frame, legacy};
use e1000::{Compat, E1000, E1000State, RxOutcome};

/// Each register's name, offset, reset value, and value after writing all ones. Taken from table
/// 13-2 and the rest of chapter 13 of the manual.
const REGISTER_SPECS: [(&str, u32, u32, u32); 45] = [
    ("STATUS", STATUS, 0x0000_0783, 0x0000_0783),
    ("CTRL_EXT", CTRL_EXT, 0, u32::MAX),
    ("FCAL", FCAL, 0, u32::MAX),
    ("FCAH", FCAH, 0, 0xffff),
    ("FCT", FCT, 0, 0xffff),
    ("VET", VET, 0x8100, 0xffff),
    ("LEDCTL", LEDCTL, 0x0706_8302, u32::MAX),
    ("PBA", PBA, 0x0010_0030, u32::MAX),
    ("ICR", ICR, 0, 0),
    ("ITR", ITR, 0, 0xffff),
    ("ICS", ICS, 0, 0x0001_f7ff),
    ("IMC", IMC, 0, 0),
    ("RCTL", RCTL, 0, 0x06df_bffe),
    ("FCTTV", FCTTV, 0, u32::MAX),
    ("TXCW", TXCW, 0, 0xc000_ffff),
    ("FCRTL", FCRTL, 0, u32::MAX),
    ("FCRTH", FCRTH, 0, u32::MAX),
    ("RDBAL", RDBAL, 0, 0xffff_fff0),
    ("RDBAH", RDBAH, 0, u32::MAX),
    ("RDLEN", RDLEN, 0, 0x000f_ff80),
    ("RDH", RDH, 0, 0xffff),
    ("RDT", RDT, 0, 0xffff),
    ("RDTR", RDTR, 0, 0xffff),
    ("RADV", RADV, 0, 0xffff),
    ("TCTL", TCTL, 0, 0x037f_fffa),
    ("TIPG", TIPG, 0, u32::MAX),
    ("TDBAL", TDBAL, 0, 0xffff_fff0),
    ("TDBAH", TDBAH, 0, u32::MAX),
    ("TDLEN", TDLEN, 0, 0x000f_ff80),
    ("TIDV", TIDV, 0, 0xffff),
    ("TXDCTL", TXDCTL, 0, u32::MAX),
    ("TADV", TADV, 0, 0xffff),
    ("RXCSUM", RXCSUM, 0, u32::MAX),
    ("MTA[0]", MTA, 0, u32::MAX),
    ("MTA[127]", MTA + 0x1fc, 0, u32::MAX),
    ("RAL[0]", RAL, 0x1200_5452, u32::MAX),
    ("RAH[0]", RAL + 4, 0x8000_5634, 0x8003_ffff),
    ("RAH[15]", RAL + 0x7c, 0, 0x8003_ffff),
    ("VFTA[127]", VFTA + 0x1fc, 0, u32::MAX),
    ("after RAH[15]", RAL + 0x80, 0, 0),
    ("WUS", WUS, 0, 0),
    ("IP4AT[3]", IP4AT + 0x18, 0, u32::MAX),
    ("after IP4AT", IP4AT + 0x20, 0, 0),
    ("IMS", IMS, 0, 0x0001_f7ff),
    ("WUC", WUC, 0, u32::MAX),
];

#[test]
fn every_register_has_its_reset_value_and_its_writable_bits() {
    for (name, register, reset, ones) in REGISTER_SPECS {
        let mut nic = E1000::new(e1000::E1000Config {
            mac: MAC,
            compat: Compat::Datasheet,
        });
        let mut value = [0; 4];
        nic.read(register.into(), &mut value);
        assert_eq!(u32::from_le_bytes(value), reset, "{name} after reset");
        nic.write(register.into(), &[0xff; 4]);
        nic.read(register.into(), &mut value);
        assert_eq!(u32::from_le_bytes(value), ones, "{name} after ones");
    }
}

#[test]
fn qemu_compat_reset_values_match_measurements() {
    let mut machine = Machine::new(Compat::Qemu);
    assert_eq!(machine.get(CTRL), 0x0014_0240);
    assert_eq!(machine.get(STATUS), 0x8008_0783);
    assert_eq!(machine.get(LEDCTL), 0x602);
    assert_eq!(machine.get(PBA), 0x0010_0030);
}

#[test]
fn icr_is_cleared_by_reading_and_masks_are_set_and_cleared() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(ICS, ICR_LSC | ICR_TXDW);
    assert!(!machine.nic.interrupt(), "nothing is enabled");
    machine.set(IMS, ICR_LSC);
    assert!(machine.nic.interrupt());
    assert_eq!(machine.get(ICR), ICR_LSC | ICR_TXDW);
    assert!(!machine.nic.interrupt());
    assert_eq!(machine.get(ICR), 0);
    machine.set(IMC, ICR_LSC);
    assert_eq!(machine.get(IMS), 0);
    assert_eq!(machine.nic.counters().interrupts.raised, 1);
}

#[test]
fn interrupt_registers_change_only_the_written_bits() {
    let mut machine = Machine::new(Compat::Datasheet);
    for (set, clear) in [(ICS, ICR), (IMS, IMC)] {
        machine.set(set, 0b0011);
        machine.set(set, 0b0110);
        machine.set(clear, 0b1010);
        assert_eq!(machine.get(set), 0b0101);
    }
    assert_eq!(machine.nic.next_deadline(), None);
    assert!(E1000::try_from(machine.nic.state()).unwrap().interrupt());
}

#[test]
fn only_the_flush_bit_ends_a_running_delay() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(RDTR, 1 << 31 | 10);
    machine.receive(&frame(60));
    machine.set(RDTR, 10);
    machine.set(TIDV, 1 << 31);
    assert_eq!(machine.get(ICR), 0);
    assert_eq!(machine.nic.counters().interrupts.delayed, 1);
}

#[test]
fn mapped_register_page_avoids_exits_and_read_clear() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.nic.set_readable_page(true);
    machine.set(IMS, ICR_LSC);
    machine.set(ICS, ICR_LSC);
    for _ in 0..2 {
        assert_eq!(machine.get(ICR), ICR_LSC);
        assert!(machine.nic.interrupt(), "it asks for ever");
    }
    assert_eq!((machine.get(IMS), machine.get(EECD)), (ICR_LSC, 0x118));
    assert_eq!(machine.nic.exits().map(|exits| exits.reads).sum::<u64>(), 0);
    machine.get(PBA);
    assert_eq!(machine.nic.exits().map(|exits| exits.reads).sum::<u64>(), 1);
    machine.nic.set_readable_page(false);
    assert_eq!((machine.get(ICR), machine.get(ICR)), (ICR_LSC, 0));
}

#[test]
fn every_statistic_is_cleared_by_reading() {
    let mut machine = Machine::new(Compat::Datasheet);
    assert_eq!(machine.receive(&frame(100)), RxOutcome::Delivered);
    let expected = [(GPRC, 1), (BPRC, 1), (TPR, 1), (PRC64 + 4, 1)];
    for (register, value) in expected {
        assert_eq!(machine.get(register), value, "{register:#x}");
        assert_eq!(machine.get(register), 0, "{register:#x} a second time");
    }
    assert_eq!((machine.get(GORCL), machine.get(GORCH)), (104, 0));
    assert_eq!(machine.get(GORCL), 0, "reading the upper half clears both");
}

/// The distance between two interrupts is at least ITR * 256 ns (manual, 13.4.18).
#[test]
fn throttling_enforces_interrupt_interval() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(ITR, 100);
    machine.set(IMS, ICR_RXT0);
    machine.receive(&frame(60));
    assert!(machine.nic.interrupt(), "the first comes at once");
    machine.get(ICR);
    machine.receive(&frame(60));
    assert!(!machine.nic.interrupt());
    assert_eq!(machine.nic.next_deadline(), Some(25_600));
    machine.nic.advance(25_599);
    assert!(!machine.nic.interrupt());
    machine.nic.advance(25_600);
    assert!(machine.nic.interrupt());
    assert_eq!(machine.nic.counters().interrupts.raised, 2);
}

/// RDTR is restarted by each frame, RADV is not (manual, 13.4.30 and 13.4.31).
#[test]
fn rdtr_and_radv_delay_receive_interrupts() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(RDTR, 10);
    machine.set(RADV, 15);
    machine.set(IMS, ICR_RXT0);
    machine.receive(&frame(60));
    assert_eq!(machine.nic.next_deadline(), Some(10_240));
    machine.nic.advance(10_000);
    machine.receive(&frame(60));
    assert_eq!(machine.nic.next_deadline(), Some(15_360), "RADV bounds it");
    machine.nic.advance(15_359);
    assert!(!machine.nic.interrupt());
    machine.nic.advance(15_360);
    assert!(machine.nic.interrupt());
    assert_eq!(machine.get(ICR), ICR_RXT0);
    assert_eq!(machine.nic.next_deadline(), None);
    machine.receive(&frame(60));
    machine.set(RDTR, FLUSH | 10);
    let causes = machine.get(ICR);
    assert_eq!(causes & ICR_RXT0, ICR_RXT0, "the flush bit ends a delay");
}

#[test]
fn transmit_delay_requires_ide_bit() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(TIDV, 10);
    machine.set(TADV, 12);
    let buffer = machine.write_buffer(&frame(60));
    machine.send(&[legacy(buffer, 60, EOP | RS | IDE)]);
    assert_eq!(machine.get(ICR) & ICR_TXDW, 0);
    machine.nic.advance(10_240);
    assert_eq!(machine.get(ICR) & ICR_TXDW, ICR_TXDW);
    machine.send(&[legacy(buffer, 60, EOP | RS)]);
    assert_eq!(machine.get(ICR) & ICR_TXDW, ICR_TXDW);
}

fn mdic(machine: &mut Machine, value: u32) -> u32 {
    machine.set(MDIC, value);
    machine.get(MDIC)
}

#[test]
fn the_phy_is_an_m88e1011_with_a_link() {
    let mut machine = Machine::new(Compat::Datasheet);
    let read = |register: u32| 0b10 << 26 | 1 << 21 | register << 16;
    assert_eq!(mdic(&mut machine, read(2)) & 0x1000_ffff, 0x1000_0141);
    assert_eq!(mdic(&mut machine, read(3)) & 0xffff, 0x0c20);
    assert_eq!(mdic(&mut machine, read(1)) & 0x24, 0x24, "link, negotiated");
}

const READ_PHY: u32 = 0b10 << 26 | 1 << 21;
const WRITE_PHY: u32 = 0b01 << 26 | 1 << 21;
const PHY_STATUS: u32 = 1 << 16;

#[test]
fn negotiation_takes_time_and_ends_with_lsc() {
    let mut machine = Machine::new(Compat::Datasheet);
    mdic(&mut machine, WRITE_PHY | 0x1340);
    assert_eq!(machine.get(STATUS) & STATUS_LU, 0);
    let phy = mdic(&mut machine, READ_PHY | PHY_STATUS);
    assert_eq!(phy & 0x24, 0, "Linux asks the PHY, and would send at once");
    machine.get(ICR);
    let at = machine.nic.next_deadline().expect("it ends");
    machine.nic.advance(at);
    assert_eq!(machine.get(STATUS) & STATUS_LU, STATUS_LU);
    assert_eq!(mdic(&mut machine, READ_PHY | PHY_STATUS) & 0x24, 0x24);
    assert_eq!(machine.get(ICR), ICR_LSC);
}

#[test]
fn link_change_applies_after_autonegotiation() {
    for cable in [true, false] {
        let mut machine = Machine::new(Compat::Datasheet);
        mdic(&mut machine, WRITE_PHY | 0x1340);
        machine.nic.set_link_up(false);
        machine.nic.set_link_up(cable);
        assert_eq!(mdic(&mut machine, READ_PHY | PHY_STATUS) & 4, 0);
        machine.nic.advance(machine.nic.next_deadline().unwrap());
        let up = mdic(&mut machine, READ_PHY | PHY_STATUS) & 4 != 0;
        assert_eq!((up, machine.get(STATUS) & STATUS_LU != 0), (cable, cable));
    }
}

#[test]
fn phy_reset_renegotiates_with_link_partner() {
    let mut machine = Machine::new(Compat::Datasheet);
    let partner = |machine: &mut Machine| {
        let abilities = mdic(machine, READ_PHY | 5 << 16) & 0xffff;
        (abilities, mdic(machine, READ_PHY | 17 << 16) & 0xffff)
    };
    let before = partner(&mut machine);
    assert!(before.0 != 0 && before.1 != 0);
    mdic(&mut machine, WRITE_PHY | 0x8000);
    assert_eq!(partner(&mut machine), before);
    // The link still comes up if the PHY is reset during auto-negotiation, which Linux does on
    // every setup.
    mdic(&mut machine, WRITE_PHY | 0x1340);
    mdic(&mut machine, WRITE_PHY | 0x8000);
    machine.nic.advance(machine.nic.next_deadline().unwrap());
    assert_eq!(partner(&mut machine), before);
    assert_eq!(machine.get(STATUS) & STATUS_LU, STATUS_LU);
}

/// The (register, readable bits, written value) cases from `e1000_reg_test` in the Linux driver,
/// which `ethtool -t` runs on an 82540EM.
const SELF_TEST: [(u32, u32, u32); 19] = [
    (FCAL, u32::MAX, u32::MAX),
    (FCAH, 0xffff, u32::MAX),
    (FCT, 0xffff, u32::MAX),
    (VET, 0xffff, u32::MAX),
    (RDTR, 0xffff, u32::MAX),
    (RDBAH, u32::MAX, u32::MAX),
    (RDLEN, 0xf_ff80, 0xf_ffff),
    (RDH, 0xffff, 0xffff),
    (RDT, 0xffff, 0xffff),
    (FCRTH, 0xfff8, 0xfff8),
    (FCTTV, 0xffff, 0xffff),
    (TIPG, 0x3fff_ffff, 0x3fff_ffff),
    (TDBAH, u32::MAX, u32::MAX),
    (TDLEN, 0xf_ff80, 0xf_ffff),
    (RDBAL, 0xffff_fff0, u32::MAX),
    (TXCW, 0xc000_ffff, 0xffff),
    (TDBAL, 0xffff_fff0, u32::MAX),
    (TIDV, 0xffff, 0xffff),
    (RAL + 4, 0x8003_ffff, u32::MAX),
];

#[test]
fn linux_ethtool_self_test_passes() {
    let mut machine = Machine::new(Compat::Datasheet);
    for (register, readable, written) in SELF_TEST {
        for pattern in [0x5a5a_5a5a, 0xa5a5_a5a5, 0, u32::MAX] {
            machine.set(register, written & pattern);
            let expected = written & pattern & readable;
            assert_eq!(machine.get(register), expected, "{}", name(register));
        }
    }
    // The Linux driver's interrupt test raises each of the first ten causes.
    for cause in (0..10).map(|bit| 1 << bit) {
        machine.set(IMC, u32::MAX);
        machine.set(IMS, cause);
        machine.set(ICS, cause);
        assert!(machine.nic.interrupt(), "{cause:#x}");
        assert_eq!(machine.get(ICS) & cause, cause, "read without clearing");
        assert_eq!(machine.get(ICR) & cause, cause);
        assert_eq!(machine.get(ICS), 0);
    }
}

#[test]
fn unplugging_takes_link_down() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.nic.set_link_up(false);
    assert_eq!(machine.get(STATUS) & STATUS_LU, 0);
    assert_eq!(machine.get(ICR), ICR_LSC);
    assert_eq!(machine.receive(&frame(60)), RxOutcome::Disabled);
    machine.nic.set_link_up(true);
    assert_eq!(machine.receive(&frame(60)), RxOutcome::Delivered);
}

#[test]
fn the_io_ports_reach_the_registers() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.nic.io_write(0, &FCAL.to_le_bytes());
    machine.nic.io_write(4, &0x1234_5678_u32.to_le_bytes());
    assert_eq!(machine.get(FCAL), 0x1234_5678);
    let mut value = [0; 4];
    machine.nic.io_read(4, &mut value);
    assert_eq!(u32::from_le_bytes(value), 0x1234_5678);
}

#[test]
fn works_on_vm_device_buses() {
    use std::sync::{Arc, Mutex};
    use vm_device::bus::{MmioAddress, MmioRange, PioAddress, PioRange};
    use vm_device::device_manager::{IoManager, MmioManager, PioManager};

    let nic = Arc::new(Mutex::new(E1000::new(e1000::E1000Config {
        mac: MAC,
        compat: Compat::Datasheet,
    })));
    let (memory, ports) = (MmioAddress(0xfeb0_0000), PioAddress(0xc000));
    let mut buses = IoManager::new();
    let range = MmioRange::new(memory, E1000::MEMORY_LENGTH).unwrap();
    buses.register_mmio(range, nic.clone()).unwrap();
    let range = PioRange::new(ports, 64).unwrap();
    buses.register_pio(range, nic).unwrap();
    let at = MmioAddress(memory.0 + u64::from(FCAL));
    buses.mmio_write(at, &[1, 2, 3, 4]).unwrap();
    buses.pio_write(ports, &FCAL.to_le_bytes()).unwrap();
    let mut value = [0; 4];
    buses.pio_read(PioAddress(ports.0 + 4), &mut value).unwrap();
    assert_eq!(value, [1, 2, 3, 4]);
    buses.mmio_write(at, &[5, 6, 7, 8, 9, 10, 0, 0]).unwrap();
    buses.mmio_read(MmioAddress(at.0 + 4), &mut value).unwrap();
    assert_eq!(value, [9, 10, 0, 0]);
}

#[test]
fn exits_are_counted_by_register() {
    let mut machine = Machine::new(Compat::Datasheet);
    let before: u64 = machine.nic.exits().map(|e| e.reads + e.writes).sum();
    machine.get(STATUS);
    machine.get(STATUS);
    machine.set(TDT, 0);
    let of = |machine: &Machine, register| {
        let mut exits = machine.nic.exits().filter(|e| e.register == register);
        exits.next().map(|e| (e.reads, e.writes))
    };
    assert_eq!(of(&machine, STATUS), Some((2, 0)));
    assert_eq!(of(&machine, TDT), Some((0, 1)));
    let after: u64 = machine.nic.exits().map(|e| e.reads + e.writes).sum();
    assert_eq!(after - before, 3);
}

#[test]
fn restored_nic_resumes() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(RDTR, 10);
    machine.set(IMS, ICR_RXT0);
    machine.receive(&frame(60));
    let json = serde_json::to_string(&machine.nic.state()).unwrap();
    let state: E1000State = serde_json::from_str(&json).unwrap();
    machine.nic = E1000::try_from(state.clone()).unwrap();
    assert_eq!(machine.nic.state(), state);
    machine.nic.advance(10_240);
    assert!(machine.nic.interrupt());
    assert_eq!(machine.receive(&frame(61)), RxOutcome::Delivered);
    assert_eq!(machine.received(1).0, 61);
}
