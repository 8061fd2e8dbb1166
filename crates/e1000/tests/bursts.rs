//! Drivers that write a tail register many times before the adapter is polled.

use e1000::vm_memory::{Bytes, GuestAddress};
use e1000::{Compat, E1000, FrameQueues};

use crate::common::registers::*;
use crate::common::{EOP, Machine, RING_SIZE, RS, TX_RING, frame, legacy};

/// Submits a frame of each length, with a write of TDT for each.
fn submit(machine: &mut Machine, lengths: impl Iterator<Item = u16>) {
    let buffer = machine.write_buffer(&frame(200));
    for length in lengths {
        machine.submit(&[legacy(buffer, length, EOP | RS)]);
    }
}

fn lengths(frames: impl IntoIterator<Item = Vec<u8>>) -> Vec<usize> {
    frames.into_iter().map(|frame| frame.len()).collect()
}

fn save_and_restore(machine: &mut Machine) {
    machine.nic = E1000::restore(machine.nic.state(), 0).unwrap();
}

#[test]
fn burst_that_fills_the_ring_is_sent_across_a_save() {
    for saved_after in 60..=68 {
        let mut machine = Machine::new(Compat::Qemu);
        submit(&mut machine, 60..saved_after);
        save_and_restore(&mut machine);
        submit(&mut machine, saved_after..68);
        assert_eq!(machine.get(IMS), 0);
        machine.process();
        assert!((0..8).all(|slot| machine.tx_status(slot) == 1));
        for length in 68..78 {
            submit(&mut machine, length..length + 1);
            machine.process();
        }
        assert_eq!(machine.nic.errors().bad_rings, 0);
        assert_eq!(lengths(machine.sent), Vec::from_iter(60..78));
    }
}

#[test]
fn full_ring_survives_a_busy_backend_and_a_disabled_transmitter() {
    let mut machine = Machine::new(Compat::Qemu);
    let mut network = FrameQueues::new(3);
    submit(&mut machine, 60..63);
    let _ = machine.nic.poll(&machine.memory, &mut network);
    submit(&mut machine, 63..71);
    assert!(machine.nic.poll(&machine.memory, &mut network).tx_blocked);
    machine.set(TCTL, 0);
    machine.nic.write(TCTL.into(), &TCTL_EN.to_le_bytes());
    let mut sent = Vec::new();
    for _ in 0..5 {
        save_and_restore(&mut machine);
        sent.extend(network.sent.drain(..));
        let _ = machine.nic.poll(&machine.memory, &mut network);
    }
    assert_eq!(lengths(sent), Vec::from_iter(60..71));
}

#[test]
fn lost_descriptors_are_counted() {
    for (compat, end, sent) in [(Compat::Qemu, 69, 61..69), (Compat::Datasheet, 68, 0..0)] {
        let mut machine = Machine::new(compat);
        submit(&mut machine, 60..end);
        machine.process();
        assert_eq!(machine.nic.errors().bad_rings, 1);
        assert_eq!(lengths(machine.sent), Vec::from_iter(sent));
    }
}

#[test]
fn earlier_kick_does_not_apply_to_a_new_head() {
    for polls_between in [false, true] {
        let mut machine = Machine::new(Compat::Qemu);
        let stale = legacy(machine.write_buffer(&frame(60)), 60, EOP);
        machine
            .memory
            .write_obj(stale, GuestAddress(TX_RING + 16 * 5))
            .unwrap();
        machine.nic.write(TCTL.into(), &TCTL_EN.to_le_bytes());
        machine.nic.write(TDH.into(), &5_u32.to_le_bytes());
        if polls_between {
            machine.process();
        }
        machine.set(TDT, 5);
        assert!(machine.sent.is_empty());
        assert_eq!(machine.nic.errors().bad_rings, 0);
    }
}

#[test]
fn waiting_frames_get_a_whole_ring_of_returned_buffers() {
    let mut machine = Machine::new(Compat::Qemu);
    let mut network = FrameQueues::new(32);
    network.incoming.extend((60..80).map(frame));
    machine.set(RDT, 0);
    for first in [60, 68] {
        assert!(machine.nic.poll(&machine.memory, &mut network).rx_blocked);
        for tail in 1..=RING_SIZE {
            machine
                .nic
                .write(RDT.into(), &(tail % RING_SIZE).to_le_bytes());
        }
        save_and_restore(&mut machine);
        let _ = machine.nic.poll(&machine.memory, &mut network);
        let received = (0..8).map(|slot| machine.received(slot).3);
        assert_eq!(lengths(received), Vec::from_iter(first..first + 8));
    }
    assert_eq!(network.incoming.len(), 4);
}
