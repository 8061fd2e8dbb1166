//! Tests of backpressure between the adapter and its backend.

use std::time::Duration;

use crate::common::registers::*;
use crate::common::{EOP, Machine, RS, TSE, VLE, context, data, frame, legacy, tcp};
use e1000::{Backend, Busy, Compat, E1000, FrameQueues};

/// Creates a machine with three packets queued: a TSO packet, a two-buffer packet with VLAN and
/// checksum offload, and a short packet.
fn machine_with_packets(compat: Compat) -> Machine {
    let mut machine = Machine::new(compat);
    machine.set(CTRL, CTRL_SLU | CTRL_VME);
    machine.get(ICR);
    let buffer = machine.write_buffer(&frame(500));
    machine.submit(&[
        context(tcp(446, 100)),
        data(buffer, 54, TSE, 3),
        data(buffer + 54, 446, TSE | EOP | RS, 0),
        data(buffer, 60, 0, 3),
        data(buffer + 60, 40, VLE | EOP | RS, 0),
        legacy(buffer, 42, EOP | RS),
    ]);
    machine
}

#[test]
fn backpressure_changes_neither_frames_nor_statistics() {
    for compat in [Compat::Datasheet, Compat::Qemu] {
        let mut expected = machine_with_packets(compat);
        expected.process();
        assert_eq!(expected.sent.len(), 7);
        for capacity in 1..=7 {
            let mut machine = machine_with_packets(compat);
            let (mut network, mut sent) = (FrameQueues::new(capacity), Vec::new());
            while machine.nic.poll(&machine.memory, &mut network).tx_blocked {
                assert!(machine.nic.poll(&machine.memory, &mut network).tx_blocked);
                sent.extend(network.sent.drain(..));
                assert_eq!(machine.tx_status(2), u8::from(sent.len() >= 5));
                assert_eq!(machine.get(ICS) & ICR_TXQE, 0);
            }
            sent.extend(network.sent);
            assert_eq!(sent, expected.sent);
            assert_eq!(machine.nic.state(), expected.nic.state());
            assert_eq!(machine.nic.counters(), expected.nic.counters());
        }
    }
}

#[test]
fn snapshot_under_backpressure_sends_each_frame_once() {
    let mut expected = machine_with_packets(Compat::Datasheet);
    expected.process();
    for capacity in 0..7 {
        let mut machine = machine_with_packets(Compat::Datasheet);
        let mut network = FrameQueues::new(capacity);
        assert!(machine.nic.poll(&machine.memory, &mut network).tx_blocked);
        machine.nic = E1000::try_from(machine.nic.state()).unwrap();
        machine.process();
        assert_eq!(machine.sent, expected.sent[capacity..]);
    }
}

#[test]
fn restarted_ring_does_not_skip_segments() {
    let mut machine = machine_with_packets(Compat::Datasheet);
    let mut network = FrameQueues::new(2);
    assert!(machine.nic.poll(&machine.memory, &mut network).tx_blocked);
    machine.set(TDH, 0);
    let mut expected = machine_with_packets(Compat::Datasheet);
    expected.process();
    assert_eq!(machine.sent, expected.sent);
}

#[test]
fn restarted_ring_discards_a_blocked_packet_after_a_restore() {
    let mut machine = Machine::new(Compat::Qemu);
    let buffer = machine.write_buffer(&frame(100));
    machine.submit(&[legacy(buffer, 40, 0), legacy(buffer + 40, 60, EOP)]);
    let status = machine.nic.poll(&machine.memory, &mut FrameQueues::new(0));
    assert!(status.tx_blocked);
    machine.nic = E1000::try_from(machine.nic.state()).unwrap();
    machine.set(TDH, 0);
    assert_eq!(machine.sent, [frame(100)]);
}

#[test]
fn out_of_range_tail_processes_ring_once_under_backpressure() {
    for compat in [Compat::Datasheet, Compat::Qemu] {
        let mut machine = Machine::new(compat);
        let buffer = machine.write_buffer(&frame(60));
        machine.submit(&[legacy(buffer, 60, EOP); 8]);
        machine.nic.write(TDT.into(), &8_u32.to_le_bytes());
        for expected in [3, 3, 2, 0] {
            let mut network = FrameQueues::new(3);
            let _ = machine.nic.poll(&machine.memory, &mut network);
            assert_eq!(network.sent.len(), expected);
            machine.nic = E1000::try_from(machine.nic.state()).unwrap();
        }
    }
}

#[test]
fn tail_equal_to_ring_size_survives_backpressure() {
    let mut machine = Machine::new(Compat::Qemu);
    let buffer = machine.write_buffer(&frame(67));
    let descriptors = Vec::from_iter((60..68).map(|length| legacy(buffer, length, EOP)));
    machine.submit(&descriptors);
    let mut network = FrameQueues::new(6);
    machine.nic.write(TDT.into(), &7_u32.to_le_bytes());
    assert!(machine.nic.poll(&machine.memory, &mut network).tx_blocked);
    machine.set(TDT, 8);
    assert_eq!(machine.sent[..2], [frame(66), frame(67)]);
}

/// A backend that echoes each frame, and can buffer only one.
pub(crate) struct Echo(pub(crate) Option<Vec<u8>>);

impl Backend for Echo {
    fn send(&mut self, frame: &[u8]) -> Result<(), Busy> {
        if self.0.is_some() {
            return Err(Busy);
        }
        self.0 = Some(frame.to_vec());
        Ok(())
    }

    fn peek(&mut self) -> Option<&[u8]> {
        self.0.as_deref()
    }

    fn pop(&mut self) {
        self.0 = None;
    }
}

#[test]
fn delivering_a_reply_unblocks_the_transmitter() {
    let mut machine = Machine::new(Compat::Datasheet);
    let buffer = machine.write_buffer(&frame(61));
    machine.submit(&[legacy(buffer, 60, EOP), legacy(buffer, 61, EOP)]);
    for (slot, length, timeout) in [(0, 60, Some(Duration::ZERO)), (1, 61, None)] {
        let status = machine.nic.poll(&machine.memory, &mut Echo(None));
        assert_eq!(status.timeout, timeout);
        assert_eq!(machine.received(slot).3, frame(length));
    }
}

#[test]
fn poll_returns_during_a_flood_of_filtered_frames() {
    let mut machine = Machine::new(Compat::Datasheet);
    let mut network = FrameQueues::new(0);
    network.incoming.resize(300, vec![2; 60]);
    for expected in [(44, Some(Duration::ZERO)), (0, None)] {
        let status = machine.nic.poll(&machine.memory, &mut network);
        assert_eq!((network.incoming.len(), status.timeout), expected);
    }
}
