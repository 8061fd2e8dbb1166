//! Reads and replaces the architectural state.

use crate::host::FxState;

use crate::cpu::control::{
    CR0_ET, CR0_PE, CR0_PG, CR0_VALID_BITS, CR4_PAE, DR6_FIXED, DR7_FIXED, EFER_LMA, EFER_LME,
};
use crate::cpu::segment::{CS, LONG};
use crate::cpu::state::{Registers, State};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_HALT, EVENT_POLL, EVENT_SHADOW, EVENT_SHADOW_DEBUG};
use crate::host::flags;

impl Cpu {
    /// Returns the general registers, RIP and RFLAGS.
    #[inline]
    #[must_use]
    pub fn registers(&self) -> Registers {
        let mut gpr = [0; 16];
        gpr.copy_from_slice(&self.regs[..16]);
        Registers {
            gpr,
            rip: self.rip,
            rflags: self.flags,
        }
    }

    /// Replaces the general registers, RIP and RFLAGS.
    ///
    /// If RIP is unchanged, a pending breakpoint stays pending, and a caught system call is not
    /// reported again. A caught exception is reported again if the instruction still raises it.
    pub fn set_registers(&mut self, registers: &Registers) {
        self.regs[..16].copy_from_slice(&registers.gpr);
        self.restart_instruction(self.rip == registers.rip);
        self.rip = registers.rip;
        self.flags = registers.rflags & flags::DEFINED | flags::FIXED;
        self.events = self.events & !(EVENT_SHADOW | EVENT_SHADOW_DEBUG) | EVENT_POLL;
        self.mode_changed();
    }

    /// Returns the whole architectural state.
    #[inline(always)]
    #[must_use]
    pub fn state(&self) -> State {
        let msr = &self.system.msr;
        State {
            registers: self.registers(),
            segments: self.system.seg,
            ldtr: self.system.ldtr,
            tr: self.system.tr,
            gdtr: self.system.gdtr,
            idtr: self.system.idtr,
            cr0: self.system.cr0,
            cr2: self.system.cr2,
            cr3: self.system.cr3,
            cr4: self.system.cr4,
            efer: self.system.efer,
            cpl: self.cpl,
            pkru: self.system.pkru,
            pkrs: self.system.pkrs,
            debug: self.system.dr,
            msrs: [
                msr.star,
                msr.lstar,
                msr.cstar,
                msr.fmask,
                msr.kernel_gs_base,
                msr.sysenter_cs,
                msr.sysenter_esp,
                msr.sysenter_eip,
                msr.pat,
                msr.tsc_aux,
                msr.tsc_offset,
            ],
            fx: *self.fx.image(),
            halted: self.halted,
        }
    }

    /// Replaces the whole architectural state, for a boot protocol or a restored snapshot.
    ///
    /// Unsupported or contradictory control bits are dropped, so that the vCPU cannot enter an
    /// undefined mode. The additional x86-64-v3 state is not affected, and is [set
    /// separately](Self::set_vector_state).
    pub fn set_state(&mut self, state: &State) {
        let state = &self.sanitize(state, false);
        self.reset_svm();
        let is_pae =
            state.cr0 & CR0_PG != 0 && state.cr4 & CR4_PAE != 0 && state.efer & EFER_LMA == 0;
        // No fault can be raised here, so a PDPTE with reserved bits faults later, when it is used.
        let pdptes = is_pae.then(|| self.latch_pdptes(state.cr3).unwrap_or_default());
        self.replace_state(state, pdptes.flatten(), true);
    }

    /// Loads a [sanitized](Self::sanitize) state without leaving a nested guest. Unless `flushes`
    /// is set, CR3 must be the only paging register that changes.
    pub(crate) fn replace_state(&mut self, state: &State, pdptes: Option<[u64; 4]>, flushes: bool) {
        (self.system.cr0, self.system.cr4, self.system.efer) = (state.cr0, state.cr4, state.efer);
        (self.system.cr2, self.system.cr3) = (state.cr2, state.cr3);
        self.system.seg = state.segments;
        (self.system.ldtr, self.system.tr) = (state.ldtr, state.tr);
        (self.system.gdtr, self.system.idtr) = (state.gdtr, state.idtr);
        self.cpl = state.cpl;
        self.system.pkru = state.pkru;
        self.system.pkrs = state.pkrs;
        self.system.dr = state.debug;
        self.set_msrs(&state.msrs);
        self.fx.set_image(&state.fx);
        self.halted = state.halted;
        self.events = EVENT_POLL | if state.halted { EVENT_HALT } else { 0 };
        self.system.pdptes = pdptes;
        match flushes {
            true => self.paging_changed(),
            false => {
                self.root_changed();
                self.user.record_change(|changes| changes.everything = true);
            }
        }
        self.restart_instruction(false);
        self.set_registers(&state.registers);
    }

    /// Returns `state` with unsupported and contradictory bits corrected. A nested guest may use
    /// paged real mode. AMD APM volume 2, 15.19.
    pub(crate) fn sanitize(&self, state: &State, in_guest: bool) -> State {
        let mut state = state.clone();
        state.cr0 = state.cr0 & CR0_VALID_BITS | CR0_ET;
        if state.cr0 & CR0_PE == 0 {
            state.cpl = 0;
            if !in_guest || state.efer & EFER_LME != 0 {
                state.cr0 &= !CR0_PG;
            }
        }
        state.cpl &= 3;
        state.cr4 &= self.cpuid.cr4_mask();
        // LMA follows from LME and CR0.PG.
        let long = state.efer & EFER_LME != 0 && state.cr0 & CR0_PG != 0;
        state.efer &= self.valid_efer_bits() & !EFER_LMA;
        if long {
            state.cr4 |= CR4_PAE;
            state.efer |= EFER_LMA;
        }
        if !long || !state.segments[usize::from(CS)].has(LONG) {
            state.registers.rip &= 0xffff_ffff;
        }
        state.registers.rflags = state.registers.rflags & flags::DEFINED | flags::FIXED;
        state.debug[6] = state.debug[6] & 0xe00f | DR6_FIXED;
        state.debug[7] = state.debug[7] & 0xffff_2fff | DR7_FIXED;
        let mut fx = FxState::power_on();
        fx.set_image(&state.fx);
        state.fx = *fx.image();
        state
    }

    fn set_msrs(&mut self, msrs: &[u64; 11]) {
        let msr = &mut self.system.msr;
        [
            msr.star,
            msr.lstar,
            msr.cstar,
            msr.fmask,
            msr.kernel_gs_base,
            msr.sysenter_cs,
            msr.sysenter_esp,
            msr.sysenter_eip,
            msr.pat,
            msr.tsc_aux,
            msr.tsc_offset,
        ] = *msrs;
    }
}
