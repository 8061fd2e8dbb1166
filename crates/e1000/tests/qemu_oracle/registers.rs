//! Compares our adapter with QEMU on every register in BAR 0, every access width, the PHY and the
//! EEPROM.

use e1000::{Compat, E1000, E1000Config};

use super::{BAR, LockstepPair, Qemu};
use crate::common::registers::*;
use crate::common::{MAC, Machine};

const BAR_LENGTH: usize = 0x2_0000;

impl LockstepPair {
    fn after_reset() -> Self {
        let compat = Compat::Qemu;
        let nic = E1000::new(E1000Config { mac: MAC, compat });
        Self {
            ours: Machine {
                nic,
                ..Machine::new(compat)
            },
            qemu: Qemu::start(),
            random: 0x2545_f491_4f6c_dd1d,
            step: 0,
        }
    }

    fn write_bar(&mut self, offset: u32, bytes: &[u8]) {
        self.ours.nic.write(offset.into(), bytes);
        self.ours.process();
        self.qemu.write(BAR + u64::from(offset), bytes);
    }

    /// Asserts that `length` bytes of BAR 0 read the same on both adapters. Returns the offsets of
    /// the nonzero words.
    fn compare_bar(&mut self, offset: u32, length: usize) -> Vec<u32> {
        let mut ours = vec![0; length];
        self.ours.nic.read(offset.into(), &mut ours);
        let qemu_value = self.qemu.read(BAR + u64::from(offset), length);
        let words = (offset..)
            .step_by(4)
            .zip(ours.chunks(4).zip(qemu_value.chunks(4)));
        let different: Vec<_> = (words.clone())
            .filter(|(_, (ours, qemu_value))| ours != qemu_value)
            .take(20)
            .collect();
        assert!(different.is_empty(), "step {}: {different:x?}", self.step);
        let used = words.filter(|(_, (ours, _))| ours.iter().any(|&byte| byte != 0));
        used.map(|(register, _)| register).collect()
    }

    fn fill_bar(&mut self, mut word: impl FnMut(&mut Self) -> u32) {
        let words = (0..).step_by(4).take(BAR_LENGTH / 4);
        let bytes: Vec<_> = words
            .flat_map(|register| (word(self) & allowed_bits(register)).to_le_bytes())
            .collect();
        self.write_bar(0, &bytes);
    }
}

/// Returns the bits of `register` that the test may set without starting DMA, starting a timer or
/// hitting a known difference from QEMU.
fn allowed_bits(register: u32) -> u32 {
    match register {
        TCTL => !TCTL_EN,
        MDIC => !(1 << 21),
        STATISTICS..STATISTICS_END => 0,
        _ => u32::MAX,
    }
}

#[test]
#[ignore = "system test"]
fn every_word_and_access_width_matches_qemu() {
    test_support::require!(program "qemu-system-x86_64");
    let mut pair = LockstepPair::after_reset();
    pair.compare_bar(0, BAR_LENGTH);
    pair.fill_bar(|_| u32::MAX);
    let mut used = pair.compare_bar(0, BAR_LENGTH);
    pair.fill_bar(LockstepPair::word);
    pair.compare_bar(0, BAR_LENGTH);

    // Test only every 32nd word of the large tables. Skip EERD, because a narrow write to it could
    // select a vendor-specific EEPROM word.
    used.retain(|&register| register < MTA || register.is_multiple_of(128));
    used.retain(|&register| register < PBM + 0x400);
    let is_free = |register| allowed_bits(register) == u32::MAX && register != EERD;
    used.retain(|&register| (0..3).all(|word| is_free(register + 4 * word)));
    for register in used {
        pair.step = register;
        for length in [1, 2, 4, 8] {
            for offset in register..register + 4 {
                let bytes = pair.random_below(u64::MAX).to_le_bytes();
                pair.write_bar(offset, &bytes[..length]);
                pair.compare_bar(register, 12);
            }
            pair.compare_bar(register, length);
        }
    }
    pair.fill_bar(|_| 0);
    pair.compare_bar(0, BAR_LENGTH);
}

#[test]
#[ignore = "system test"]
fn phy_and_eeprom_match_qemu() {
    const RESTART_NEGOTIATION: u32 = 1 << 9;
    test_support::require!(program "qemu-system-x86_64");
    let mut pair = LockstepPair::after_reset();
    // Try all four MDIC opcodes, with reads in between.
    for operation in [2, 1, 2, 3, 0, 2, 1, 2] {
        for register in 0..32 {
            pair.step = operation << 8 | register;
            let others = pair.word() & 0xf000_ffff & !RESTART_NEGOTIATION;
            let phy = if operation == 0 { register } else { 1 };
            pair.set(MDIC, operation << 26 | phy << 21 | register << 16 | others);
            if operation & 2 == 0 || !matches!(register, 1 | 5 | 6) {
                pair.compare(MDIC);
            }
            pair.compare(ICR);
        }
    }
    for address in [0, 1, 2, 0x0b, 0x0d, 0x40, 0xff, 0x100] {
        for flags in [0, 1, 0xef] {
            pair.set(EERD, address << 8 | flags);
            pair.compare(EERD);
        }
    }
    // Reads the MAC address by Microwire, and samples DO after both edges of the clock.
    let (clock, select) = (1, 2);
    for bit in 0..9 + 47 {
        pair.step = bit;
        let pins = select | u32::from(bit < 2) << 2;
        for pins in [pins, pins | clock, pins] {
            pair.set(EECD, pins);
            // After the command we output a dummy zero bit, while QEMU outputs the previous word's
            // last bit.
            if (bit, pins & clock) != (8, clock) {
                pair.compare(EECD);
            }
        }
    }
}
