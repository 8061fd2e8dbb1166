//! General, system and debug registers. A VMM may make changes that the guest may not, so only
//! the new values are checked.

use kvm_bindings::*;
use kvm_state::processor::{general, registers, system, take_system};

use super::Processor;
use crate::vm::vcpu::Guest;
use crate::{Answer, require};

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
/// With SCE and NXE.
pub(super) const EFER_KNOWN: u64 = EFER_LME | EFER_LMA | 1 | 1 << 11;

pub(super) fn set_general(guest: &mut Guest, new: &kvm_regs) -> Answer {
    if new.rip != guest.cpu.registers().rip {
        // An instruction that waits for a device is never completed.
        guest.pending.forget();
    }
    let interruptibility = guest.cpu.interruptibility();
    guest.cpu.set_registers(&registers(new));
    guest.cpu.set_interruptibility(interruptibility);
    // The VMM may have loaded another program.
    guest.cpu.compare_all_code();
    Ok(0)
}

pub(super) fn debug(guest: &Guest) -> kvm_debugregs {
    let [db @ .., _, _, dr6, dr7] = guest.cpu.state().debug;
    kvm_debugregs {
        db,
        dr6,
        dr7,
        ..kvm_debugregs::default()
    }
}

pub(super) fn set_debug(guest: &mut Guest, new: &kvm_debugregs) -> Answer {
    require(new.flags == 0 && (new.dr6 | new.dr7) >> 32 == 0)?;
    let [dr0, dr1, dr2, dr3] = new.db;
    guest.change_state(|state| state.debug = [dr0, dr1, dr2, dr3, 0, 0, new.dr6, new.dr7]);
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

impl Processor {
    pub(super) fn system(&self, guest: &Guest) -> kvm_sregs {
        let (mut sregs, pending) = (system(&guest.cpu.state()), &guest.pending);
        if let Some(vector) = pending.interrupt {
            sregs.interrupt_bitmap[usize::from(vector / 64)] = 1 << (vector % 64);
        }
        let chips = self.machine.chips();
        let priority = chips.map_or(pending.priority, |chips| {
            chips.lapics[self.index()].task_priority()
        });
        (sregs.apic_base, sregs.cr8) = (pending.apic_base, priority.into());
        sregs
    }

    pub(super) fn set_system(&self, guest: &mut Guest, sregs: &kvm_sregs) -> Answer {
        require(is_consistent(sregs, guest.cpuid.processor().maxphyaddr))?;
        require(guest.pending.is_apic_base(sregs.apic_base) && sregs.cr8 < 16)?;
        let old = guest.cpu.state();
        guest.change_state(|state| take_system(state, sregs));
        // The processor drops bits that it does not have.
        if guest.cpu.state().cr4 != sregs.cr4 {
            guest.change_state(|state| *state = old);
            return Err(libc::EINVAL);
        }
        self.set_apic_base(guest, sregs.apic_base);
        guest.pending.priority = sregs.cr8 as u8;
        if let Ok(mut chips) = self.machine.chips() {
            chips.lapics[self.index()].set_task_priority(sregs.cr8 as u8);
        }
        let mut words = (0..).zip(sregs.interrupt_bitmap);
        if let Some((at, word)) = words.find(|(_, word)| *word != 0) {
            guest.pending.interrupt = u8::try_from(at * 64 + word.trailing_zeros()).ok();
        }
        // For VMMs that reset the bootstrap vCPU without `KVM_SET_MP_STATE`.
        let is_reset =
            (sregs.cs.selector, sregs.cs.base, old.registers.rip) == (0xf000, 0xffff_0000, 0xfff0);
        if is_reset && sregs.cr0 & CR0_PE == 0 && super::mp_state::is_bootstrap(guest) {
            guest.mp_state = KVM_MP_STATE_RUNNABLE;
            guest.cpu.wake();
        }
        Ok(0)
    }

    pub(super) fn set_apic_base(&self, guest: &mut Guest, base: u64) {
        let changes_mode = (guest.pending.apic_base ^ base) >> 10 & 3 != 0;
        guest.pending.apic_base = base;
        if let Ok(mut chips) = self.machine.chips() {
            chips.change_lapic(self.index(), |state| {
                state.apic_base = base;
                if changes_mode {
                    state.xapic_id = self.id as u8;
                }
            });
        }
    }

    /// Takes the registers that the VMM passes in `kvm_run`.
    pub(super) fn load_from_run_page(&self, guest: &mut Guest) -> Answer {
        let dirty = self.page.dirty_registers();
        require((dirty | self.page.valid_registers()) & !u64::from(SYNCED_REGISTERS) == 0)?;
        if dirty != 0 {
            let (dirty, new) = (dirty as u32, self.page.registers());
            if dirty & KVM_SYNC_X86_REGS != 0 {
                set_general(guest, &new.regs)?;
            }
            if dirty & KVM_SYNC_X86_SREGS != 0 {
                self.set_system(guest, &new.sregs)?;
            }
            if dirty & KVM_SYNC_X86_EVENTS != 0 {
                self.set_events(guest, &new.events)?;
            }
            self.page.clear_dirty_registers();
        }
        if self.machine.shared_chips().is_none() {
            let cr8 = self.page.cr8();
            require(cr8 < 16)?;
            guest.pending.priority = cr8 as u8;
        }
        Ok(0)
    }

    /// Writes the registers that the VMM wants in `kvm_run`.
    pub(super) fn store_in_run_page(&self, guest: &mut Guest) {
        let wanted = self.page.valid_registers() as u32;
        if wanted == 0 {
            return;
        }
        let mut synced = self.page.registers();
        if wanted & KVM_SYNC_X86_REGS != 0 {
            synced.regs = general(&guest.cpu.registers());
        }
        if wanted & KVM_SYNC_X86_SREGS != 0 {
            synced.sregs = self.system(guest);
        }
        if wanted & KVM_SYNC_X86_EVENTS != 0 {
            synced.events = self.events(guest);
        }
        self.page.set_registers(&synced);
    }
}
