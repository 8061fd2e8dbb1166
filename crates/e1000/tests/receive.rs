//! The receiver's limits: buffer sizes, free descriptors, frame lengths, filters and checksums.

use crate::common::registers::*;
use crate::common::{Machine, RING_SIZE, RX_RING, frame};
use e1000::descriptor::{ERROR_RXE, STATUS_DD, STATUS_EOP};
use e1000::vm_memory::bitmap::AtomicBitmap;
use e1000::vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryMmap};
use e1000::{Compat, FrameQueues, RxOutcome};

/// RCTL value that enables the receiver, accepts broadcasts and strips the CRC.
const RCTL_ENABLED: u32 = 0x0400_8002;

/// BSIZE is in bits 17:16, and BSEX is bit 25 (manual, 13.4.22).
#[test]
fn capacity_is_free_descriptors_times_buffer_size() {
    let mut machine = Machine::new(Compat::Datasheet);
    let sizes = [2048, 1024, 512, 256, 2048, 16384, 8192, 4096];
    for (code, size) in (0..).zip(sizes) {
        for (head, tail, free) in [(0, 1, 1), (2, 7, 5), (6, 3, 5), (7, 0, 1)] {
            machine.set(RDH, head);
            machine.set(RDT, tail);
            for (control, check_sequence) in [(RCTL_ENABLED, 0), (RCTL_EN, 4)] {
                machine.set(
                    RCTL,
                    control | RCTL_LPE | (code & 3) << 16 | code >> 2 << 25,
                );
                let longest = free * size - check_sequence;
                assert!(machine.nic.can_receive(longest), "{code} {head}");
                let is_discarded = longest + 1 > 16380;
                assert_eq!(
                    machine.nic.can_receive(longest + 1),
                    is_discarded,
                    "{code} {head}"
                );
            }
        }
    }
    machine.set(RCTL, RCTL_ENABLED & !RCTL_EN);
    assert!(!machine.nic.can_receive(60));
    machine.set(RCTL, RCTL_ENABLED);
    machine.set(RDT, 7);
    assert!(!machine.nic.can_receive(0));
}

#[test]
fn low_descriptor_threshold_scales_with_ring_size() {
    for (code, threshold) in [(0, 4), (1, 2), (2, 1)] {
        let mut machine = Machine::new(Compat::Datasheet);
        machine.set(RCTL, RCTL_ENABLED | code << 8);
        for free in (0..RING_SIZE - 1).rev() {
            machine.receive(&frame(60));
            let causes = if free <= threshold { 0x90 } else { 0x80 };
            assert_eq!(machine.get(ICR), causes, "{code} {free}");
        }
        machine.receive(&frame(60));
        assert_eq!(machine.get(ICR), 0x40, "RXO");
        assert_eq!(machine.nic.counters().rx_descriptors, 7);
    }
}

#[test]
fn longest_frame_depends_on_lpe_and_compat() {
    for (compat, long_packets, longest) in [
        (Compat::Datasheet, 0, 1518),
        (Compat::Datasheet, 0x20, 16380),
        (Compat::Qemu, 0, 1522),
        (Compat::Qemu, 0x20, 16384),
    ] {
        let mut machine = Machine::new(compat);
        machine.set(RCTL, RCTL_ENABLED | RCTL_BSEX | 3 << 16 | long_packets);
        assert_eq!(machine.receive(&frame(14)), RxOutcome::Delivered);
        assert_eq!(machine.receive(&frame(longest)), RxOutcome::Delivered);
        assert_eq!(machine.receive(&frame(longest + 1)), RxOutcome::BadLength);
    }
}

#[test]
fn each_valid_receive_address_matches_exactly() {
    for at in (RAL..RAL + 0x80).step_by(8) {
        let mut machine = Machine::new(Compat::Datasheet);
        let mut bytes = frame(60);
        bytes[..6].copy_from_slice(&[3, 4, 5, 6, 7, 8]);
        for (low, high, outcome) in [
            (0x0605_0403, 0x8000_0807, RxOutcome::Delivered),
            (0x0605_0403, 0x0000_0807, RxOutcome::Filtered),
            (0x0605_0403, 0x8000_0907, RxOutcome::Filtered),
            (0x0705_0403, 0x8000_0807, RxOutcome::Filtered),
        ] {
            machine.set(at, low);
            machine.set(at + 4, high);
            assert_eq!(machine.receive(&bytes), outcome, "{at:#x} {high:#x}");
        }
    }
}

/// VFE, CFIEN and CFI are bits 18 to 20 (manual, 13.4.22). The table contains only VLAN 0xa64.
#[test]
fn vlan_filter_compares_id_and_cfi() {
    for (control, tag, passes) in [
        (0b000, 0x0a65_u16, true),
        (0b001, 0x0a65, false),
        (0b001, 0x0064, false),
        (0b001, 0x1a64, true),
        (0b011, 0x0a64, true),
        (0b011, 0x1a64, false),
        (0b111, 0x0a64, false),
        (0b111, 0x1a64, true),
    ] {
        let mut machine = Machine::new(Compat::Datasheet);
        machine.set(RCTL, RCTL_ENABLED | control << 18);
        machine.set(VET, 0x88a8);
        machine.set(VFTA + 4 * 0x53, 1 << 4);
        let mut bytes = frame(64);
        bytes[12..14].copy_from_slice(&[0x88, 0xa8]);
        bytes[14..16].copy_from_slice(&tag.to_be_bytes());
        machine.receive(&bytes);
        // Without CTRL.VME, the tag stays in the frame.
        assert_eq!(machine.received(0).3 == bytes, passes, "{control} {tag:#x}");
        let incomplete_tag = &bytes[..15];
        assert_eq!(machine.receive(incomplete_tag), RxOutcome::Delivered);
    }
}

#[test]
fn udp_checksum_is_verified_only_in_complete_ipv4_datagrams() {
    let mut datagram = frame(60);
    datagram[12..42].copy_from_slice(&[
        8, 0, // EtherType
        0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2, // IP
        0xeb, 0, 0, 1, 0, 8, 0, 0xda, // UDP
    ]);
    // Each case has a name, the offset of a byte to change, its new value, and the expected TCPCS
    // and TCPE bits.
    for (case, at, value, expected) in [
        ("valid", 41, 0xda, (0x20, 0)),
        ("wrong checksum", 41, 0xdb, (0x20, 0x20)),
        ("no checksum", 41, 0, (0, 0)),
        ("short UDP header", 17, 27, (0, 0)),
        ("longer than the frame", 17, 47, (0, 0)),
        ("short IP header", 14, 0x44, (0, 0)),
        ("version 6", 14, 0x65, (0, 0)),
        ("ICMP", 23, 1, (0, 0)),
    ] {
        let mut machine = Machine::new(Compat::Datasheet);
        machine.set(RCTL, RCTL_ENABLED & !RCTL_SECRC);
        machine.set(RXCSUM, 0x200);
        let mut bytes = datagram.clone();
        bytes[at] = value;
        assert_eq!(machine.receive(&bytes), RxOutcome::Delivered);
        let found = (machine.received(0).1 & !3, machine.rx_errors(0));
        assert_eq!(found, expected, "{case}");
    }
}

fn set_buffer(machine: &Machine, slot: u64, address: u64) {
    let descriptor = GuestAddress(RX_RING + 16 * slot);
    machine.memory.write_obj(address, descriptor).unwrap();
}

const BUFFERS_OF_256: u32 = RCTL_ENABLED | 3 << RCTL_BSIZE_SHIFT;

#[test]
fn null_descriptors_are_skipped() {
    for compat in [Compat::Datasheet, Compat::Qemu] {
        let mut machine = Machine::new(compat);
        machine.set(RCTL, BUFFERS_OF_256);
        set_buffer(&machine, 0, 0);
        set_buffer(&machine, 2, 0);
        assert_eq!(machine.receive(&frame(300)), RxOutcome::Delivered);
        assert_eq!(machine.memory.read_obj::<u64>(GuestAddress(0)).unwrap(), 0);
        for slot in [0, 2] {
            assert_eq!(machine.received(slot), (0, STATUS_DD, 0, vec![]));
        }
        assert_eq!(
            [1, 3].map(|slot| machine.received(slot).3).concat(),
            frame(300)
        );
        assert_eq!(machine.get(RDH), 4);
    }
}

/// Tries every combination of valid, null and inaccessible buffers in three descriptors.
#[test]
fn rx_outcome_matches_descriptor_status() {
    let cases = [Compat::Datasheet, Compat::Qemu].map(|compat| [(compat, 60), (compat, 300)]);
    for (compat, length) in cases.concat() {
        for combination in 0..27 {
            let mut machine = Machine::new(compat);
            machine.set(RCTL, BUFFERS_OF_256);
            machine.set(RDT, 3);
            let buffers = [1, 3, 9].map(|digit| [0x9000, 0, 1 << 30][combination / digit % 3]);
            for (slot, address) in (0..).zip(buffers) {
                set_buffer(&machine, slot, address);
            }
            let non_null = buffers.into_iter().filter(|&address| address != 0);
            let usable = non_null.take_while(|&address| address == 0x9000).count();
            let fits = usable * 256 >= length;
            let expected = if fits {
                RxOutcome::Delivered
            } else {
                RxOutcome::NoBuffers
            };
            assert_eq!(machine.receive(&frame(length)), expected, "{buffers:x?}");
            assert_eq!(machine.get(GPRC), u32::from(fits));
            let head = machine.get(RDH);
            assert!(head <= 3);
            let last = GuestAddress(RX_RING + 16 * u64::from(head - 1) + 12);
            let [status, errors]: [u8; 2] = machine.memory.read_obj(last).unwrap();
            let has_begun = buffers != [0; 3];
            assert_eq!(status & STATUS_EOP != 0, has_begun, "{buffers:x?}");
            assert_eq!(errors == ERROR_RXE, has_begun && !fits, "{buffers:x?}");
        }
    }
}

#[test]
fn inaccessible_ring_delivers_nothing() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(RDBAH, 1);
    assert_eq!(machine.receive(&frame(60)), RxOutcome::NoBuffers);
    assert_eq!(machine.nic.counters().rx_frames, 0);
}

#[test]
fn descriptors_and_buffers_may_span_memory_regions() {
    let mut machine = Machine::new(Compat::Datasheet);
    let regions = [
        (RX_RING, 10),
        (RX_RING + 10, 0x100),
        (RX_RING + 0x10a, 0x100),
    ];
    let regions = regions.map(|(start, length)| (GuestAddress(start), length));
    machine.memory = GuestMemoryMmap::from_ranges(&regions).unwrap();
    set_buffer(&machine, 0, RX_RING + 0x100);
    assert_eq!(machine.receive(&frame(60)), RxOutcome::Delivered);
    assert_eq!(machine.received(0), (60, 7, 0, frame(60)));
}

#[test]
fn jumbo_frame_for_another_address_does_not_block_later_ones() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.set(RCTL, RCTL_ENABLED | RCTL_LPE);
    machine.set(RDT, 1);
    assert!(!machine.nic.can_receive_frame(&frame(9000)));
    let mut network = FrameQueues::new(0);
    network.incoming.extend([vec![2; 9000], frame(64)]);
    assert!(!machine.nic.poll(&machine.memory, &mut network).rx_blocked);
    assert_eq!(machine.received(0).3, frame(64));
}

#[test]
fn frame_that_never_fits_does_not_block_later_ones() {
    for (control, length) in [
        (RCTL_ENABLED, 9000),
        (BUFFERS_OF_256 | RCTL_LPE, 7 * 256 + 1),
    ] {
        let mut machine = Machine::new(Compat::Datasheet);
        machine.set(RCTL, control);
        machine.set(RDT, 1);
        assert!(machine.nic.can_receive(usize::MAX));
        let mut network = FrameQueues::new(0);
        network.incoming.extend([frame(length), frame(64)]);
        assert!(!machine.nic.poll(&machine.memory, &mut network).rx_blocked);
        assert_eq!(machine.received(0).3, frame(64));
    }
}

/// DMA to the ring's memory region takes a fast path, so test a buffer in each region.
#[test]
fn descriptor_and_buffer_pages_become_dirty() {
    for buffer in [0x2_0000, 0x6_0000] {
        let regions = [0, 0x4_0000].map(|start| (GuestAddress(start), 0x4_0000));
        let memory = GuestMemoryMmap::<AtomicBitmap>::from_ranges(&regions).unwrap();
        let ring = 0x1_0000_u32;
        memory.write_obj(buffer, GuestAddress(ring.into())).unwrap();
        memory.iter().for_each(|region| (**region).bitmap().reset());
        let mut machine = Machine::new(Compat::Datasheet);
        machine.set(RDBAL, ring);
        assert_eq!(
            machine.nic.receive(&memory, &frame(60)),
            RxOutcome::Delivered
        );
        let is_dirty = |&address: &u64| {
            let (region, offset) = memory.to_region_addr(GuestAddress(address)).unwrap();
            let offset = usize::try_from(offset.0).unwrap();
            (**region).bitmap().is_addr_set(offset)
        };
        let dirty: Vec<_> = (0..0x8_0000).step_by(0x1_0000).filter(is_dirty).collect();
        assert_eq!(dirty, [ring.into(), buffer]);
    }
}
