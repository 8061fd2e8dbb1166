//! Pending interrupts and exceptions, which VMMs save and inject through `kvm_vcpu_events`.

use kvm_bindings::*;
use x86_dbt::Vector;

use super::VcpuFile;
use crate::vm::context::InjectedException;
use crate::vm::mce::Effect;
use crate::vm::vcpu::Vcpu;
use crate::{IoctlResult, require};

const NMI: u8 = 2;
const MACHINE_CHECK: u8 = 18;
const REPORTED: u32 =
    KVM_VCPUEVENT_VALID_NMI_PENDING | KVM_VCPUEVENT_VALID_SHADOW | KVM_VCPUEVENT_VALID_SMM;

impl VcpuFile {
    pub(super) fn vcpu_events(&self, vcpu: &mut Vcpu) -> kvm_vcpu_events {
        let mut events = kvm_vcpu_events {
            flags: REPORTED,
            ..kvm_vcpu_events::default()
        };
        self.collect_nmis(vcpu);
        let (context, blocking) = (&vcpu.context, vcpu.cpu.vmm().interruptibility());
        if let Some(vector) = context.interrupt {
            (events.interrupt.injected, events.interrupt.nr) = (1, vector);
        }
        let trap = blocking.trap_pending.then_some(InjectedException {
            vector: Vector::Debug as u8,
            error: None,
        });
        if let Some(exception) = context.exception.or(trap) {
            (events.exception.injected, events.exception.nr) = (1, exception.vector);
            events.exception.has_error_code = exception.error.is_some().into();
            events.exception.error_code = exception.error.unwrap_or(0);
        }
        events.interrupt.shadow = match (blocking.interrupt_shadow, blocking.debug_shadow) {
            (false, _) => 0,
            (true, false) => KVM_X86_SHADOW_INT_STI as u8,
            (true, true) => KVM_X86_SHADOW_INT_MOV_SS as u8,
        };
        (events.nmi.pending, events.nmi.injected) = (context.nmis, context.is_nmi_injected.into());
        events.nmi.masked = blocking.nmi_blocked.into();
        let has_init = self
            .vm
            .irqchip()
            .is_ok_and(|irqchip| irqchip.lapics[self.index()].has_init());
        events.smi.latched_init = has_init.into();
        events
    }

    /// Moves NMIs from the local APIC to the vCPU, where KVM keeps them.
    pub(super) fn collect_nmis(&self, vcpu: &mut Vcpu) {
        if let Ok(mut irqchip) = self.vm.irqchip() {
            let id = self.index();
            queue_nmis(
                vcpu,
                u8::from(irqchip.nmis.clear(id)) + u8::from(irqchip.lapics[id].take_nmi()),
            );
        }
    }

    pub(super) fn set_events(&self, vcpu: &mut Vcpu, events: &kvm_vcpu_events) -> IoctlResult {
        let has = |flag: u32| events.flags & flag != 0;
        let (exception, smi) = (events.exception, events.smi);
        require(!has(!(REPORTED | KVM_VCPUEVENT_VALID_SIPI_VECTOR)))?;
        require(exception.injected == 0 || exception.nr < 32 && exception.nr != NMI)?;
        require(!has(KVM_VCPUEVENT_VALID_SMM) || smi.smm | smi.pending | smi.smm_inside_nmi == 0)?;
        self.collect_nmis(vcpu);
        vcpu.context.exception = (exception.injected != 0).then_some(InjectedException {
            vector: exception.nr,
            error: (exception.has_error_code != 0).then_some(exception.error_code),
        });
        vcpu.context.interrupt = (events.interrupt.injected != 0).then_some(events.interrupt.nr);
        vcpu.context.is_nmi_injected = events.nmi.injected != 0;
        let mut blocking = vcpu.cpu.vmm().interruptibility();
        (blocking.nmi_blocked, blocking.trap_pending) = (events.nmi.masked != 0, false);
        if has(KVM_VCPUEVENT_VALID_SHADOW) {
            blocking.interrupt_shadow = events.interrupt.shadow != 0;
            blocking.debug_shadow = u32::from(events.interrupt.shadow) == KVM_X86_SHADOW_INT_MOV_SS;
        }
        vcpu.cpu.vmm_mut().set_interruptibility(blocking);
        if has(KVM_VCPUEVENT_VALID_NMI_PENDING) {
            vcpu.context.nmis = 0;
            queue_nmis(vcpu, events.nmi.pending);
        }
        if has(KVM_VCPUEVENT_VALID_SIPI_VECTOR) {
            vcpu.sipi_vector = events.sipi_vector as u8;
        }
        if has(KVM_VCPUEVENT_VALID_SMM)
            && let Ok(mut irqchip) = self.vm.irqchip()
        {
            irqchip.change_lapic(self.index(), |lapic| lapic.init = smi.latched_init != 0);
        }
        Ok(0)
    }

    /// `KVM_INTERRUPT`.
    pub(super) fn interrupt(&self, vcpu: &mut Vcpu, vector: u32) -> IoctlResult {
        let vector = u8::try_from(vector).map_err(|_| libc::EINVAL)?;
        if let Ok(mut irqchip) = self.vm.irqchip() {
            return irqchip.raise_external(self.index(), vector);
        }
        vcpu.context.interrupt = Some(vector);
        Ok(0)
    }

    /// Delivers the events that the VMM has injected, whether or not the guest masks them.
    pub(super) fn inject(&self, vcpu: &mut Vcpu) {
        let (cpu, mut platform) = (&mut vcpu.cpu, self.platform(&mut vcpu.context));
        if let Some(vector) = platform.context.interrupt.take() {
            cpu.vmm_mut().inject_interrupt(&mut platform, vector);
        }
        if std::mem::take(&mut platform.context.is_nmi_injected) {
            cpu.vmm_mut().inject_interrupt(&mut platform, NMI);
            let mut blocking = cpu.vmm().interruptibility();
            blocking.nmi_blocked = true;
            cpu.vmm_mut().set_interruptibility(blocking);
        }
        // Inject the exception last, so that its handler runs first.
        if let Some(InjectedException { vector, error }) = platform.context.exception.take() {
            cpu.vmm_mut()
                .inject_exception(&mut platform, vector, error.map(|error| error as u16));
        }
    }
}

/// Adds `count` pending NMIs. At most one NMI can be in its handler and one more can wait; further
/// NMIs are merged.
pub(super) fn queue_nmis(vcpu: &mut Vcpu, count: u8) {
    let is_in_handler =
        vcpu.cpu.vmm().interruptibility().nmi_blocked || vcpu.context.is_nmi_injected;
    vcpu.context.nmis = vcpu
        .context
        .nmis
        .saturating_add(count)
        .min(2 - u8::from(is_in_handler));
}

/// `KVM_X86_SET_MCE`.
pub(super) fn machine_check(vcpu: &mut Vcpu, error: &kvm_x86_mce) -> IoctlResult {
    const CR4_MCE: u64 = 1 << 6;
    let (is_enabled, context) = (vcpu.cpu.state().cr4 & CR4_MCE != 0, &mut vcpu.context);
    match context.emulated.machine_check.inject(error, is_enabled)? {
        Effect::None => {}
        Effect::Exception => {
            context.exception = Some(InjectedException {
                vector: MACHINE_CHECK,
                error: None,
            });
        }
        Effect::Shutdown => context.plain_exit = Some(KVM_EXIT_SHUTDOWN),
    }
    Ok(0)
}
