//! Compares our adapter with QEMU on random descriptor fields, and on rings with an invalid length,
//! head or tail.

use e1000::descriptor::*;

use super::{LockstepPair, Qemu};
use crate::common::registers::*;
use crate::common::{RX_BUFFERS, RX_RING, TX_BUFFERS, TX_RING, legacy};

/// Number of descriptors in memory. A ring may be shorter.
const SLOTS: u32 = 16;
const TUCMD_IP: u8 = 1 << 1;
const PHY_LOOPBACK: u32 = 0x0420_4140;

impl LockstepPair {
    fn with_tx_data() -> Self {
        let mut pair = Self::new(Qemu::start(), 0xd1b5_4a32_d192_ed03);
        let bytes = pair.frame(0x1000);
        pair.write_buffer(TX_BUFFERS, &bytes);
        pair
    }

    fn write_ring(&mut self, address: u64, descriptors: &[[u64; 2]]) {
        let words = descriptors.as_flattened().iter();
        let bytes: Vec<_> = words.flat_map(|word| word.to_le_bytes()).collect();
        self.write_buffer(address, &bytes);
    }

    /// Writes the ring and its registers, and compares all effects.
    fn transmit_ring(&mut self, descriptors: &[[u64; 2]], [length, head, tail]: [u32; 3]) {
        self.write_ring(TX_RING, descriptors);
        for (register, value) in [(TDLEN, length), (TDH, head), (TDT, tail)] {
            self.set(register, value);
        }
        let (ours, qemu_value) = (std::mem::take(&mut self.ours.sent), self.qemu.frames());
        assert_eq!(ours, qemu_value, "step {}: {descriptors:x?}", self.step);
        self.compare_memory(TX_RING, 16 * descriptors.len());
        self.compare(TDH);
        self.compare(ICR);
    }

    /// Builds a context descriptor with random offsets. A segmentation context always uses IPv4 and
    /// keeps its offsets inside the headers.
    fn random_context(&mut self, is_segmented: bool) -> [u64; 2] {
        let bound = if is_segmented { 40 } else { 256 };
        let mut offsets = 0;
        for shift in [0, 32] {
            let end = self.choose(&[1, 64, 1 << 16]);
            let range = self.random_below(bound)
                | self.random_below(bound) << 8
                | self.random_below(end) << 16;
            offsets |= range << shift;
        }
        let dtyp = self.random_below(8) << 21;
        let payload = self.choose(&[1 << 10, 1 << 20]);
        let command = u64::from(CMD_DEXT | (u8::from(is_segmented) * (CMD_TSE | TUCMD_IP)))
            | self.random_below(256) & !u64::from(CMD_TSE);
        let (header, mss) = (
            54 + self.random_below(40),
            self.choose(&[128, 200, 333, 0xf000]),
        );
        let lower = self.random_below(payload) | dtyp | command << 24;
        [
            offsets,
            lower | self.random_below(256) << 32 | header << 40 | mss << 48,
        ]
    }

    /// Builds a packet from one to three random legacy or data descriptors. Only the last
    /// descriptor has EOP set.
    fn random_packet(&mut self, is_segmented: bool) -> Vec<[u64; 2]> {
        let count = 1 + self.random_below(3);
        let tag = self.random_below(1 << 16) << 48 | self.random_below(2) << 30;
        let repeats_tag = self.random_below(2) == 0;
        let descriptor = |index| {
            let lengths = if index == 0 { [100, 300] } else { [0, 200] };
            let length = self.choose(&lengths) + self.choose(&[0, 1, 2, 27]);
            let mut word = self.random_below(u64::MAX) & !(0xffff | 1 << 24) | length;
            word |= u64::from(index + 1 == count) << 24;
            if is_segmented {
                let tag = if index == 0 || repeats_tag { tag } else { 0 };
                word = word & !(0xffff << 48 | 1 << 30) | tag | 1 << 29 | 1 << 26 | 1 << 20;
            } else if word & 1 << 29 != 0 {
                word = word & !(1 << 26) | 1 << 20;
            }
            [TX_BUFFERS + self.random_below(0x800), word]
        };
        (0..count).map(descriptor).collect()
    }

    /// Returns a random ring length (in bytes), head and tail. The length rounds down to 0, 8 or 16
    /// descriptors.
    fn random_ring(&mut self) -> [u32; 3] {
        let length = self.choose(&[0, 16, 128, 144, 256]);
        [length, self.word() % SLOTS, self.word() % (SLOTS + 2)]
    }

    /// Receives a looped-back frame into a random ring with `size`-byte buffers, and compares the
    /// results on both adapters.
    fn receive_in_ring(&mut self, size: u64) {
        let (kind, is_tagged) = (self.random_below(3), self.random_below(2) == 0);
        let head = self.word() % SLOTS;
        let ([length, head, tail], longest) = match kind {
            0 => ([256, head, (head + SLOTS - 1) % SLOTS], 1_600),
            1 => ([256, head, (head + 1 + self.word() % 4) % SLOTS], 1_600),
            _ => (self.random_ring(), 250),
        };
        if head == tail {
            return;
        }
        let nulls = if kind == 0 && !is_tagged {
            self.word() & 0x5555
        } else {
            0
        };
        let buffer = |slot: u64| (RX_BUFFERS + size * slot) * u64::from(nulls >> slot & 1 == 0);
        let ring: Vec<_> = (0..SLOTS.into()).map(|slot| [buffer(slot), 0]).collect();
        self.write_ring(RX_RING, &ring);
        for (register, value) in [(RDLEN, length), (RDH, head), (RDT, tail)] {
            self.set(register, value);
        }
        let length = u16::try_from(14 + self.random_below(longest - 14)).unwrap();
        let mut frame = self.frame(length.into());
        frame[12..14].copy_from_slice(if is_tagged { &[0x81, 0] } else { &[8, 0] });
        frame.resize(frame.len().max(16), 0);
        self.write_buffer(TX_BUFFERS, &frame);
        let length = u16::try_from(frame.len()).unwrap();
        self.transmit_ring(&[legacy(TX_BUFFERS, length, CMD_EOP)], [128, 0, 1]);
        self.compare(RDH);
        self.compare_memory(RX_RING, 16 * ring.len());
        self.compare_memory(RX_BUFFERS, usize::try_from(size).unwrap() * ring.len());
    }
}

#[test]
#[ignore = "system test"]
fn transmit_descriptors_and_rings_match_qemu() {
    test_support::require!(program "qemu-system-x86_64");
    let mut pair = LockstepPair::with_tx_data();
    for step in 0..test_support::sized(300, 1_000) {
        pair.step = step;
        // A write of TCTL starts the transmitter, so the ring must be empty.
        let tail = pair.ours.get(TDT);
        pair.set(TDH, tail);
        for (register, forced) in [(CTRL, 0), (TCTL, TCTL_EN), (RCTL, 0), (VET, 0)] {
            let value = pair.word();
            pair.set(register, value | forced);
        }
        if step % 4 == 3 {
            let descriptor = |slot| legacy(TX_BUFFERS + slot, 60, CMD_RS | CMD_EOP);
            let ring: Vec<_> = (0..SLOTS.into()).map(descriptor).collect();
            let [length, head, tail] = pair.random_ring();
            // A full ring of 16 frames could overflow the socket's queue.
            pair.transmit_ring(&ring, [length.min(144), head, tail]);
        } else {
            let is_segmented = step % 4 == 0;
            let mut ring = vec![pair.random_context(is_segmented)];
            ring.extend(pair.random_packet(is_segmented));
            pair.transmit_ring(&ring, [128, 0, u32::try_from(ring.len()).unwrap()]);
        }
    }
}

#[test]
#[ignore = "system test"]
fn receive_descriptors_and_rings_match_qemu() {
    test_support::require!(program "qemu-system-x86_64");
    let mut pair = LockstepPair::with_tx_data();
    pair.set(MDIC, PHY_LOOPBACK);
    for register in (VFTA..VFTA + 0x200).step_by(4) {
        let value = pair.word() | pair.word();
        pair.set(register, value);
    }
    let accept = RCTL_UPE | RCTL_MPE | 3 << RCTL_BSIZE_SHIFT;
    for control in [
        accept | RCTL_SECRC | RCTL_SBP | 1 << RCTL_RDMTS_SHIFT,
        accept | RCTL_VFE | RCTL_CFIEN | 3 << RCTL_LBM_SHIFT,
    ] {
        pair.enable_receiver(control);
        for step in 0..test_support::sized(150, 400) {
            pair.step = step;
            let control = pair.word();
            pair.set(CTRL, control);
            pair.receive_in_ring(256);
        }
    }
    assert!(pair.ours.nic.counters().rx_frames > 100);
}
