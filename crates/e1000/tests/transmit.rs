//! The transmitter's descriptor options and limits.

use crate::common::registers::*;
use crate::common::{ContextFields, EOP, Machine, RS, TSE, VLE, context, data, frame, legacy, tcp};
use e1000::{Compat, PACKET_MAX};

/// With IC set, the adapter checksums the bytes from offset CSS onward and stores the result at
/// offset CSO (manual, 3.3.3).
#[test]
fn legacy_descriptor_inserts_a_checksum() {
    const IC: u8 = 1 << 2;
    let mut machine = Machine::new(Compat::Datasheet);
    let buffer = machine.write_buffer(&frame(60));
    let sent = machine.send(&[EOP, EOP | IC].map(|command| {
        let [address, word] = legacy(buffer, 60, command);
        [address, word | 20 << 16 | 56 << 40]
    }));
    let mut expected = frame(60);
    expected[20..22].copy_from_slice(&(!(0x3839_u16 + 0x3a3b)).to_be_bytes());
    assert_eq!(sent, [frame(60), expected]);
}

#[test]
fn first_data_descriptor_selects_the_checksums() {
    let mut machine = Machine::new(Compat::Datasheet);
    let buffer = machine.write_buffer(&frame(60));
    machine.send(&[context(ContextFields {
        ip_end: 15,
        transport_end: 35,
        command: 0,
        ..tcp(1234, 0)
    })]);
    assert_eq!(machine.nic.state().transmitter.checksum.payload, 1234);
    for options in 0..4 {
        let sent = machine.send(&[
            data(buffer, 30, 0, options),
            data(buffer + 30, 30, EOP, options ^ 3),
        ]);
        let mut expected = frame(60);
        if options & 1 != 0 {
            expected[24..26].copy_from_slice(&[!14, !15]);
        }
        if options & 2 != 0 {
            expected[50..52].copy_from_slice(&[!34, !35]);
        }
        assert_eq!(sent, [expected], "{options}");
    }
}

#[test]
fn ipv6_segments_get_their_payload_length() {
    let mut machine = Machine::new(Compat::Datasheet);
    let buffer = machine.write_buffer(&frame(224));
    let fields = ContextFields {
        transport: [54, 70],
        command: 1 | TSE,
        header: 74,
        ..tcp(150, 100)
    };
    let sent = machine.send(&[context(fields), data(buffer, 224, TSE | EOP, 2)]);
    let headers: Vec<_> = sent.iter().map(|segment| &segment[16..20]).collect();
    assert_eq!(headers, [[16, 17, 0, 120], [16, 17, 0, 70]]);
}

#[test]
fn report_packet_sent_applies_only_to_legacy_descriptors() {
    const RPS: u8 = 1 << 4;
    let mut machine = Machine::new(Compat::Datasheet);
    let buffer = machine.write_buffer(&frame(60));
    let [address, word] = legacy(buffer, 60, EOP | RPS);
    machine.send(&[[address, word | 0xae << 32], data(buffer, 60, EOP | RPS, 0)]);
    assert_eq!([machine.tx_status(0), machine.tx_status(1)], [0xa1, 0]);
    assert_eq!(machine.get(ICR), 0b11, "TXDW and TXQE");
}

#[test]
fn vlan_insertion_requires_descriptor_and_ctrl_bits() {
    for (control, command, length) in [(0, VLE, 60), (1 << 30, 0, 60), (1 << 30, VLE, 64)] {
        let mut machine = Machine::new(Compat::Datasheet);
        machine.set(CTRL, CTRL_SLU | control);
        let buffer = machine.write_buffer(&frame(60));
        let sent = machine.send(&[legacy(buffer, 60, EOP | command)]);
        assert_eq!(sent[0].len(), length);
    }
}

/// For a segmented packet, the VLE bit and the VLAN tag are valid only in the first data descriptor
/// (manual, 3.3.7.1).
#[test]
fn segments_get_the_tag_of_the_first_descriptor() {
    for compat in [Compat::Datasheet, Compat::Qemu] {
        let mut machine = Machine::new(compat);
        machine.set(CTRL, CTRL_SLU | CTRL_VME);
        let buffer = machine.write_buffer(&frame(204));
        let [address, word] = data(buffer, 54, TSE | VLE, 0);
        machine.send(&[context(tcp(150, 100)), [address, word | 0x0123 << 48]]);
        machine.nic = e1000::E1000::try_from(machine.nic.state()).unwrap();
        let sent = machine.send(&[data(buffer + 54, 150, TSE | EOP, 0)]);
        let tags: Vec<_> = sent.iter().map(|segment| &segment[12..16]).collect();
        assert_eq!(tags, [[0x81, 0, 1, 0x23]; 2]);
        assert_eq!(machine.get(IMC), 0);
        assert_eq!(machine.send(&[legacy(buffer, 60, EOP)]), [frame(60)]);
    }
}

#[test]
fn descriptors_wait_until_the_transmitter_is_enabled() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(TCTL, TCTL_PSP);
    let buffer = machine.write_buffer(&frame(60));
    machine.send(&[legacy(buffer, 59, EOP), legacy(buffer, 60, EOP)]);
    assert_eq!(machine.get(TDH), 0);
    machine.nic.write(TIPG.into(), &[0; 4]);
    assert!(!machine.nic.has_work());
    machine.nic.write(TCTL.into(), &TCTL_EN.to_le_bytes());
    assert!(machine.nic.has_work());
    machine.process();
    assert_eq!(machine.sent, [frame(60)]);
    assert_eq!(machine.nic.errors().short_frames, 1);
}

#[test]
fn packet_length_limit_is_exact() {
    let mut machine = Machine::new(Compat::Datasheet);
    for (rest, expected) in [(256, &[PACKET_MAX][..]), (257, &[])] {
        let sent = machine.send(&[data(0, 0x1_0000, 0, 0), data(0, rest, EOP, 0)]);
        assert_eq!(sent.iter().map(Vec::len).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn loopback_queue_holds_256_frames() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(RCTL, RCTL_EN | 1 << RCTL_LBM_SHIFT);
    machine.send(&[context(tcp(300, 1)), data(0, 354, TSE | EOP, 0)]);
    assert_eq!(machine.get(TPR), 256);
    assert_eq!(machine.nic.errors().loopback_overruns, 44);
}

#[test]
fn dma_addresses_have_64_bits() {
    let mut machine = Machine::new(Compat::Datasheet);
    assert!(machine.send(&[legacy(1 << 32, 60, EOP | RS)]).is_empty());
    machine.set(RDBAH, 1);
    machine.receive(&frame(60));
    assert_eq!(machine.nic.errors().faults, 2);
}
