//! Guest register accesses through MMIO and port I/O.

use super::{E1000, UPPER_WORDS, WORDS, index};
use crate::interrupts::Direction;
use crate::phy::PhyState;
use crate::registers::*;

/// Page size of the host.
const HOST_PAGE_BYTES: u64 = 4096;
const MDIC_INTERRUPT: u32 = 1 << 29;

impl E1000 {
    /// Handles a read from BAR 0. Always fills all of `data`.
    ///
    /// Registers are 32 bits wide, so an 8-byte access reads two registers. A narrow or unaligned
    /// access returns part of a register, but has the same side effects as a full read.
    pub fn read(&mut self, offset: u64, data: &mut [u8]) {
        let (aligned, skip) = (offset & !3, offset & 3);
        let skip = usize::try_from(skip).unwrap_or(0);
        if skip != 0 || !data.len().is_multiple_of(4) {
            log::debug!("unaligned register read at {offset:#x}");
            self.errors.bad_accesses += 1;
        }
        let mut word_offset = aligned;
        let mut filled = 0;
        let mut from = skip;
        while filled < data.len() {
            let word = self.read_register(word_offset).to_le_bytes();
            let count = (4 - from).min(data.len() - filled);
            data[filled..filled + count].copy_from_slice(&word[from..from + count]);
            filled += count;
            from = 0;
            // Saturates, so that no access wraps around to the first register.
            word_offset = word_offset.saturating_add(4);
        }
        self.update_irq();
    }

    /// Handles a write to BAR 0. Only aligned writes of whole 32-bit registers take effect. A
    /// 64-bit write updates two registers.
    ///
    /// With [`Compat::Qemu`](crate::Compat::Qemu), narrow and unaligned writes take effect too.
    /// They are split into naturally aligned parts, and each part is zero-extended and overwrites a
    /// whole register.
    pub fn write(&mut self, offset: u64, data: &[u8]) {
        let (words, rest) = data.as_chunks::<4>();
        if !rest.is_empty() || !offset.is_multiple_of(4) {
            log::debug!("short or unaligned register write at {offset:#x}");
            self.errors.bad_accesses += 1;
            if self.is_qemu() {
                self.write_unaligned(offset, data);
            }
        } else {
            for (index, word) in (0..).zip(words) {
                self.write_register(offset.saturating_add(4 * index), u32::from_le_bytes(*word));
            }
        }
        self.update_irq();
    }

    fn write_unaligned(&mut self, mut offset: u64, mut data: &[u8]) {
        while !data.is_empty() {
            // Take the largest naturally aligned part: 1, 2 or 4 bytes.
            let length = 1 << data.len().ilog2().min(offset.trailing_zeros()).min(2);
            let mut word = [0; 4];
            word[..length].copy_from_slice(&data[..length]);
            self.write_register(offset, u32::from_le_bytes(word));
            data = &data[length..];
            offset = offset.saturating_add(length as u64);
        }
    }

    /// Models a VMM that maps the first register page into the guest read-only.
    ///
    /// Reads of that page are then not counted as exits and have no side effects. In particular,
    /// reading ICR no longer clears it, although unmodified drivers expect it to. This setting is
    /// not part of the saved state.
    pub fn set_readable_page(&mut self, is_readable: bool) {
        self.is_page_readable = is_readable;
    }

    /// Reads BAR 1: IOADDR at 0, IODATA at 4 (manual, 13.2.2).
    pub fn io_read(&mut self, offset: u64, data: &mut [u8]) {
        self.counters.io_exits += 1;
        let value = match (offset, data.len()) {
            (0, 4) => self.io_address,
            (4, 4) => self.read_register(self.io_address.into()),
            _ => 0,
        };
        data.fill(0);
        let count = data.len().min(4);
        data[..count].copy_from_slice(&value.to_le_bytes()[..count]);
        self.update_irq();
    }

    /// Writes BAR 1.
    pub fn io_write(&mut self, offset: u64, data: &[u8]) {
        self.counters.io_exits += 1;
        let Ok(value) = <[u8; 4]>::try_from(data).map(u32::from_le_bytes) else {
            log::debug!("ignored an I/O write at {offset:#x} that is not 32 bits wide");
            self.errors.bad_accesses += 1;
            return;
        };
        match offset {
            0 => self.io_address = value,
            4 => self.write_register(self.io_address.into(), value),
            _ => {}
        }
        self.update_irq();
    }

    fn read_register(&mut self, offset: u64) -> u32 {
        if self.is_page_readable && offset < HOST_PAGE_BYTES {
            return match u32::try_from(offset).unwrap_or(0) {
                ICR | ICS => self.interrupts.icr,
                IMS => self.interrupts.ims,
                IMC => 0,
                EECD => self.eeprom.read_eecd(self.compat),
                register => self.register(register),
            };
        }
        if let Some(register) = self.upper_register(offset) {
            let word = self.upper_registers.get(index(register) - WORDS);
            return word.copied().unwrap_or(0);
        }
        let Some(register) = self.count_exit(offset, 0) else {
            return 0;
        };
        match register {
            ICR => self.interrupts.read_icr(),
            IMS => self.interrupts.ims,
            // Reading ICS returns ICR without clearing it. The manual says that ICS is write-only,
            // but it is readable on real adapters and the VxWorks driver relies on that (QEMU,
            // hw/net/e1000.c).
            ICS => self.interrupts.icr,
            IMC => 0,
            EECD => self.eeprom.read_eecd(self.compat),
            _ if is_statistic(register) => self.read_statistic(register),
            _ => self.register(register),
        }
    }

    fn write_register(&mut self, offset: u64, value: u32) {
        if let Some(register) = self.upper_register(offset) {
            self.upper_registers.resize(UPPER_WORDS, 0);
            self.upper_registers[index(register) - WORDS] = value & self.writable(register);
            return;
        }
        let Some(register) = self.count_exit(offset, 1) else {
            return;
        };
        match register {
            // In QEMU, writing CTRL never causes a reset or changes the link state.
            CTRL if self.is_qemu() => self.set_register(CTRL, value & !CTRL_RST),
            CTRL => self.write_ctrl(value),
            EECD => self.eeprom.write_eecd(value, self.compat),
            EERD => {
                let value = self.eeprom.read_by_eerd(value, self.compat);
                self.set_register(EERD, value);
            }
            MDIC => self.write_mdic(value),
            // Writing 1 to a cause bit clears it.
            ICR => self.interrupts.icr &= !value,
            ICS => self.interrupts.raise(value & self.cause_mask()),
            IMS => self.interrupts.ims |= value & self.cause_mask(),
            IMC => self.interrupts.ims &= !value,
            RDTR | TIDV => self.write_delay(register, value),
            WUS if !self.is_qemu() => {
                let left = self.register(WUS) & !value;
                self.set_register(WUS, left);
            }
            // DMA is deferred to the next poll, so that a register write never re-enters the
            // device.
            TCTL => {
                self.store(TCTL, value);
                self.kick();
            }
            TDT => {
                let tail = value & self.writable(TDT);
                self.count_tx_descriptors(tail);
                self.set_register(TDT, tail);
                self.kick();
            }
            RDT => {
                let tail = value & self.writable(RDT);
                self.count_rx_descriptors(tail);
                self.set_register(RDT, tail);
            }
            TDH | TDLEN | TDBAL | TDBAH | RDH | RDLEN => self.write_ring(register, value),
            _ => self.store(register, value),
        }
    }

    /// Writes a register that invalidates the count of a ring's descriptors.
    fn write_ring(&mut self, register: u32, value: u32) {
        let is_changed = (self.register(register) ^ value) & self.writable(register) != 0;
        match register {
            TDH => {
                self.abandon_tx_descriptors(is_changed);
                self.cancel_blocked_packet();
            }
            RDH | RDLEN => {
                self.set_ring_full(Direction::Receive, false);
                self.has_rx_backlog = false;
            }
            _ if is_changed => self.abandon_tx_descriptors(true),
            _ => {}
        }
        self.store(register, value);
    }

    pub(super) fn writable(&self, register: u32) -> u32 {
        if self.is_qemu() {
            writable_in_qemu(register)
        } else {
            writable(register)
        }
    }

    /// Returns the mask of implemented interrupt cause bits.
    pub(super) fn cause_mask(&self) -> u32 {
        if self.is_qemu() { u32::MAX } else { ICR_CAUSES }
    }

    /// Returns the register at `offset`, if there is one and it lies after `END`.
    fn upper_register(&self, offset: u64) -> Option<u32> {
        let register = u32::try_from(offset & !3).ok()?;
        (register >= END && self.writable(register) != 0).then_some(register)
    }

    fn store(&mut self, register: u32, value: u32) {
        let writable = self.writable(register);
        let preserved = self.register(register) & !writable;
        self.set_register(register, preserved | value & writable);
    }

    fn write_ctrl(&mut self, value: u32) {
        if value & CTRL_RST != 0 {
            return self.reset();
        }
        if value & CTRL_PHY_RST != 0 {
            self.phy = PhyState::new();
            self.phy.set_link(self.cable);
        }
        self.set_register(CTRL, value & !(CTRL_RST | CTRL_PHY_RST));
        let was_up = self.is_link_up();
        self.update_link_status();
        if self.is_link_up() != was_up {
            self.interrupts.raise(ICR_LSC);
        }
    }

    fn write_mdic(&mut self, value: u32) {
        let was_up = self.is_link_up();
        let result = if self.is_qemu() {
            self.phy
                .access_like_qemu(value, self.register(MDIC), self.now)
        } else {
            self.phy.access(value, self.now)
        };
        self.set_register(MDIC, result);
        self.update_link_status();
        // QEMU raises a link status interrupt only when auto-negotiation completes.
        if self.is_link_up() != was_up && !self.is_qemu() {
            self.interrupts.raise(ICR_LSC);
        }
        if result & MDIC_INTERRUPT != 0 {
            self.interrupts.raise(ICR_MDAC);
        }
    }

    /// Writes RDTR or TIDV. If the flush bit is set, a running delay timer expires immediately
    /// (manual, 13.4.30).
    fn write_delay(&mut self, register: u32, value: u32) {
        let direction = if register == RDTR {
            Direction::Receive
        } else {
            Direction::Transmit
        };
        if value & FLUSH != 0 && self.interrupts.is_delayed(direction) {
            self.interrupts.expire(direction);
        }
        self.store(register, value);
    }

    /// Counts a VM exit for the register at `offset` and returns the aligned offset, or `None` if
    /// it is out of range. `write` is 0 for a read and 1 for a write.
    fn count_exit(&mut self, offset: u64, write: usize) -> Option<u32> {
        let register = u32::try_from(offset).ok().filter(|&offset| offset < END);
        let register = register.map(|offset| offset & !3);
        match register {
            Some(register) => self.exits[index(register)][write] += 1,
            None => self.errors.bad_accesses += 1,
        }
        register
    }
}
