//! Tests of driver behaviour that violates the manual but works under QEMU. `qemu_oracle` confirms
//! the expected values.

use crate::common::registers::*;
use crate::common::{EOP, Machine, RING_SIZE, RS, TX_RING, frame, legacy};
use e1000::descriptor::{STATUS_DD, STATUS_EOP};
use e1000::vm_memory::{Bytes, GuestAddress};
use e1000::{Compat, E1000, RxOutcome};

/// Checks that `driver` succeeds with `Compat::Qemu` and fails with `Compat::Datasheet`.
fn assert_requires_qemu_compat(driver: impl Fn(&mut Machine) -> bool) {
    assert!(driver(&mut Machine::new(Compat::Qemu)));
    assert!(!driver(&mut Machine::new(Compat::Datasheet)));
}

fn sends_frame_unchanged(machine: &mut Machine, length: u16) -> bool {
    let buffer = machine.write_buffer(&frame(length.into()));
    machine.send(&[legacy(buffer, length, EOP | RS)]) == [frame(length.into())]
}

/// U-Boot sets SWESMBI, and reads the EEPROM only if the bit stays set.
#[test]
fn software_semaphore_can_be_taken() {
    for compat in [Compat::Datasheet, Compat::Qemu] {
        let mut machine = Machine::new(compat);
        for value in [2, 0] {
            machine.set(SWSM, value);
            assert_eq!(machine.get(SWSM), value);
        }
    }
}

#[test]
fn receive_tail_may_equal_the_ring_size() {
    assert_requires_qemu_compat(|machine| {
        machine.set(RDT, RING_SIZE);
        (0..2 * RING_SIZE).all(|_| {
            machine.nic.can_receive(64) && machine.receive(&frame(64)) == RxOutcome::Delivered
        })
    });
}

#[test]
fn transmit_ring_may_have_one_descriptor() {
    assert_requires_qemu_compat(|machine| {
        machine.set(TDLEN, 16);
        let is_sent = sends_frame_unchanged(machine, 64);
        machine.set(TDT, 1);
        is_sent && machine.sent == [frame(64)] && machine.tx_status(0) == STATUS_DD
    });
}

#[test]
fn receive_ring_of_one_descriptor_signals_rxo() {
    assert_requires_qemu_compat(|machine| {
        machine.set(RDLEN, 16);
        machine.set(RDT, 1);
        (64..67).all(|length| {
            let outcome = machine.receive(&frame(length));
            let (_, status, _, bytes) = machine.received(0);
            let is_complete = status & STATUS_EOP != 0 && bytes == frame(length);
            outcome == RxOutcome::Delivered && is_complete && machine.get(ICR) & ICR_RXO != 0
        })
    });
}

#[test]
fn short_frame_needs_no_padding() {
    assert_requires_qemu_compat(|machine| {
        machine.set(TCTL, TCTL_EN);
        sends_frame_unchanged(machine, 42)
    });
}

#[test]
fn link_is_up_without_set_link_up_bit() {
    assert_requires_qemu_compat(|machine| {
        machine.set(CTRL, 0x21);
        machine.get(STATUS) & STATUS_LU != 0 && sends_frame_unchanged(machine, 64)
    });
}

#[test]
fn frames_are_sent_during_a_negotiation() {
    assert_requires_qemu_compat(|machine| {
        machine.set(MDIC, 0x0420_1340);
        assert_eq!(machine.get(STATUS) & STATUS_LU, 0);
        sends_frame_unchanged(machine, 64)
    });
}

#[test]
fn tail_may_be_written_with_a_short_store() {
    for width in [1, 2] {
        assert_requires_qemu_compat(|machine| {
            let buffer = machine.write_buffer(&frame(64));
            let written = machine
                .memory
                .write_obj(legacy(buffer, 64, EOP), GuestAddress(TX_RING));
            written.unwrap();
            machine.nic.write(TDT.into(), &[1, 0][..width]);
            machine.process();
            machine.sent == [frame(64)]
        });
    }
}

#[test]
fn rings_survive_ctrl_rst() {
    assert_requires_qemu_compat(|machine| {
        machine.set(CTRL, CTRL_SLU | CTRL_RST);
        sends_frame_unchanged(machine, 64)
    });
}

#[test]
fn frame_with_too_few_buffers_is_not_held_back() {
    assert_requires_qemu_compat(|machine| {
        machine.set(RCTL, RCTL_EN | RCTL_BAM | RCTL_LPE);
        machine.set(RDT, 1);
        machine.nic.can_receive(9000)
    });
}

#[test]
fn state_keeps_compat_and_all_registers() {
    let mut machine = Machine::new(Compat::Qemu);
    let length = machine.nic.state().registers.len();
    assert_eq!(length, END as usize / 4, "as in earlier releases");
    let registers = [RDBAL, IMS, ICS, WUPM, FFVT, PBM + 0xfffc];
    for register in registers {
        machine.set(register, u32::MAX);
    }
    let mut state = machine.nic.state();
    machine.nic = E1000::try_from(state.clone()).unwrap();
    assert_eq!(machine.nic.config().compat, Compat::Qemu);
    assert_eq!(registers.map(|at| machine.get(at)), [u32::MAX; 6]);
    state.compat = Compat::Datasheet;
    assert_eq!(E1000::try_from(state).unwrap_err().field, "registers");
}

/// Version 0.1.0 used the manual's registers for `Compat::Qemu` too, and required CTRL.SLU for a
/// link.
#[test]
fn state_of_an_earlier_release_is_restored() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(CTRL, 0);
    machine.set(TIDV, 8);
    let mut state = machine.nic.state();
    state.compat = Compat::Qemu;
    machine.nic = E1000::try_from(state).unwrap();
    assert!(sends_frame_unchanged(&mut machine, 64));
}
