//! The xAPIC register page (SDM 11.4.1), and the effects of registers in both modes.

use super::registers::*;
use super::{LapicMode, LocalApic, Output, timer};
use crate::message::{DeliveryMode, Destination, Message, Shorthand, Trigger};

impl LocalApic {
    /// Reads at `offset` of the register page.
    ///
    /// Any part of a register's double word can be read; the rest of each 16 bytes reads as zero.
    /// In all modes except xAPIC the page reads as all ones.
    pub fn read(&mut self, offset: u64, data: &mut [u8]) {
        if self.mode() != LapicMode::XApic {
            return data.fill(0xff);
        }
        data.fill(0);
        let Some((register, within)) = split_register_offset(offset) else {
            return;
        };
        let bytes = self.read_xapic(register).to_le_bytes();
        if let Some(part) = bytes.get(within..within + data.len()) {
            data.copy_from_slice(part);
        }
    }

    /// Writes at `offset` of the register page. Only aligned 32-bit writes have an effect, because
    /// the SDM leaves all other writes undefined (11.4.1).
    #[must_use = "the machine must route what the write sends"]
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Option<Output> {
        let word = <[u8; 4]>::try_from(data).map(u32::from_le_bytes).ok()?;
        let (register, within) = split_register_offset(offset)?;
        if within != 0 || self.mode() != LapicMode::XApic {
            return None;
        }
        self.write_xapic(register, word)
    }

    fn read_xapic(&mut self, register: u8) -> u32 {
        self.counters.reads[usize::from(register)] += 1;
        match register {
            ID => u32::from(self.s.xapic_id) << 24,
            LDR => self.s.ldr,
            DFR => self.s.dfr,
            ICR_HIGH => high_word(self.s.icr),
            // EOI is write-only, and processors since the Pentium 4 implement neither APR nor RRD.
            APR | RRD | EOI => 0,
            _ => self.read_common(register).unwrap_or_else(|| {
                self.raise_error(ESR_ILLEGAL_REGISTER);
                0
            }),
        }
    }

    fn write_xapic(&mut self, register: u8, value: u32) -> Option<Output> {
        self.counters.writes[usize::from(register)] += 1;
        match register {
            LDR => self.s.ldr = value & LDR_BITS,
            DFR => self.s.dfr = value | !DFR_BITS,
            ESR => self.latch_errors(),
            EOI => return self.end_of_interrupt(),
            ICR_HIGH => {
                self.s.icr = u64::from(value & 0xff00_0000) << 32 | self.s.icr & 0xffff_ffff;
            }
            ICR_LOW => {
                self.s.icr = self.s.icr & !0xffff_ffff | u64::from(value & !ICR_BUSY);
                let id = high_word(self.s.icr).to_le_bytes()[3];
                let destination = Destination::from_byte(id, value & ICR_LOGICAL != 0);
                return self.send_ipi(value, destination);
            }
            // Whether the ID is writable depends on the processor model (SDM 11.4.6). Treat it as
            // read-only if x2APIC is supported.
            ID if !self.config.x2apic => self.s.xapic_id = value.to_le_bytes()[3],
            // Ignore writes to read-only registers, without recording an error in ESR.
            ID | VERSION | APR | PPR | RRD | ISR..=IRR_LAST | CURRENT_COUNT => {}
            _ if self.write_common(register, value) => {}
            _ => self.raise_error(ESR_ILLEGAL_REGISTER),
        }
        None
    }

    /// Reads registers that are the same in both modes.
    pub(super) fn read_common(&self, register: u8) -> Option<u32> {
        let s = &self.s;
        Some(match register {
            VERSION => VERSION_VALUE,
            TPR => s.tpr.into(),
            PPR => self.processor_priority().into(),
            SVR => s.svr,
            ISR..=ISR_LAST => s.isr[usize::from(register - ISR)],
            TMR..=TMR_LAST => s.tmr[usize::from(register - TMR)],
            IRR..=IRR_LAST => s.irr[usize::from(register - IRR)],
            ESR => s.esr,
            ICR_LOW => low_word(s.icr),
            LVT..=LVT_LAST => s.lvt[usize::from(register - LVT)],
            INITIAL_COUNT => s.timer.initial_count,
            CURRENT_COUNT => s.timer.current_count(self.timebase()),
            DIVIDE => s.timer.divide,
            _ => return None,
        })
    }

    /// Writes registers that are the same in both modes; returns `false` if there is no such
    /// register.
    pub(super) fn write_common(&mut self, register: u8, value: u32) -> bool {
        match register {
            TPR => self.s.tpr = value.to_le_bytes()[0],
            SVR => self.write_svr(value),
            LVT..=LVT_LAST => self.write_lvt(usize::from(register - LVT), value),
            INITIAL_COUNT => {
                let (mode, at) = (timer::lvt_timer_mode(self.s.lvt[TIMER]), self.timebase());
                self.s.timer.set_initial_count(mode, value, at);
            }
            DIVIDE => {
                let at = self.timebase();
                self.s.timer.set_divide(value, at);
            }
            _ => return false,
        }
        true
    }

    /// Moves the pending errors to ESR, where the guest can read them. The guest triggers this by
    /// writing any value to ESR (SDM 11.5.3).
    pub(super) fn latch_errors(&mut self) {
        self.s.esr = std::mem::take(&mut self.s.esr_pending);
    }

    /// Sends the message described by the low word of ICR (SDM 11.6.1).
    pub(super) fn send_ipi(&mut self, low: u32, destination: Destination) -> Option<Output> {
        let [vector, mode, ..] = low.to_le_bytes();
        let delivery = DeliveryMode::from_bits(mode)?;
        match delivery {
            // Ignore "INIT level de-assert", which only synchronized the arbitration IDs of old
            // processors.
            DeliveryMode::Init if low & ICR_LEVEL != 0 && low & ICR_ASSERT == 0 => return None,
            DeliveryMode::ExtInt => return None,
            DeliveryMode::Fixed | DeliveryMode::LowestPriority if vector < 16 => {
                self.raise_error(ESR_SEND_ILLEGAL_VECTOR);
                return None;
            }
            _ => {}
        }
        let shorthand = match low >> 18 & 3 {
            0 => Shorthand::None,
            1 => Shorthand::OnlySelf,
            2 => Shorthand::AllIncludingSelf,
            _ => Shorthand::AllExcludingSelf,
        };
        self.counters.messages += 1;
        let trigger = Trigger::Edge;
        Some(Output::Message(Message {
            vector,
            delivery,
            destination,
            shorthand,
            trigger,
        }))
    }

    fn write_svr(&mut self, value: u32) {
        self.s.svr = value & SVR_WRITABLE;
        if !self.is_software_enabled() {
            self.mask_all();
        }
    }
}

/// Splits an offset into the register number and the byte offset within that register's 16 bytes.
/// Returns `None` if the offset is past the last register.
fn split_register_offset(offset: u64) -> Option<(u8, usize)> {
    let register = u8::try_from(offset >> 4)
        .ok()
        .filter(|&register| register < 64)?;
    Some((register, usize::try_from(offset & 0xf).ok()?))
}

fn low_word(value: u64) -> u32 {
    let [a, b, c, d, ..] = value.to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

fn high_word(value: u64) -> u32 {
    low_word(value >> 32)
}
