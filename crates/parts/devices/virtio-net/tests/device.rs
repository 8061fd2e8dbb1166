//! Tests the device with a simulated driver.

use virtio_net::virtqueue::vm_memory::{Bytes, GuestAddress};
use virtio_net::virtqueue::{ChainError, Notify, QueueError, Segment};
use virtio_net::{InvalidState, NetFeatures, NetState, VirtioNet};

use crate::common::{
    BUFFERS, MAC, Machine, RxOutcome, assert_checksums, control, frame, header, memory,
    ones_complement_sum, tcp4, union,
};

#[test]
fn packet_is_transmitted_unchanged() {
    for extra in [
        NetFeatures::EVENT_IDX,
        NetFeatures::RING_PACKED,
        NetFeatures::IN_ORDER,
    ] {
        let memory = memory();
        let mut machine = Machine::new(&memory, &[extra]);
        for length in [14, 60, 1514, 1400, 15] {
            // Without CSUM, the flags have no effect.
            let frames = machine.send(header(1, 0, 0, 5000, 0), &frame(length));
            // With EVENT_IDX, the next interrupt is only sent after it is requested again.
            let _ = machine.driver.enable_interrupts().unwrap();
            assert_eq!(frames, [frame(length)]);
        }
        assert_eq!(machine.net.counts().tx_frames, 5);
    }
}

#[test]
fn partial_checksums_are_finished() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[NetFeatures::CSUM]);
    let mut packet = tcp4(100);
    packet[24..26].fill(0);
    let sum = !ones_complement_sum(&packet[14..34]);
    packet[24..26].copy_from_slice(&sum.to_be_bytes());
    let frames = machine.send(header(1, 0, 0, 34, 16), &packet);
    assert_checksums(&frames[0]);
}

#[test]
fn tso_emits_complete_packets() {
    for (payload, segment) in [
        (1, 1460),
        (1460, 1460),
        (10_000, 1448),
        (60_000, 88),
        (4380, 1460),
    ] {
        let memory = memory();
        let mut machine = Machine::new(&memory, &[NetFeatures::CSUM, NetFeatures::HOST_TSO4]);
        let packet = tcp4(payload);
        let frames = machine.send(header(1, 1, segment, 34, 16), &packet);
        assert_eq!(frames.len(), payload.div_ceil(segment.into()));
        let mut carried = Vec::new();
        for (index, frame) in frames.iter().enumerate() {
            assert_checksums(frame);
            let sequence = u32::from_be_bytes(frame[38..42].try_into().unwrap());
            let before = u32::try_from(carried.len()).unwrap();
            assert_eq!(sequence, 0xffff_ff00_u32.wrapping_add(before));
            assert_eq!(
                frame[47],
                if index + 1 == frames.len() {
                    0x19
                } else {
                    0x10
                }
            );
            carried.extend_from_slice(&frame[54..]);
        }
        assert_eq!(carried, packet[54..]);
    }
}

#[test]
fn segments_on_a_vlan_keep_their_tags() {
    for tags in [&[0x81, 0, 0, 10][..], &[0x88, 0xa8, 0, 2, 0x81, 0, 0, 10]] {
        let memory = memory();
        let mut machine = Machine::new(&memory, &[NetFeatures::CSUM, NetFeatures::HOST_TSO4]);
        let untagged = tcp4(3000);
        let packet = [&untagged[..12], tags, &untagged[12..]].concat();
        let start = 34 + u16::try_from(tags.len()).unwrap();
        let frames = machine.send(header(1, 1, 1460, start, 16), &packet);
        assert_eq!(frames.len(), 3);
        for frame in frames {
            assert_eq!(frame[12..12 + tags.len()], *tags);
            assert_checksums(&[&frame[..12], &frame[12 + tags.len()..]].concat());
        }
    }
}

#[test]
fn invalid_header_drops_packet() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[NetFeatures::CSUM, NetFeatures::HOST_TSO4]);
    let headers = [
        header(1, 0, 0, 60, 16),
        header(1, 0, 0, u16::MAX, u16::MAX),
        header(1, 1, 0, 34, 16),
        header(1, 1, 100, 34, 6),
        header(0, 1, 100, 34, 16),
        header(1, 1, 100, 20, 16),
        header(1, 1, 100, 59, 16),
        header(1, 4, 100, 34, 16),
        header(1, 3, 100, 34, 16),
        header(1, 0x7f, 100, 34, 16),
    ];
    for (dropped, header) in (1..).zip(headers) {
        assert!(machine.send(header, &frame(60)).is_empty(), "{header:?}");
        assert_eq!(machine.net.counts().tx_malformed, dropped);
    }
    assert!(machine.send(header(0, 0, 0, 0, 0), &frame(13)).is_empty());
    assert!(machine.send(header(0, 0, 0, 0, 0), &[]).is_empty());
    assert_eq!(machine.send(header(0, 0, 0, 0, 0), &frame(60)), [frame(60)]);
}

#[test]
fn received_frame_follows_virtio_header() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[]);
    machine.add_receive_buffers(&[2048]);
    assert_eq!(machine.receive(&frame(100)), RxOutcome::Delivered);
    let used = machine.driver.take_used().unwrap().unwrap();
    assert_eq!(used.written, 112);
    let mut bytes = [0; 112];
    memory
        .read_slice(&mut bytes, GuestAddress(BUFFERS))
        .unwrap();
    assert_eq!(bytes[..12], [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0]);
    assert_eq!(bytes[12..], frame(100));
}

#[test]
fn chain_without_room_is_not_counted_as_a_merged_buffer() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[NetFeatures::MRG_RXBUF]);
    let readable = virtqueue::testing::segment(BUFFERS, 1);
    machine.driver.add(&[readable], &[]).unwrap();
    machine.add_receive_buffers(&[400]);
    assert_eq!(machine.receive(&frame(60)), RxOutcome::Delivered);
    let used = std::iter::from_fn(|| machine.driver.take_used().unwrap());
    assert!(used.map(|used| used.written).eq([0, 72]));
    let count: u16 = memory.read_obj(GuestAddress(BUFFERS + 10)).unwrap();
    assert_eq!(count, 1);
}

#[test]
fn a_frame_is_spread_over_merged_buffers() {
    for extra in [NetFeatures::IN_ORDER, NetFeatures::RING_PACKED] {
        let memory = memory();
        let mut machine = Machine::new(&memory, &[NetFeatures::MRG_RXBUF, extra]);
        machine.add_receive_buffers(&[400, 300, 700, 500]);
        assert_eq!(machine.receive(&frame(1000)), RxOutcome::Delivered);
        let used = std::iter::from_fn(|| machine.driver.take_used().unwrap());
        let lengths: Vec<_> = used.map(|used| used.written).collect();
        assert_eq!(lengths, [400, 300, 312]);
        let count: u16 = memory.read_obj(GuestAddress(BUFFERS + 10)).unwrap();
        assert_eq!(count, 3);
        let mut carried = vec![0; 1012];
        for (at, length, buffer) in [(0, 400, 0), (400, 300, 1), (700, 312, 2)] {
            let piece = &mut carried[at..at + length];
            memory
                .read_slice(piece, GuestAddress(BUFFERS + 0x1000 * buffer))
                .unwrap();
        }
        assert_eq!(carried[12..], frame(1000));
        assert_eq!(machine.net.counts().rx_merged, 2);
    }
}

/// If there are too few buffers for a frame, they are kept for it.
#[test]
fn frame_without_enough_buffers_waits_and_enables_kicks() {
    let memory = memory();
    let features = [NetFeatures::MRG_RXBUF, NetFeatures::EVENT_IDX];
    let mut machine = Machine::new(&memory, &features);
    machine.add_receive_buffers(&[500]);
    assert_eq!(machine.receive(&frame(900)), RxOutcome::NoBuffers);
    assert_eq!(machine.driver.take_used(), Ok(None));
    let address = GuestAddress(BUFFERS + 0x9000);
    let buffer = Segment {
        address,
        length: 500,
    };
    machine.driver.add(&[], &[buffer]).unwrap();
    assert_eq!(machine.driver.publish(), Ok(Notify::Send), "the kick");
    assert_eq!(machine.receive(&frame(900)), RxOutcome::Delivered);
    let used = std::iter::from_fn(|| machine.driver.take_used().unwrap());
    assert_eq!(
        used.map(|used| used.written).collect::<Vec<_>>(),
        [500, 412]
    );
}

#[test]
fn oversized_frame_is_dropped_without_mergeable_buffers() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[]);
    machine.add_receive_buffers(&[100, 2000]);
    assert_eq!(machine.receive(&frame(200)), RxOutcome::Dropped);
    assert_eq!(machine.driver.take_used().unwrap().unwrap().written, 0);
    assert_eq!(machine.receive(&frame(200)), RxOutcome::Delivered);
}

#[test]
fn buffers_outside_memory_drop_the_frame() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[]);
    let outside = Segment {
        address: GuestAddress(0xfebc_0000),
        length: 2000,
    };
    machine.driver.add(&[], &[outside]).unwrap();
    let _ = machine.driver.publish().unwrap();
    assert_eq!(machine.receive(&frame(60)), RxOutcome::Dropped);
    assert_eq!(machine.driver.take_used().unwrap().unwrap().written, 0);
    machine.driver.add(&[outside], &[]).unwrap();
    let _ = machine.driver.publish().unwrap();
    let mut sent = 0;
    let result = machine
        .net
        .transmit(&mut machine.queue, &memory, &mut |_| sent += 1);
    assert!(result.is_ok() && sent == 0);
}

#[test]
fn malformed_chain_needs_reset() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[]);
    memory
        .write_obj([0_u64, 12 | 4 << 32], GuestAddress(0x1000))
        .unwrap();
    let ring = machine.queue.config().config().driver;
    memory.write_obj(1_u16, GuestAddress(ring + 2)).unwrap();
    let error = machine
        .net
        .transmit(&mut machine.queue, &memory, &mut |_| {});
    let source = ChainError::IndirectNotNegotiated;
    assert_eq!(error, Err(QueueError::Chain { head: 0, source }));
}

#[test]
fn control_queue_sets_receive_filters() {
    let memory = memory();
    let features = [
        NetFeatures::CTRL_VQ,
        NetFeatures::CTRL_RX,
        NetFeatures::CTRL_VLAN,
    ];
    let mut machine = Machine::new(&memory, &features);
    let to = |first: &[u8]| [first, &frame(60)[first.len()..]].concat();
    let other = to(&[2, 2, 2, 2, 2, 2]);
    let multicast = to(&[1, 0, 0x5e, 0, 0, 1]);
    let accepts = |machine: &Machine<'_>, frame: &[u8]| machine.net.filter().accepts(frame);
    assert!(accepts(&machine, &to(&MAC)) && accepts(&machine, &frame(60)));
    assert!(!accepts(&machine, &other) && !accepts(&machine, &multicast));
    assert_eq!(machine.command(&[0, 1, 1]), 0);
    assert!(accepts(&machine, &multicast) && !accepts(&machine, &other));
    assert_eq!(machine.command(&[0, 1, 0]), 0);
    assert_eq!(
        machine.command(&[1, 0, 1, 0, 0, 0, 2, 2, 2, 2, 2, 2, 0, 0, 0, 0]),
        0
    );
    assert!(accepts(&machine, &other));
    assert_eq!(machine.command(&[1, 1, 2, 3, 4, 5, 6, 7]), 0);
    assert!(accepts(&machine, &to(&[2, 3, 4, 5, 6, 7])));
    let tagged = [&[0xff; 6][..], &[0; 6], &[0x81, 0, 0, 9], &[0; 44]].concat();
    assert!(!accepts(&machine, &tagged));
    assert_eq!(machine.command(&[2, 0, 9, 0]), 0);
    assert!(accepts(&machine, &tagged));
    assert_eq!(machine.command(&[2, 1, 9, 0]), 0);
    assert!(!accepts(&machine, &tagged));
    let malformed: [&[u8]; 8] = [
        &[0],
        &[9, 9],
        &[0, 0, 2],
        &[0, 0, 1, 1],
        &[1, 1, 1],
        &[1, 0, 255, 255, 255, 255],
        &[1, 0, 2, 0, 0, 0, 1, 2, 3],
        &[2, 0, 0, 0x10],
    ];
    for bytes in malformed {
        assert_eq!(machine.command(bytes), 1, "{bytes:?}");
    }
}

#[test]
fn feature_dependencies_are_enforced() {
    let mut net = VirtioNet::new(MAC, NetFeatures::ALL.without(NetFeatures::RING_PACKED));
    for refused in [
        NetFeatures(0),
        union(&[NetFeatures::HOST_TSO4]),
        union(&[NetFeatures::CTRL_RX]),
        union(&[NetFeatures::RING_PACKED]),
        union(&[NetFeatures(1 << 63)]),
    ] {
        assert!(!net.negotiate(refused), "{refused:?}");
    }
    assert!(net.negotiate(union(&[NetFeatures::CTRL_VQ, NetFeatures::CTRL_RX])));
}

#[test]
fn config_space_reports_mac_address_and_link_status() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[NetFeatures::STATUS]);
    let mut config = [0xff; 16];
    machine.net.read_config(0, &mut config);
    assert_eq!(
        config,
        [0x52, 0x54, 0, 0, 0, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0]
    );
    assert!(machine.net.set_link(false) && !machine.net.set_link(false));
    let mut status = [0xff; 2];
    machine.net.read_config(6, &mut status);
    assert_eq!(status, [0, 0]);
    machine.net.read_config(u64::MAX, &mut status);
    assert_eq!(machine.receive(&frame(60)), RxOutcome::Filtered);
}

/// A TCP segment with complete checksums.
fn checksummed_tcp_segment(payload: usize) -> Vec<u8> {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[NetFeatures::CSUM]);
    let mut frames = machine.send(header(1, 0, 0, 34, 16), &tcp4(payload));
    let mut frame = frames.remove(0);
    frame[24..26].fill(0);
    let sum = !ones_complement_sum(&frame[14..34]);
    frame[24..26].copy_from_slice(&sum.to_be_bytes());
    frame
}

/// The flags in the header that the driver receives with `frame`.
fn received_header_flags(frame: &[u8], features: &[NetFeatures]) -> u8 {
    let memory = memory();
    let mut machine = Machine::new(&memory, features);
    machine.add_receive_buffers(&[2048]);
    assert_eq!(machine.receive(frame), RxOutcome::Delivered);
    memory.read_obj(GuestAddress(BUFFERS)).unwrap()
}

#[test]
fn valid_checksum_sets_data_valid() {
    const DATA_VALID: u8 = 2;
    let guest_csum = [NetFeatures::GUEST_CSUM];
    for payload in [0, 1, 99, 1460] {
        let frame = checksummed_tcp_segment(payload);
        assert_eq!(
            received_header_flags(&frame, &guest_csum),
            DATA_VALID,
            "{payload}"
        );
        assert_eq!(received_header_flags(&frame, &[]), 0, "not negotiated");
        // Flipping any bit from the IP header onwards must invalidate a checksum.
        for at in 14..frame.len() {
            let mut spoilt = frame.clone();
            spoilt[at] ^= 0x10;
            assert_eq!(received_header_flags(&spoilt, &guest_csum), 0, "byte {at}");
        }
        for length in 14..frame.len() {
            assert_eq!(
                received_header_flags(&frame[..length], &guest_csum),
                0,
                "{length} bytes"
            );
        }
    }
}

#[test]
fn data_valid_flag_is_not_set_for_ip_fragments_or_icmp() {
    let guest_csum = [NetFeatures::GUEST_CSUM];
    let refit = |at: usize, value: u8| {
        let mut frame = checksummed_tcp_segment(64);
        frame[at] = value;
        frame[24..26].fill(0);
        let sum = !ones_complement_sum(&frame[14..34]);
        frame[24..26].copy_from_slice(&sum.to_be_bytes());
        received_header_flags(&frame, &guest_csum)
    };
    assert_eq!(refit(14, checksummed_tcp_segment(64)[14]), 2, "as it was");
    assert_eq!(refit(20, 0x20), 0, "more fragments");
    assert_eq!(refit(21, 1), 0, "a later fragment");
    assert_eq!(refit(23, 1), 0, "ICMP");
}

#[test]
fn restored_device_resumes() {
    let memory = memory();
    let control = [
        NetFeatures::CTRL_VQ,
        NetFeatures::CTRL_RX,
        NetFeatures::CTRL_VLAN,
    ];
    let mut machine = Machine::new(&memory, &control);
    assert_eq!(machine.command(&[2, 0, 7, 0]), 0, "VLAN 7");
    let state = machine.net.state();
    let json = serde_json::to_string(&state).unwrap();
    let mut other = VirtioNet::new([0; 6], NetFeatures::ALL);
    other.restore(serde_json::from_str(&json).unwrap()).unwrap();
    assert_eq!(other.state(), state);
    assert_eq!(other.filter(), machine.net.filter());
    assert_eq!(other.features(), machine.net.features());
}

#[test]
fn a_forged_state_is_refused() {
    let state = VirtioNet::new(MAC, NetFeatures::ALL).state();
    let mut net = VirtioNet::new(MAC, NetFeatures::VERSION_1);
    let features = union(&[NetFeatures::CSUM]);
    let refused = net.restore(NetState {
        features,
        ..state.clone()
    });
    let features = features.0;
    assert_eq!(refused, Err(InvalidState::Features { features }));
    let mut forged = state.clone();
    forged.filter.table = (0..65).map(|byte| [byte; 6]).collect();
    let refused = net.restore(forged);
    assert_eq!(refused, Err(InvalidState::Table { count: 65 }));
    let mut forged = state.clone();
    forged.filter.vlans = Some([1].into());
    assert_eq!(net.restore(forged), Err(InvalidState::Vlans));
    net.restore(state).unwrap();
}

/// The driver adds a command while the device serves the previous one.
#[test]
fn concurrent_control_command_is_executed_or_causes_a_new_kick() {
    use std::cell::{Cell, RefCell};
    use virtio_net::virtqueue::testing::{Interleaved, segment};
    use virtio_net::virtqueue::{DeviceQueue, HostRing};

    let memory = memory();
    for layout in [NetFeatures::VERSION_1, NetFeatures::RING_PACKED] {
        for moment in 0..4 {
            let features = [layout, NetFeatures::EVENT_IDX, NetFeatures::CTRL_VQ];
            let mut machine = Machine::new(&memory, &features);
            let driver = RefCell::new(&mut machine.driver);
            let submit = || {
                let mut driver = driver.borrow_mut();
                driver
                    .add(&[segment(0x8000, 2)], &[segment(0x9000, 1)])
                    .unwrap();
                driver.publish().unwrap().is_due()
            };
            let (kicked, accesses) = (Cell::new(submit()), Cell::new(0));
            let config = *machine.queue.config();
            let ring = Interleaved::new(HostRing::new(&config, &memory).unwrap(), || {
                if accesses.replace(accesses.get() + 1) == 2 * moment + 1 {
                    kicked.set(submit());
                }
            });
            let mut queue = DeviceQueue::new(&config, ring);
            while kicked.take() {
                let _ = control(&mut machine.net, &mut queue, &memory).unwrap();
            }
            assert_eq!(machine.net.counts().commands, 2, "{layout:?} {moment}");
        }
    }
}

#[test]
fn empty_buffers_are_returned_without_a_frame() {
    use virtio_net::virtqueue::internal::descriptor::{SplitDescriptor, WRITE};
    use virtio_net::virtqueue::testing;

    let memory = memory();
    let mut machine = Machine::new(&memory, &[NetFeatures::CTRL_VQ]);
    let config = *machine.queue.config();
    let empty = SplitDescriptor {
        flags: WRITE,
        ..SplitDescriptor::default()
    };
    testing::write_descriptors(&memory, config.config().descriptors, &[empty.encode()]);
    testing::make_available(&memory, &config, 0);
    assert_eq!(machine.receive(&frame(60)), RxOutcome::Dropped);
    testing::make_available(&memory, &config, 0);
    let sent = machine
        .net
        .transmit(&mut machine.queue, &memory, &mut |_| panic!("no frame"));
    assert_eq!(sent, Ok(Notify::Send));
    testing::make_available(&memory, &config, 0);
    assert_eq!(
        control(&mut machine.net, &mut machine.queue, &memory),
        Ok(Notify::Send)
    );
    assert_eq!(testing::used_elements(&memory, &config), [(0, 0); 3]);
}
