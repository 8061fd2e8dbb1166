//! Methods for a hypervisor that, like KVM, emulates the local APIC on behalf of a VMM.

use super::registers::*;
use super::{LapicMode, LapicState, LocalApic, contains, highest_set_vector, lvt};

impl LocalApic {
    /// Replaces the state as `KVM_SET_LAPIC` does. Unlike [`restore`](Self::restore), this drops
    /// reserved bits, and keeps LVT entries unmasked while the APIC is software-disabled. Any
    /// change of mode is allowed.
    pub fn load(&mut self, mut state: LapicState) {
        state.ldr &= LDR_BITS;
        state.dfr |= !DFR_BITS;
        state.svr &= SVR_WRITABLE;
        state.isr[0] &= !0xffff;
        state.esr &= ESR_BITS;
        state.esr_pending &= ESR_BITS;
        for (entry, writable) in state.lvt.iter_mut().zip(LVT_WRITABLE) {
            let is_level = *entry & writable & LVT_LEVEL != 0;
            *entry &= writable | if is_level { LVT_REMOTE_IRR } else { 0 };
        }
        state.timer.divide &= DIVIDE_WRITABLE;
        if state.timer.initial_count == 0 {
            state.timer.expiry = None;
        }
        self.s = state;
    }

    /// The version register.
    #[must_use]
    pub fn version(&self) -> u32 {
        VERSION_VALUE
    }

    /// The vector that the next EOI ends.
    #[must_use]
    pub fn in_service(&self) -> Option<u8> {
        highest_set_vector(&self.s.isr)
    }

    /// Returns whether `vector` is set in IRR.
    #[must_use]
    pub fn is_requested(&self, vector: u8) -> bool {
        contains(&self.s.irr, vector)
    }

    /// Returns whether an 8259A's interrupt on LINT0 reaches the processor.
    #[must_use]
    pub fn accepts_external(&self) -> bool {
        self.mode() == LapicMode::Disabled || lvt::is_unmasked_extint(self.s.lvt[LINT0])
    }
}
