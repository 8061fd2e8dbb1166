//! General, system and debug registers. A VMM may make state transitions that the guest may not, so
//! only the new values are checked.

use kvm_bindings::*;
use kvm_state::processor::{general, registers, system, take_system};

use super::VcpuFile;
use crate::vm::vcpu::Vcpu;
use crate::{IoctlResult, require};

/// The parts of the state that `KVM_CAP_SYNC_REGS` passes in `kvm_run`.
pub(crate) const SYNCED_REGISTERS: u32 =
    KVM_SYNC_X86_REGS | KVM_SYNC_X86_SREGS | KVM_SYNC_X86_EVENTS;

const CR0_PE: u64 = 1;
const CR0_NW: u64 = 1 << 29;
const CR0_CD: u64 = 1 << 30;
pub(super) const CR0_PG: u64 = 1 << 31;
const CR4_PAE: u64 = 1 << 5;
pub(super) const EFER_LME: u64 = 1 << 8;
pub(super) const EFER_LMA: u64 = 1 << 10;
/// The supported EFER bits: LME, LMA, SCE and NXE.
pub(super) const EFER_KNOWN: u64 = EFER_LME | EFER_LMA | 1 | 1 << 11;

pub(super) fn set_general(vcpu: &mut Vcpu, new: &kvm_regs) -> IoctlResult {
    if new.rip != vcpu.cpu.registers().rip {
        // Abandon the instruction that was waiting for a device.
        vcpu.context.cancel_exits();
    }
    let interruptibility = vcpu.cpu.vmm().interruptibility();
    vcpu.cpu.set_registers(&registers(new));
    vcpu.cpu.vmm_mut().set_interruptibility(interruptibility);
    // Revalidate translated code, because the VMM may have loaded another program.
    vcpu.cpu.mmu_mut().revalidate_all_code();
    Ok(0)
}

pub(super) fn debug_registers(vcpu: &Vcpu) -> kvm_debugregs {
    let [db @ .., _, _, dr6, dr7] = vcpu.cpu.state().debug;
    kvm_debugregs {
        db,
        dr6,
        dr7,
        ..kvm_debugregs::default()
    }
}

pub(super) fn set_debug_registers(vcpu: &mut Vcpu, new: &kvm_debugregs) -> IoctlResult {
    require(new.flags == 0 && (new.dr6 | new.dr7) >> 32 == 0)?;
    let [dr0, dr1, dr2, dr3] = new.db;
    vcpu.change_state(|state| state.debug = [dr0, dr1, dr2, dr3, 0, 0, new.dr6, new.dr7]);
    Ok(0)
}

/// Whether the control registers describe a mode that exists.
fn is_consistent(sregs: &kvm_sregs, physical_bits: u8) -> bool {
    let has = |bit| sregs.cr0 & bit != 0;
    let is_cr0 =
        sregs.cr0 >> 32 == 0 && (has(CR0_PE) || !has(CR0_PG)) && (has(CR0_CD) || !has(CR0_NW));
    let is_long = has(CR0_PG) && sregs.efer & EFER_LME != 0;
    let fits_mode = match is_long {
        true => sregs.cr4 & CR4_PAE != 0 && sregs.cr3 >> physical_bits == 0,
        false => sregs.cs.l == 0,
    };
    is_cr0 && fits_mode && sregs.efer & !EFER_KNOWN == 0 && (sregs.efer & EFER_LMA != 0) == is_long
}

impl VcpuFile {
    pub(super) fn get_sregs(&self, vcpu: &Vcpu) -> kvm_sregs {
        let (mut sregs, context) = (system(&vcpu.cpu.state()), &vcpu.context);
        if let Some(vector) = context.interrupt {
            sregs.interrupt_bitmap[usize::from(vector / 64)] = 1 << (vector % 64);
        }
        let irqchip = self.vm.irqchip();
        let priority = irqchip.map_or(context.priority, |irqchip| {
            irqchip.lapics[self.index()].task_priority()
        });
        (sregs.apic_base, sregs.cr8) = (context.apic_base, priority.into());
        sregs
    }

    pub(super) fn set_sregs(&self, vcpu: &mut Vcpu, sregs: &kvm_sregs) -> IoctlResult {
        require(is_consistent(sregs, vcpu.cpuid.processor().maxphyaddr))?;
        require(vcpu.context.is_apic_base(sregs.apic_base) && sregs.cr8 < 16)?;
        let old = vcpu.cpu.state();
        vcpu.change_state(|state| take_system(state, sregs));
        // The emulator clears unsupported CR4 bits, so a difference means an invalid value.
        if vcpu.cpu.state().cr4 != sregs.cr4 {
            vcpu.change_state(|state| *state = old);
            return Err(libc::EINVAL);
        }
        self.set_apic_base(vcpu, sregs.apic_base);
        vcpu.context.priority = sregs.cr8 as u8;
        if let Ok(mut irqchip) = self.vm.irqchip() {
            irqchip.lapics[self.index()].set_task_priority(sregs.cr8 as u8);
        }
        let mut words = (0..).zip(sregs.interrupt_bitmap);
        if let Some((at, word)) = words.find(|(_, word)| *word != 0) {
            vcpu.context.interrupt = u8::try_from(at * 64 + word.trailing_zeros()).ok();
        }
        // Make the bootstrap vCPU runnable at the reset vector, because some VMMs reset it without
        // `KVM_SET_MP_STATE`.
        let is_reset =
            (sregs.cs.selector, sregs.cs.base, old.registers.rip) == (0xf000, 0xffff_0000, 0xfff0);
        if is_reset && sregs.cr0 & CR0_PE == 0 && super::mp_state::is_bootstrap(vcpu) {
            vcpu.mp_state = KVM_MP_STATE_RUNNABLE;
            vcpu.cpu.vmm_mut().wake();
        }
        Ok(0)
    }

    pub(super) fn set_apic_base(&self, vcpu: &mut Vcpu, base: u64) {
        let changes_mode = (vcpu.context.apic_base ^ base) >> 10 & 3 != 0;
        vcpu.context.apic_base = base;
        if let Ok(mut irqchip) = self.vm.irqchip() {
            irqchip.change_lapic(self.index(), |state| {
                state.apic_base = base;
                if changes_mode {
                    state.xapic_id = self.id as u8;
                }
            });
        }
    }

    /// Takes the registers that the VMM passes in `kvm_run`.
    pub(super) fn load_from_run_page(&self, vcpu: &mut Vcpu) -> IoctlResult {
        let dirty = self.page.dirty_registers();
        require((dirty | self.page.valid_registers()) & !u64::from(SYNCED_REGISTERS) == 0)?;
        if dirty != 0 {
            let (dirty, new) = (dirty as u32, self.page.registers());
            if dirty & KVM_SYNC_X86_REGS != 0 {
                set_general(vcpu, &new.regs)?;
            }
            if dirty & KVM_SYNC_X86_SREGS != 0 {
                self.set_sregs(vcpu, &new.sregs)?;
            }
            if dirty & KVM_SYNC_X86_EVENTS != 0 {
                self.set_events(vcpu, &new.events)?;
            }
            self.page.clear_dirty_registers();
        }
        if self.vm.shared_irqchip().is_none() {
            let cr8 = self.page.cr8();
            require(cr8 < 16)?;
            vcpu.context.priority = cr8 as u8;
        }
        Ok(0)
    }

    /// Writes the registers that the VMM wants in `kvm_run`.
    pub(super) fn store_in_run_page(&self, vcpu: &mut Vcpu) {
        let wanted = self.page.valid_registers() as u32;
        if wanted == 0 {
            return;
        }
        let mut synced = self.page.registers();
        if wanted & KVM_SYNC_X86_REGS != 0 {
            synced.regs = general(&vcpu.cpu.registers());
        }
        if wanted & KVM_SYNC_X86_SREGS != 0 {
            synced.sregs = self.get_sregs(vcpu);
        }
        if wanted & KVM_SYNC_X86_EVENTS != 0 {
            synced.events = self.vcpu_events(vcpu);
        }
        self.page.set_registers(&synced);
    }
}
