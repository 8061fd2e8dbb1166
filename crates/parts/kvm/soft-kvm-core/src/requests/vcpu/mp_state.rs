//! Whether a vCPU runs, is halted, or waits for INIT or a start-up IPI.

use kvm_bindings::*;

use super::VcpuFile;
use crate::vm::vcpu::Vcpu;
use crate::{IoctlResult, require};

pub(super) fn is_bootstrap(vcpu: &Vcpu) -> bool {
    vcpu.context.apic_base & 1 << 8 != 0
}

impl VcpuFile {
    /// `KVM_GET_MP_STATE`.
    pub(super) fn mp_state(&self, vcpu: &mut Vcpu) -> u32 {
        let is_started = self.is_started(vcpu);
        // Apply a pending `KVM_HC_KICK_CPU` now, as a snapshot could not store it.
        if vcpu.cpu.is_halted()
            && self
                .vm
                .irqchip()
                .is_ok_and(|mut irqchip| irqchip.take_kick(self.index()))
        {
            vcpu.cpu.vmm_mut().wake();
        }
        match is_started && vcpu.cpu.is_halted() {
            true => KVM_MP_STATE_HALTED,
            false => vcpu.mp_state,
        }
    }

    /// `KVM_SET_MP_STATE`. Without an irqchip, the VMM itself keeps a vCPU waiting.
    pub(super) fn set_mp_state(&self, vcpu: &mut Vcpu, state: u32) -> IoctlResult {
        let has_lapic = self.vm.shared_irqchip().is_some();
        require(
            state == KVM_MP_STATE_RUNNABLE || has_lapic && state <= KVM_MP_STATE_SIPI_RECEIVED,
        )?;
        vcpu.cpu.vmm_mut().wake();
        vcpu.mp_state = match state {
            KVM_MP_STATE_HALTED => {
                vcpu.cpu.vmm_mut().halt();
                KVM_MP_STATE_RUNNABLE
            }
            KVM_MP_STATE_SIPI_RECEIVED => {
                let vector = Some(vcpu.sipi_vector);
                self.vm
                    .irqchip()?
                    .change_lapic(self.index(), |lapic| lapic.start_up = vector);
                KVM_MP_STATE_INIT_RECEIVED
            }
            _ => state,
        };
        Ok(0)
    }

    /// Accepts INIT and start-up IPIs; returns whether the vCPU waits for neither.
    pub(super) fn is_started(&self, vcpu: &mut Vcpu) -> bool {
        let Ok(mut irqchip) = self.vm.irqchip() else {
            return true;
        };
        let id = self.index();
        irqchip.advance(id);
        if irqchip.lapics[id].take_init() {
            irqchip.nmis.clear(id);
            irqchip.lapics[id].init_reset();
            irqchip.after_reset(id);
            vcpu.context.cancel_exits();
            vcpu.init();
            vcpu.mp_state = match is_bootstrap(vcpu) {
                true => KVM_MP_STATE_RUNNABLE,
                false => KVM_MP_STATE_INIT_RECEIVED,
            };
        }
        // Guests send two SIPIs; a vCPU that is not waiting for one ignores it.
        if let Some(vector) = irqchip.lapics[id].take_start_up()
            && vcpu.mp_state == KVM_MP_STATE_INIT_RECEIVED
        {
            vcpu.cpu.vmm_mut().sipi(vector);
            vcpu.mp_state = KVM_MP_STATE_RUNNABLE;
        }
        vcpu.mp_state == KVM_MP_STATE_RUNNABLE
    }
}
