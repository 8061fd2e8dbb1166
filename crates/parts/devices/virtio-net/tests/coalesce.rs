//! Merged segments for the driver.

use virtio_net::virtqueue::vm_memory::{Bytes, GuestAddress};
use virtio_net::{Joiner, NetFeatures, Offload};

use crate::common::{
    BUFFERS, Machine, RxOutcome, assert_checksums, frame, header, memory, ones_complement_sum, tcp4,
};

pub(crate) const LARGE: [NetFeatures; 4] = [
    NetFeatures::GUEST_CSUM,
    NetFeatures::GUEST_TSO4,
    NetFeatures::GUEST_TSO6,
    NetFeatures::MRG_RXBUF,
];

fn features() -> NetFeatures {
    crate::common::union(&LARGE)
}

/// TCP over IPv6 with options, as sent by a driver that leaves segmentation to the device.
fn tcp6(payload: usize) -> Vec<u8> {
    let mut packet = frame(86 + payload);
    packet[12..14].copy_from_slice(&[0x86, 0xdd]);
    let length = u16::try_from(32 + payload).unwrap().to_be_bytes();
    packet[14..22].copy_from_slice(&[0x60, 0, 0, 0, length[0], length[1], 6, 64]);
    packet[54..86].copy_from_slice(&[
        4, 210, 0, 80, 1, 2, 3, 4, 0, 0, 0, 1, 0x80, 0x18, 255, 255, 0, 0, 0, 0, 1, 1, 8, 10, 1, 2,
        3, 4, 5, 6, 7, 8,
    ]);
    let sum = ones_complement_sum(&[&packet[22..54], &[0, 6], &length].concat());
    packet[70..72].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// Returns the device's segments of a packet.
pub(crate) fn segments(packet: &[u8], size: u16) -> Vec<Vec<u8>> {
    let memory = memory();
    let send = [
        NetFeatures::CSUM,
        NetFeatures::HOST_TSO4,
        NetFeatures::HOST_TSO6,
    ];
    let mut machine = Machine::new(&memory, &send);
    let (kind, start) = if packet[12] == 8 { (1, 34) } else { (4, 54) };
    machine.send(header(1, kind, size, start, 16), packet)
}

fn slices(frames: &[Vec<u8>]) -> impl Iterator<Item = &[u8]> {
    frames.iter().map(Vec::as_slice)
}

/// Merging the segments of a packet restores it, and splitting it again gives the same segments.
#[test]
fn coalescing_reverses_segmentation() {
    for packet in [
        tcp4(10_000),
        tcp4(1460),
        tcp4(60_000),
        tcp6(10_000),
        tcp6(65_000),
    ] {
        for size in [1448, 536, 1460] {
            let cut = segments(&packet, size);
            let mut joiner = Joiner::default();
            let joined = joiner.join(slices(&cut), features());
            assert_eq!(joined.count, cut.len());
            if cut.len() == 1 {
                assert_eq!(
                    (joined.packet, joined.offload),
                    (&cut[0][..], Offload::NONE)
                );
                continue;
            }
            let mut expected = packet.clone();
            if packet[12] == 8 {
                // Fill in the IPv4 header checksum, which the test packet omits.
                expected[24..26].fill(0);
                let sum = !ones_complement_sum(&expected[14..34]);
                expected[24..26].copy_from_slice(&sum.to_be_bytes());
            }
            assert_eq!(joined.packet, expected);
            let offload = joined.offload;
            let mut again = Vec::new();
            let mut whole = joined.packet.to_vec();
            assert!(offload.finish(&mut whole, &mut |frame| again.push(frame.to_vec())));
            assert_eq!(again, cut);
        }
    }
}

/// Changes a byte of a segment and corrects its checksums.
fn segment_with_changed_byte(segment: &[u8], at: usize, value: u8) -> Vec<u8> {
    let mut segment = segment.to_vec();
    segment[at] = value;
    for (at, covered) in [(24, 14..34), (50, 34..segment.len())] {
        segment[at..at + 2].fill(0);
        let mut sum = u32::from(ones_complement_sum(&segment[covered]));
        if at == 50 {
            let length = u16::try_from(segment.len() - 34).unwrap().to_be_bytes();
            sum += u32::from(ones_complement_sum(
                &[&segment[26..34], &[0, 6], &length].concat(),
            ));
        }
        let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
        segment[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    }
    assert_checksums(&segment);
    segment
}

#[test]
fn unrelated_segments_are_not_coalesced() {
    let cut = segments(&tcp4(5000), 1000);
    let mut joiner = Joiner::default();
    let mut count = |frames: &[Vec<u8>], features| joiner.join(slices(frames), features).count;
    assert_eq!(count(&cut, features()), 5);
    assert_eq!(
        count(&cut, features().without(NetFeatures::GUEST_TSO4)),
        1,
        "not chosen"
    );
    assert_eq!(count(&[], features()), 0);
    assert_eq!(count(&[frame(60), frame(60)], features()), 1, "no TCP");
    // Destination, type of service, time to live, addresses, ports, sequence, acknowledgement, RST,
    // URG, window, urgent pointer.
    let others = [0, 15, 22, 29, 33, 35, 37, 41, 45, 48, 53];
    for at in others {
        let mut cut = cut.clone();
        let value = cut[2][at] ^ 1;
        cut[2] = segment_with_changed_byte(&cut[2], at, value);
        assert_eq!(count(&cut, features()), 2, "byte {at}");
    }
    for (flags, joined) in [
        (0x18, 3),
        (0x11, 3),
        (0x14, 2),
        (0x12, 2),
        (0x30, 2),
        (0x50, 2),
    ] {
        let mut cut = cut.clone();
        cut[2] = segment_with_changed_byte(&cut[2], 47, flags);
        assert_eq!(count(&cut, features()), joined, "flags {flags:#x}");
    }
    let mut spoilt = cut.clone();
    spoilt[3][700] ^= 1;
    assert_eq!(
        count(&spoilt, features()),
        3,
        "a checksum that does not fit"
    );
    let gap = [cut[0].clone(), cut[2].clone()];
    assert_eq!(count(&gap, features()), 1);
    // A shorter segment ends the packet, even if the next sequence number matches.
    let mut uneven = segments(&tcp4(1500), 1000);
    uneven.truncate(2);
    let rest = segments(&tcp4(3000), 1500);
    uneven.push(rest[1].clone());
    assert_eq!(count(&uneven, features()), 2);
}

#[test]
fn coalescing_respects_ip_length_limit() {
    let cut = segments(&tcp4(65_480), 1460);
    let mut next = segment_with_changed_byte(&cut[0], 0, 0xff);
    let sequence = 0xffff_ff00_u32.wrapping_add(44 * 1460);
    for (at, byte) in (38..).zip(sequence.to_be_bytes()) {
        next = segment_with_changed_byte(&next, at, byte);
    }
    let frames = [&cut[..44], &[next]].concat();
    let mut joiner = Joiner::default();
    let joined = joiner.join(slices(&frames), features());
    assert_eq!((joined.count, joined.packet.len()), (44, 54 + 44 * 1460));
}

#[test]
fn coalesced_packet_spans_several_receive_buffers() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &LARGE);
    machine.add_receive_buffers(&[4096; 10]);
    let cut = segments(&tcp4(30_000), 1460);
    let mut joiner = Joiner::default();
    let joined = joiner.join(slices(&cut), machine.net.features());
    assert!(machine.net.takes(joined.offload));
    let outcome = machine.receive_large(joined.packet, joined.offload);
    assert_eq!(outcome, RxOutcome::Delivered);
    let used: Vec<_> = std::iter::from_fn(|| machine.driver.take_used().unwrap()).collect();
    assert_eq!(used.len(), 8);
    let mut bytes = vec![0; 12 + 54 + 30_000];
    for (index, piece) in (0..).zip(bytes.chunks_mut(4096)) {
        memory
            .read_slice(piece, GuestAddress(BUFFERS + 0x1000 * index))
            .unwrap();
    }
    // Incomplete checksum; TCP over IPv4; 54 bytes of headers; 1460 bytes per segment; position of
    // the checksum; 8 buffers.
    assert_eq!(bytes[..12], [1, 1, 54, 0, 0xb4, 5, 34, 0, 16, 0, 8, 0]);
    assert_eq!(&bytes[12..], joined.packet);
    assert_eq!(machine.net.counts().rx_frames, 1);
}

#[test]
fn tap_offload_header_is_honoured() {
    let large = Offload::from_tap([1, 1, 54, 0, 0xe8, 3, 34, 0, 16, 0]);
    let partial = Offload::from_tap([1, 0, 0, 0, 0, 0, 34, 0, 16, 0]);
    let checked = Offload::from_tap([2, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    let packet = tcp4(3000);
    let received = |features: &[NetFeatures], packet: &[u8], offload| {
        let memory = memory();
        let mut machine = Machine::new(&memory, features);
        machine.add_receive_buffers(&[4096]);
        let outcome = machine.receive_large(packet, offload);
        let mut bytes = vec![0; 12 + packet.len()];
        memory
            .read_slice(&mut bytes, GuestAddress(BUFFERS))
            .unwrap();
        (outcome, bytes[0], bytes.split_off(12))
    };
    let as_it_was = (RxOutcome::Delivered, 1, packet.clone());
    assert_eq!(received(&LARGE, &packet, large), as_it_was);
    assert_eq!(received(&[], &packet, large).0, RxOutcome::Dropped);
    assert_eq!(received(&LARGE[..1], &packet, partial), as_it_was);
    // For a driver that does not complete checksums, the device does so.
    let (outcome, flags, finished) =
        received(&[], &segment_with_changed_byte(&packet, 0, 0xff), partial);
    assert_eq!(
        (outcome, flags, finished.len()),
        (RxOutcome::Delivered, 0, packet.len())
    );
    let (_, _, finished) = received(&[], &packet, partial);
    let length = u16::try_from(finished.len() - 34).unwrap().to_be_bytes();
    let covered = [&finished[26..34], &[0, 6], &length, &finished[34..]].concat();
    assert_eq!(ones_complement_sum(&covered), 0xffff);
    // Checksums verified by the host are not verified again.
    assert_eq!(received(&LARGE, &packet, checked).1, 2);
    assert_eq!(
        received(&[], &packet, checked).1,
        0,
        "a driver that was not to hear that"
    );
}

#[test]
fn invalid_offload_headers_are_not_delivered() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &LARGE);
    machine.add_receive_buffers(&[4096; 4]);
    let headers = [
        [1, 0, 0, 0, 0, 0, 0xff, 0xff, 16, 0],
        [0, 1, 0, 0, 100, 0, 34, 0, 16, 0],
        [1, 1, 0, 0, 0, 0, 34, 0, 16, 0],
        [1, 1, 0, 0, 100, 0, 34, 0, 6, 0],
        [1, 1, 0, 0, 100, 0, 20, 0, 16, 0],
        [1, 4, 0, 0, 100, 0, 34, 0, 16, 0],
        [1, 3, 0, 0, 100, 0, 34, 0, 6, 0],
        [1, 0x81, 0, 0, 100, 0, 34, 0, 16, 0],
    ];
    for header in headers {
        let outcome = machine.receive_large(&tcp4(1000), Offload::from_tap(header));
        assert_eq!(outcome, RxOutcome::Dropped, "{header:?}");
    }
    let long = vec![0xff; 70_000];
    assert_eq!(
        machine.receive_large(&long, Offload::NONE),
        RxOutcome::Dropped
    );
    assert_eq!(machine.receive(&frame(60)), RxOutcome::Delivered);
}

/// The device must drop a packet that needs more buffers than the ring can hold, instead of waiting
/// forever.
#[test]
fn packet_larger_than_ring_is_dropped() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &LARGE);
    machine.add_receive_buffers(&[1000; 15]);
    let offload = Offload::from_tap([1, 1, 54, 0, 0xe8, 3, 34, 0, 16, 0]);
    assert_eq!(
        machine.receive_large(&tcp4(20_000), offload),
        RxOutcome::NoBuffers
    );
    machine.add_receive_buffers(&[1000]);
    assert_eq!(
        machine.receive_large(&tcp4(20_000), offload),
        RxOutcome::Dropped
    );
    assert_eq!(
        machine.receive_large(&tcp4(10_000), offload),
        RxOutcome::Delivered
    );
}
