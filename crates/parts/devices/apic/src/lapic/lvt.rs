//! The local vector table and the two interrupt pins (SDM 11.5.1).

use super::registers::*;
use super::{LapicState, LocalApic, timer};
use crate::message::{DeliveryMode, Trigger};

impl LocalApic {
    pub(super) fn write_lvt(&mut self, index: usize, value: u32) {
        let old = self.s.lvt[index];
        let mut entry = value & LVT_WRITABLE[index] | old & LVT_REMOTE_IRR;
        // Keep the entry masked while the APIC is software-disabled (SDM 11.4.7.2).
        if !self.is_software_enabled() {
            entry |= LVT_MASKED;
        }
        if entry & LVT_LEVEL == 0 {
            entry &= !LVT_REMOTE_IRR;
        }
        self.s.lvt[index] = entry;
        match index {
            TIMER => {
                let (was, is) = (timer::lvt_timer_mode(old), timer::lvt_timer_mode(entry));
                self.s.timer.handle_mode_change(was, is);
            }
            LINT0 | LINT1 if entry & LVT_LEVEL != 0 => self.update_level_lint(index - LINT0),
            _ => {}
        }
    }

    /// Masks every entry, which happens when the software enable bit is cleared.
    pub(super) fn mask_all(&mut self) {
        for entry in &mut self.s.lvt {
            *entry |= LVT_MASKED;
        }
    }

    pub(super) fn lint_rising_edge(&mut self, pin: usize) {
        if self.mode() == super::LapicMode::Disabled {
            self.s.nmi |= pin == 1;
            return;
        }
        let entry = self.s.lvt[LINT0 + pin];
        if entry & LVT_MASKED != 0 {
            return;
        }
        match lvt_delivery_mode(entry) {
            Some(DeliveryMode::Fixed) if is_level(pin, entry) => self.update_level_lint(pin),
            Some(DeliveryMode::Fixed) => {
                self.accept_vector(entry.to_le_bytes()[0], Trigger::Edge);
            }
            Some(DeliveryMode::Smi) => self.s.smi = true,
            Some(DeliveryMode::Nmi) => self.s.nmi = true,
            Some(DeliveryMode::Init) => {
                self.init_reset();
                self.s.init = true;
            }
            // ExtINT needs no action on an edge, because it is pending for as long as the pin is
            // asserted.
            _ => {}
        }
    }

    /// Raises the interrupt of a level-triggered LINT pin if the pin is asserted and unmasked, and
    /// its previous interrupt has ended.
    fn update_level_lint(&mut self, pin: usize) {
        let entry = self.s.lvt[LINT0 + pin];
        let fixed = lvt_delivery_mode(entry) == Some(DeliveryMode::Fixed);
        let free = entry & (LVT_MASKED | LVT_REMOTE_IRR) == 0;
        if self.s.lint[pin] && is_level(pin, entry) && fixed && free {
            self.s.lvt[LINT0 + pin] |= LVT_REMOTE_IRR;
            self.accept_vector(entry.to_le_bytes()[0], Trigger::Level);
        }
    }

    pub(super) fn handle_lint_eoi(&mut self, vector: u8) {
        for pin in 0..2 {
            let entry = &mut self.s.lvt[LINT0 + pin];
            if entry.to_le_bytes()[0] == vector && *entry & LVT_REMOTE_IRR != 0 {
                *entry &= !LVT_REMOTE_IRR;
                self.update_level_lint(pin);
            }
        }
    }
}

pub(super) fn is_unmasked_extint(entry: u32) -> bool {
    entry & LVT_MASKED == 0 && lvt_delivery_mode(entry) == Some(DeliveryMode::ExtInt)
}

pub(super) fn is_legal(s: &LapicState) -> bool {
    let enabled = s.svr & SVR_ENABLED != 0;
    (0..).zip(s.lvt).all(|(index, entry): (usize, u32)| {
        let remote = if matches!(index, LINT0 | LINT1) {
            LVT_REMOTE_IRR
        } else {
            0
        };
        entry & !(LVT_WRITABLE[index] | remote) == 0
            && (enabled || entry & LVT_MASKED != 0)
            && (entry & LVT_LEVEL != 0 || entry & LVT_REMOTE_IRR == 0)
    })
}

/// Returns whether a LINT pin is level-triggered. LINT1 never is, because it does not support
/// level-sensitive interrupts (SDM 11.5.1).
fn is_level(pin: usize, entry: u32) -> bool {
    pin == 0 && entry & LVT_LEVEL != 0
}

fn lvt_delivery_mode(entry: u32) -> Option<DeliveryMode> {
    DeliveryMode::from_bits(((entry & LVT_DELIVERY) >> 8).to_le_bytes()[0])
}
