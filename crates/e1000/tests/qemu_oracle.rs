//! Differential tests that apply the same operations to QEMU's e1000 and to ours, and compare
//! registers, rings and frames.
//!
//! QEMU runs with its CPU halted and is controlled through the qtest protocol. Frames pass through
//! Unix datagram sockets. This file imitates a well-behaved driver, while the submodules try
//! unusual and invalid input. All tests avoid the known differences listed in `doc/qemu.md`.

mod descriptors;
mod registers;

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use crate::common::registers::*;
use crate::common::{
    EOP, IFCS, MAC, Machine, RING_SIZE, RS, RX_RING, TSE, TX_BUFFERS, TX_RING, VLE, context, data,
    legacy, tcp,
};
use e1000::vm_memory::{Bytes, GuestAddress};
use e1000::{Compat, RxOutcome};
use test_support::Qtest;

/// QEMU with a halted processor and one e1000 at 00:04.0.
struct Qemu {
    qtest: Qtest,
    wire: UnixDatagram,
    _directory: tempfile::TempDir,
}

/// Number of steps between two writes of RCTL.
const STEPS_PER_PHASE: u32 = 1_250;
const BAR: u64 = 0xfebc_0000;

impl Qemu {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let wire = UnixDatagram::bind(path("peer")).unwrap();
        let netdev = format!(
            "dgram,id=n0,local.type=unix,local.path={},remote.type=unix,remote.path={}",
            path("qemu").display(),
            path("peer").display()
        );
        let options = [
            ["-machine", "pc"],
            ["-m", "64"],
            ["-netdev", &netdev],
            ["-device", "e1000,netdev=n0,mac=52:54:00:12:34:56,addr=4"],
        ];
        let mut qtest = Qtest::start(directory.path(), &options);
        for (register, value) in [(0x10, BAR), (0x14, 0xc000), (0x04, 7)] {
            qtest.write_pci_config(4, register, value);
        }
        wire.connect(path("qemu"))
            .expect("QEMU bound its socket before it answered");
        wire.set_nonblocking(true).unwrap();
        Self {
            qtest,
            wire,
            _directory: directory,
        }
    }

    fn set(&mut self, register: u32, value: u32) {
        let address = BAR + u64::from(register);
        self.qtest
            .command(&format!("writel {address:#x} {value:#x}"));
    }

    fn get(&mut self, register: u32) -> u32 {
        let address = BAR + u64::from(register);
        u32::try_from(self.qtest.number(&format!("readl {address:#x}"))).unwrap()
    }

    /// Returns the level of INTA# from the status register in configuration space.
    fn interrupt(&mut self) -> bool {
        self.qtest.command("outl 0xcf8 0x80002004");
        self.qtest.number("inl 0xcfc") & 1 << 19 != 0
    }

    fn write(&mut self, address: u64, bytes: &[u8]) {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        self.qtest
            .command(&format!("write {address:#x} {:#x} 0x{hex}", bytes.len()));
    }

    fn read(&mut self, address: u64, length: usize) -> Vec<u8> {
        let answer = self
            .qtest
            .command(&format!("read {address:#x} {length:#x}"));
        let hex = answer.trim_start_matches("0x");
        (0..length)
            .map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).unwrap())
            .collect()
    }

    fn frames(&mut self) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        let mut buffer = vec![0; 0x2_0000];
        while let Ok(length) = self.wire.recv(&mut buffer) {
            frames.push(buffer[..length].to_vec());
        }
        frames
    }
}

/// Our adapter and QEMU's adapter, driven in lockstep.
struct LockstepPair {
    ours: Machine,
    qemu: Qemu,
    random: u64,
    step: u32,
}

impl LockstepPair {
    fn new(qemu: Qemu, seed: u64) -> Self {
        let mut pair = Self {
            ours: Machine::new(Compat::Qemu),
            qemu,
            random: seed,
            step: 0,
        };
        for (register, value) in [
            (TDBAL, u32::try_from(TX_RING).unwrap()),
            (TDLEN, 16 * RING_SIZE),
            (RDBAL, u32::try_from(RX_RING).unwrap()),
            (RDLEN, 16 * RING_SIZE),
            (TCTL, TCTL_EN),
            (RCTL, RCTL_EN | RCTL_BAM),
            (RDT, RING_SIZE - 1),
        ] {
            pair.set(register, value);
        }
        let mut ring = vec![0; 16 * usize::try_from(RING_SIZE).unwrap()];
        pair.ours
            .memory
            .read_slice(&mut ring, GuestAddress(RX_RING))
            .unwrap();
        pair.qemu.write(RX_RING, &ring);
        pair
    }

    /// Programs RCTL with random receive modes.
    fn begin_phase(&mut self) {
        let bits = u32::try_from(self.random_below(1 << 32)).unwrap();
        let modes = RCTL_UPE | RCTL_MPE | RCTL_LPE | RCTL_BAM | RCTL_VFE | RCTL_SECRC;
        let fields = 3 << RCTL_MO_SHIFT | 3 << RCTL_RDMTS_SHIFT;
        self.enable_receiver(bits & (modes | fields));
    }

    /// Enables the receiver and then waits, because QEMU delays incoming frames for one second
    /// after each write to RCTL.
    fn enable_receiver(&mut self, control: u32) {
        self.set(RCTL, control | RCTL_EN);
        std::thread::sleep(Duration::from_millis(1_100));
        self.qemu.get(ICR);
        self.ours.get(ICR);
    }

    /// Returns a pseudo-random number below the bound (xorshift64).
    fn random_below(&mut self, bound: u64) -> u64 {
        seeded_rng::xorshift64(&mut self.random) % bound
    }

    fn word(&mut self) -> u32 {
        u32::try_from(self.random_below(1 << 32)).unwrap()
    }

    fn choose<T: Copy>(&mut self, values: &[T]) -> T {
        values[usize::try_from(self.random_below(values.len() as u64)).unwrap()]
    }

    fn compare_memory(&mut self, address: u64, length: usize) {
        let mut ours = vec![0; length];
        let at = GuestAddress(address);
        self.ours.memory.read_slice(&mut ours, at).unwrap();
        let qemu_value = self.qemu.read(address, length);
        assert_eq!(
            ours, qemu_value,
            "step {}: memory at {address:#x}",
            self.step
        );
    }

    fn set(&mut self, register: u32, value: u32) {
        self.ours.set(register, value);
        self.qemu.set(register, value);
    }

    fn compare(&mut self, register: u32) -> u32 {
        let (ours, qemu_value) = (self.ours.get(register), self.qemu.get(register));
        assert_eq!(
            ours,
            qemu_value,
            "step {}, {} ({register:#x})",
            self.step,
            name(register)
        );
        ours
    }

    fn write_buffer(&mut self, address: u64, bytes: &[u8]) {
        self.ours
            .memory
            .write_slice(bytes, GuestAddress(address))
            .unwrap();
        self.qemu.write(address, bytes);
    }

    fn run(&mut self, steps: u32) {
        for step in 0..steps {
            self.step = step;
            if step.is_multiple_of(STEPS_PER_PHASE) {
                self.begin_phase();
            }
            match self.random_below(8) {
                0 => self.write_random_register(),
                1 => self.interrupt_causes(),
                2..=4 => self.transmit(),
                5..=6 => self.receive(),
                _ => self.read_registers(),
            }
            // Poll repeatedly, because QEMU keeps interrupts at least 128 us of host time apart,
            // regardless of ITR.
            let ours = self.ours.nic.interrupt();
            let agree = (0..100).any(|_| self.qemu.interrupt() == ours);
            assert!(agree, "step {step}: INTA# should be {ours}");
        }
    }

    fn write_random_register(&mut self) {
        let value = u32::try_from(self.random_below(1 << 32)).unwrap();
        let word = u32::try_from(self.random_below(128)).unwrap();
        match 1 + self.random_below(7) {
            1 => self.set(MTA + 4 * word, value),
            2 => self.set(VFTA + 4 * word, value),
            3 => self.set(RAL + 8, value),
            4 => self.set(RAL + 12, value & 0x8000_ffff),
            5 => {
                let control = self.compare(CTRL);
                self.set(CTRL, control & !CTRL_VME | value & CTRL_VME);
            }
            // Read only the first three EEPROM words, which hold the MAC address. The rest are
            // vendor-specific.
            6 => self.set(EERD, (value % 3) << 8 | 1),
            _ => self.set(IMS, value & (ICR_TXDW | ICR_RXT0 | ICR_LSC | ICR_RXDMT0)),
        }
    }

    fn interrupt_causes(&mut self) {
        let value = 1 << self.random_below(8) & ICR_CAUSES;
        match self.random_below(4) {
            0 => self.set(ICS, value),
            1 => self.set(IMC, value),
            2 => self.set(ICR, value),
            _ => drop(self.compare(ICR)),
        }
    }

    fn read_registers(&mut self) {
        for register in [
            CTRL, STATUS, IMS, RCTL, TCTL, RDBAL, RDLEN, RDH, RDT, TDBAL, TDLEN, TDH, TDT, VET,
            PBA, EERD, GPTC, TPT, GPRC, BPTC, MPTC,
        ] {
            self.compare(register);
        }
        let register = u32::try_from(self.random_below(128)).unwrap();
        self.compare(MTA + 4 * register);
        self.compare(VFTA + 4 * register);
    }

    /// Builds a random IPv4 or VLAN-tagged frame with a unicast, multicast or broadcast
    /// destination.
    fn frame(&mut self, length: usize) -> Vec<u8> {
        let mut frame: Vec<u8> = (0..length)
            .map(|_| self.random_below(256).to_le_bytes()[0])
            .collect();
        let destination = match self.random_below(5) {
            0 => [0xff; 6],
            1 => MAC,
            2 => [0x01, 0, 0x5e, 1, 2, self.random_below(8).to_le_bytes()[0]],
            _ => [2, 2, 2, 2, 2, 2],
        };
        let count = length.min(6);
        frame[..count].copy_from_slice(&destination[..count]);
        if length >= 34 {
            frame[12..15].copy_from_slice(&[8, 0, 0x45]);
            if self.random_below(3) == 0 {
                frame[12..14].copy_from_slice(&[0x81, 0]);
            }
        }
        frame
    }

    /// Sends a packet using a randomly chosen descriptor format.
    fn transmit(&mut self) {
        let length = usize::try_from(20 + self.random_below(2_500)).unwrap();
        let bytes = self.frame(length);
        self.write_buffer(TX_BUFFERS, &bytes);
        let length = u32::try_from(length).unwrap();
        let special = self.random_below(1 << 16) << 48;
        let last = EOP | if self.random_below(4) == 0 { 0 } else { RS };
        let mut descriptors = match self.random_below(3) {
            0 => {
                let command = last | IFCS | if self.random_below(2) == 0 { VLE } else { 0 };
                vec![legacy(TX_BUFFERS, u16::try_from(length).unwrap(), command)]
            }
            1 => {
                let mut fields = tcp(0, 0);
                fields.command &= !TSE;
                let half = length / 2;
                let options = u8::try_from(self.random_below(4)).unwrap();
                vec![
                    context(fields),
                    data(TX_BUFFERS, half, 0, options),
                    data(TX_BUFFERS + u64::from(half), length - half, last, 0),
                ]
            }
            _ => {
                let segment = u16::try_from(100 + self.random_below(900)).unwrap();
                let length = length.max(60);
                let payload = length - 54;
                vec![
                    context(tcp(payload, segment)),
                    data(TX_BUFFERS, length, TSE | last, 3),
                ]
            }
        };
        if let Some([_, word]) = descriptors.last_mut() {
            *word |= special;
        }
        let mut tail = self.compare(TDT);
        let first = tail;
        for [address, word] in &descriptors {
            let at = TX_RING + 16 * u64::from(tail);
            let bytes = [address.to_le_bytes(), word.to_le_bytes()].concat();
            self.write_buffer(at, &bytes);
            tail = (tail + 1) % RING_SIZE;
        }
        self.ours.sent.clear();
        self.set(TDT, tail);
        self.compare(TDH);
        let qemu_value = self.qemu.frames();
        let ours = std::mem::take(&mut self.ours.sent);
        let lengths = |frames: &[Vec<u8>]| frames.iter().map(Vec::len).collect::<Vec<_>>();
        assert_eq!(
            lengths(&ours),
            lengths(&qemu_value),
            "step {}: lengths",
            self.step
        );
        for (index, (ours, qemu_value)) in ours.iter().zip(&qemu_value).enumerate() {
            assert_eq!(ours, qemu_value, "step {}: frame {index}", self.step);
        }
        for slot in 0..u32::try_from(descriptors.len()).unwrap() {
            let at = u64::from((first + slot) % RING_SIZE);
            let qemu_value = self.qemu.read(TX_RING + 16 * at + 12, 1);
            assert_eq!(
                self.ours.tx_status(at),
                qemu_value[0],
                "step {}: status",
                self.step
            );
        }
    }

    fn receive(&mut self) {
        let length = usize::try_from(14 + self.random_below(1_600)).unwrap();
        let frame = self.frame(length);
        let before = self.compare(RDH);
        self.qemu.wire.send(&frame).unwrap();
        let outcome = self.ours.receive(&frame);
        let after = self.ours.get(RDH);
        // QEMU receives the frame asynchronously; if it is filtered, there is no change to wait
        // for.
        for _ in 0..200 {
            let seen = self.qemu.get(RDH);
            if seen == after && (seen != before || outcome != RxOutcome::Delivered) {
                break;
            }
        }
        for _ in 0..3 {
            let qemu_value = self.qemu.get(RDH);
            assert_eq!(
                after,
                qemu_value,
                "step {}: RDH, {outcome:?}, {length} bytes, {:x?}, RCTL {:#x}",
                self.step,
                &frame[..14],
                self.ours.get(RCTL)
            );
        }
        if outcome == RxOutcome::Delivered {
            let slot = u64::from(before);
            let (length, status, special, bytes) = self.ours.received(slot);
            let qemu_value = self.qemu.read(RX_RING + 16 * slot, 16);
            let u16_at = |at: usize| u16::from_le_bytes([qemu_value[at], qemu_value[at + 1]]);
            let step = self.step;
            assert_eq!(
                (length, status),
                (u16_at(8), qemu_value[12]),
                "step {step}: descriptor"
            );
            if status & 8 != 0 {
                assert_eq!(special, u16_at(14), "step {step}: tag");
            }
            let buffer = u64::from_le_bytes(qemu_value[..8].try_into().unwrap());
            // QEMU leaves the bytes of the frame check sequence unchanged.
            let bytes = &bytes
                [..bytes.len().min(frame.len().max(60)) - if status & 8 != 0 { 4 } else { 0 }];
            assert_eq!(
                bytes,
                self.qemu.read(buffer, bytes.len()),
                "step {step}: bytes"
            );
        }
        // Clear the descriptor status as a driver would, because QEMU sets status bits but never
        // clears them.
        for slot in 0..u64::from(RING_SIZE) {
            self.write_buffer(RX_RING + 16 * slot + 8, &[0; 8]);
        }
        let tail = (after + RING_SIZE - 1) % RING_SIZE;
        self.set(RDT, tail);
    }
}

#[test]
#[ignore = "system test"]
fn random_steps_match_qemu() {
    let steps = std::env::var("E1000_STEPS").ok();
    let steps = steps.and_then(|steps| steps.parse().ok()).unwrap_or(10_000);
    test_support::require!(program "qemu-system-x86_64");
    let qemu = Qemu::start();
    LockstepPair::new(qemu, 0x9e37_79b9_7f4a_7c15).run(steps);
}
