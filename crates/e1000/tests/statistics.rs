//! The statistics registers (manual, 13.7), and the counters for the VMM.

use crate::common::registers::*;
use crate::common::{EOP, MAC, Machine, frame, legacy};
use e1000::{Compat, E1000};

#[test]
fn frames_are_counted_by_size_and_destination() {
    let lengths = [64, 65, 127, 128, 255, 256, 511, 512, 1023, 1024];
    let destinations = [
        (MAC, &[][..]),
        ([0xff; 6], &[BPRC, BPTC]),
        ([1, 0, 0x5e, 0, 0, 1], &[MPRC, MPTC]),
    ];
    for ((index, octets), (destination, registers)) in
        (0_u32..).zip(lengths).zip(destinations.iter().cycle())
    {
        let mut machine = Machine::new(Compat::Datasheet);
        machine.set(RCTL, RCTL_EN | RCTL_MPE);
        let length: u16 = octets - 4;
        let mut bytes = frame(length.into());
        bytes[..6].copy_from_slice(destination);
        for _ in 0..2 {
            machine.send(&[legacy(machine.write_buffer(&bytes), length, EOP)]);
            machine.receive(&bytes);
        }
        let by_size = [PRC64, PTC64].map(|first| first + 4 * index.div_ceil(2));
        for register in (STATISTICS..STATISTICS_END).step_by(4) {
            let expected = match register {
                GORCL | GOTCL | TORL | TOTL => 2 * u32::from(octets),
                GPRC | GPTC | TPR | TPT => 2,
                _ if by_size.contains(&register) || registers.contains(&register) => 2,
                _ => 0,
            };
            assert_eq!(machine.get(register), expected, "{octets} {register:#x}");
        }
        let counts = machine.nic.counters();
        assert_eq!(
            [counts.tx_bytes, counts.rx_bytes],
            [2 * u64::from(length); 2]
        );
    }
}

#[test]
fn octet_counters_carry_and_saturate() {
    for (high, expected) in [(2, [63, 63, 3, 0, 0]), (!0, [!0, !0, !0, 0, 0])] {
        let mut machine = Machine::new(Compat::Datasheet);
        let mut state = machine.nic.state();
        state.registers[TORL as usize / 4..][..2].copy_from_slice(&[!0, high]);
        machine.nic = E1000::try_from(state).unwrap();
        machine.receive(&frame(60));
        let found = [TORL, TORL, TORH, TORL, TORH].map(|register| machine.get(register));
        assert_eq!(found, expected);
    }
}

#[test]
fn bad_accesses_and_port_exits_are_counted() {
    let mut nic = Machine::new(Compat::Datasheet).nic;
    for (offset, length, total) in [(8, 4, 0), (9, 4, 1), (8, 2, 2), (0x6000, 4, 3)] {
        nic.read(offset, &mut [0; 4][..length]);
        assert_eq!(nic.errors().bad_accesses, total);
    }
    nic.io_write(0, &[8, 0, 0, 0]);
    nic.io_write(0, &[4]);
    let mut address = [0; 4];
    nic.io_read(0, &mut address);
    assert_eq!(address, [8, 0, 0, 0]);
    assert_eq!((nic.errors().bad_accesses, nic.counters().io_exits), (4, 3));
    assert!(nic.exits().all(|exits| exits.register != ICR));
}

#[test]
fn register_offsets_map_to_names() {
    assert_eq!([name(0x8), name(0x3818)], ["STATUS", "TDT"]);
    for (first, last, array) in [
        (0x4000, 0x40fc, "statistics"),
        (0x5200, 0x53fc, "MTA"),
        (0x5400, 0x547c, "RAL, RAH"),
        (0x5600, 0x57fc, "VFTA"),
    ] {
        assert_eq!([name(first), name(last)], [array; 2]);
    }
    assert_eq!([0x4100, 0x5480, 0x5800].map(name), ["other"; 3]);
}
