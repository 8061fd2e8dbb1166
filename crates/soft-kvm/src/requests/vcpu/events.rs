//! Interrupts and exceptions that a processor is about to take, in `kvm_vcpu_events`: VMMs save
//! them, and inject new ones that way.

use kvm_bindings::*;
use x86_dbt::Vector;

use super::Processor;
use crate::vm::context::Injected;
use crate::vm::mce::Effect;
use crate::vm::vcpu::Guest;
use crate::{Answer, require};

const NMI: u8 = 2;
const MACHINE_CHECK: u8 = 18;
const REPORTED: u32 =
    KVM_VCPUEVENT_VALID_NMI_PENDING | KVM_VCPUEVENT_VALID_SHADOW | KVM_VCPUEVENT_VALID_SMM;

impl Processor {
    pub(super) fn events(&self, guest: &mut Guest) -> kvm_vcpu_events {
        let mut events = kvm_vcpu_events {
            flags: REPORTED,
            ..kvm_vcpu_events::default()
        };
        self.collect_nmis(guest);
        let (pending, blocking) = (&guest.pending, guest.cpu.interruptibility());
        if let Some(vector) = pending.interrupt {
            (events.interrupt.injected, events.interrupt.nr) = (1, vector);
        }
        let trap = blocking.trap_pending.then_some(Injected {
            vector: Vector::Debug as u8,
            error: None,
        });
        if let Some(exception) = pending.exception.or(trap) {
            (events.exception.injected, events.exception.nr) = (1, exception.vector);
            events.exception.has_error_code = exception.error.is_some().into();
            events.exception.error_code = exception.error.unwrap_or(0);
        }
        events.interrupt.shadow = match (blocking.interrupt_shadow, blocking.debug_shadow) {
            (false, _) => 0,
            (true, false) => KVM_X86_SHADOW_INT_STI as u8,
            (true, true) => KVM_X86_SHADOW_INT_MOV_SS as u8,
        };
        (events.nmi.pending, events.nmi.injected) = (pending.nmis, pending.is_nmi_injected.into());
        events.nmi.masked = blocking.nmi_blocked.into();
        let has_init = self
            .machine
            .chips()
            .is_ok_and(|chips| chips.lapics[self.index()].has_init());
        events.smi.latched_init = has_init.into();
        events
    }

    /// Moves NMIs from the local APIC to the vCPU, where KVM keeps them.
    pub(super) fn collect_nmis(&self, guest: &mut Guest) {
        if let Ok(mut chips) = self.machine.chips() {
            let id = self.index();
            queue_nmis(
                guest,
                u8::from(chips.nmis.forget(id)) + u8::from(chips.lapics[id].take_nmi()),
            );
        }
    }

    pub(super) fn set_events(&self, guest: &mut Guest, events: &kvm_vcpu_events) -> Answer {
        let has = |flag: u32| events.flags & flag != 0;
        let (exception, smi) = (events.exception, events.smi);
        require(!has(!(REPORTED | KVM_VCPUEVENT_VALID_SIPI_VECTOR)))?;
        require(exception.injected == 0 || exception.nr < 32 && exception.nr != NMI)?;
        require(!has(KVM_VCPUEVENT_VALID_SMM) || smi.smm | smi.pending | smi.smm_inside_nmi == 0)?;
        self.collect_nmis(guest);
        guest.pending.exception = (exception.injected != 0).then_some(Injected {
            vector: exception.nr,
            error: (exception.has_error_code != 0).then_some(exception.error_code),
        });
        guest.pending.interrupt = (events.interrupt.injected != 0).then_some(events.interrupt.nr);
        guest.pending.is_nmi_injected = events.nmi.injected != 0;
        let mut blocking = guest.cpu.interruptibility();
        (blocking.nmi_blocked, blocking.trap_pending) = (events.nmi.masked != 0, false);
        if has(KVM_VCPUEVENT_VALID_SHADOW) {
            blocking.interrupt_shadow = events.interrupt.shadow != 0;
            blocking.debug_shadow = u32::from(events.interrupt.shadow) == KVM_X86_SHADOW_INT_MOV_SS;
        }
        guest.cpu.set_interruptibility(blocking);
        if has(KVM_VCPUEVENT_VALID_NMI_PENDING) {
            guest.pending.nmis = 0;
            queue_nmis(guest, events.nmi.pending);
        }
        if has(KVM_VCPUEVENT_VALID_SIPI_VECTOR) {
            guest.sipi_vector = events.sipi_vector as u8;
        }
        if has(KVM_VCPUEVENT_VALID_SMM)
            && let Ok(mut chips) = self.machine.chips()
        {
            chips.change_lapic(self.index(), |lapic| lapic.init = smi.latched_init != 0);
        }
        Ok(0)
    }

    /// `KVM_INTERRUPT`.
    pub(super) fn interrupt(&self, guest: &mut Guest, vector: u32) -> Answer {
        let vector = u8::try_from(vector).map_err(|_| libc::EINVAL)?;
        if let Ok(mut chips) = self.machine.chips() {
            return chips.raise_external(self.index(), vector);
        }
        guest.pending.interrupt = Some(vector);
        Ok(0)
    }

    /// Delivers the events that the VMM has injected, whether or not the guest masks them.
    pub(super) fn inject(&self, guest: &mut Guest) {
        let (cpu, mut around) = (&mut guest.cpu, self.around(&mut guest.pending));
        if let Some(vector) = around.own.interrupt.take() {
            cpu.inject_interrupt(&mut around, vector);
        }
        if std::mem::take(&mut around.own.is_nmi_injected) {
            cpu.inject_interrupt(&mut around, NMI);
            let mut blocking = cpu.interruptibility();
            blocking.nmi_blocked = true;
            cpu.set_interruptibility(blocking);
        }
        // Last, so that its handler runs first.
        if let Some(Injected { vector, error }) = around.own.exception.take() {
            cpu.inject_exception(&mut around, vector, error.map(|error| error as u16));
        }
    }
}

/// One NMI can be in its handler and one more can wait; further ones are merged.
pub(super) fn queue_nmis(guest: &mut Guest, count: u8) {
    let is_in_handler = guest.cpu.interruptibility().nmi_blocked || guest.pending.is_nmi_injected;
    guest.pending.nmis = guest
        .pending
        .nmis
        .saturating_add(count)
        .min(2 - u8::from(is_in_handler));
}

/// `KVM_X86_SET_MCE`.
pub(super) fn machine_check(guest: &mut Guest, error: &kvm_x86_mce) -> Answer {
    const CR4_MCE: u64 = 1 << 6;
    let (is_enabled, pending) = (guest.cpu.state().cr4 & CR4_MCE != 0, &mut guest.pending);
    match pending.emulated.machine_check.inject(error, is_enabled)? {
        Effect::None => {}
        Effect::Exception => {
            pending.exception = Some(Injected {
                vector: MACHINE_CHECK,
                error: None,
            });
        }
        Effect::Shutdown => pending.plain_exit = Some(KVM_EXIT_SHUTDOWN),
    }
    Ok(0)
}
