//! Whether a vCPU runs, is halted, or waits for INIT or a start-up IPI.

use kvm_bindings::*;

use super::Processor;
use crate::vm::vcpu::Guest;
use crate::{Answer, require};

pub(super) fn is_bootstrap(guest: &Guest) -> bool {
    guest.pending.apic_base & 1 << 8 != 0
}

impl Processor {
    /// `KVM_GET_MP_STATE`.
    pub(super) fn mp_state(&self, guest: &mut Guest) -> u32 {
        let is_started = self.is_started(guest);
        // A pending `KVM_HC_KICK_CPU` has no other place in a snapshot.
        if guest.cpu.is_halted()
            && self
                .machine
                .chips()
                .is_ok_and(|mut chips| chips.take_kick(self.index()))
        {
            guest.cpu.wake();
        }
        match is_started && guest.cpu.is_halted() {
            true => KVM_MP_STATE_HALTED,
            false => guest.mp_state,
        }
    }

    /// `KVM_SET_MP_STATE`. Without an irqchip, the VMM itself keeps a vCPU waiting.
    pub(super) fn set_mp_state(&self, guest: &mut Guest, state: u32) -> Answer {
        let has_lapic = self.machine.shared_chips().is_some();
        require(
            state == KVM_MP_STATE_RUNNABLE || has_lapic && state <= KVM_MP_STATE_SIPI_RECEIVED,
        )?;
        guest.cpu.wake();
        guest.mp_state = match state {
            KVM_MP_STATE_HALTED => {
                guest.cpu.halt();
                KVM_MP_STATE_RUNNABLE
            }
            KVM_MP_STATE_SIPI_RECEIVED => {
                let vector = Some(guest.sipi_vector);
                self.machine
                    .chips()?
                    .change_lapic(self.index(), |lapic| lapic.start_up = vector);
                KVM_MP_STATE_INIT_RECEIVED
            }
            _ => state,
        };
        Ok(0)
    }

    /// Accepts INIT and start-up IPIs; returns whether the vCPU waits for neither.
    pub(super) fn is_started(&self, guest: &mut Guest) -> bool {
        let Ok(mut chips) = self.machine.chips() else {
            return true;
        };
        let id = self.index();
        chips.advance(id);
        if chips.lapics[id].take_init() {
            chips.nmis.forget(id);
            chips.lapics[id].init_reset();
            chips.after_reset(id);
            guest.pending.forget();
            guest.init();
            guest.mp_state = match is_bootstrap(guest) {
                true => KVM_MP_STATE_RUNNABLE,
                false => KVM_MP_STATE_INIT_RECEIVED,
            };
        }
        // A vCPU in another state ignores the IPI: systems send two.
        if let Some(vector) = chips.lapics[id].take_start_up()
            && guest.mp_state == KVM_MP_STATE_INIT_RECEIVED
        {
            guest.cpu.start_up(vector);
            guest.mp_state = KVM_MP_STATE_RUNNABLE;
        }
        guest.mp_state == KVM_MP_STATE_RUNNABLE
    }
}
