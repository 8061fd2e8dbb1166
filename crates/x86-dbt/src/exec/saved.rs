//! Saves and restores a vCPU as plain data: everything that its further execution depends on,
//! including state that no program can read.

use crate::cpu::control::{CR0_PG, CR4_PAE, CR4_PCIDE, EFER_LMA};
use crate::cpu::state::State;
use crate::exec::Cpu;
use crate::exec::events::{
    EVENT_HALT, EVENT_INJECTION, EVENT_MONITOR_TRAP, EVENT_POLL, EVENT_SHADOW, EVENT_SHADOW_DEBUG,
    EVENT_SHUTDOWN, EVENT_TRAP,
};
use crate::exec::msr::{MTRRS, Msrs};
use crate::exec::ops::interrupt::FAULTS_MAX;
use crate::exec::svm::SavedSvm;
use crate::exec::vcpu::fields::{RunState, SystemRegisters};
use crate::exec::vector_state::VectorState;
use crate::exec::vmx::SavedVmx;
use crate::invalid_state::InvalidState;
use crate::memory::tlb::saved::SavedTlb;
use crate::memory::translations::Translations;

/// The complete vCPU state, without memory, as [`Cpu::save`] returns and [`Cpu::restore`] takes it.
///
/// In addition to the registers that programs see, which are in [`State`], it holds pending events,
/// and the address translations looked up since the guest last flushed them. All fields are public,
/// so that `restore` validates them.
///
/// ```
/// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
/// # let mut cpu = guest(b"\x40\xeb\xfd");
/// let saved = cpu.save();
/// cpu.resume(&mut x86_dbt::Isolated, 100);
/// cpu.restore(&saved)?;
/// assert_eq!((cpu.retired(), cpu.state()), (0, saved.state));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct SavedCpu {
    /// The architectural registers.
    pub state: State,
    /// [`Cpu::ticks`].
    pub ticks: u64,
    /// Ticks that did not finish an instruction.
    pub partial_reps: u64,
    /// The next instruction runs with interrupts inhibited: after STI, MOV SS, POP SS.
    pub interrupt_shadow: bool,
    /// The interrupt shadow also holds back debug exceptions: after MOV SS, POP SS.
    pub debug_shadow: bool,
    /// A #DB is pending, either delivered next or held back by the shadow.
    pub trap_pending: bool,
    /// A triple fault has happened.
    pub shutdown: bool,
    /// An NMI was taken, and no IRET has followed.
    pub nmi_blocked: bool,
    /// The tick at which the last exception was delivered.
    pub fault_tick: u64,
    /// Number of exceptions delivered at `fault_tick`.
    pub faults: u32,
    /// The PDPTEs as they were when CR3 was loaded, under PAE paging.
    pub pdptes: Option<[u64; 4]>,
    /// `IA32_MTRR_DEF_TYPE`.
    pub mtrr_default: u64,
    /// The variable ranges' MTRRs from 200H on, then the fixed ranges'.
    pub mtrrs: [u64; MTRRS.len()],
    /// Whether the A20 gate is open.
    pub a20: bool,
    /// Whether PAUSE ends a run.
    pub pause_exit: bool,
    /// The TLB contents.
    pub tlb: SavedTlb,
    /// The state of SVM, for a processor that has it.
    #[cfg_attr(
        feature = "serde",
        serde(default, skip_serializing_if = "Option::is_none")
    )]
    pub svm: Option<SavedSvm>,
    /// The state of VMX, for a processor that has it.
    #[cfg_attr(
        feature = "serde",
        serde(default, skip_serializing_if = "Option::is_none")
    )]
    pub vmx: Option<SavedVmx>,
    /// The state of x86-64-v3, for a processor that has it and has used it.
    #[cfg_attr(
        feature = "serde",
        serde(default, skip_serializing_if = "Option::is_none")
    )]
    pub vectors: Option<VectorState>,
    /// `IA32_TSC_ADJUST`, for a processor that has it.
    #[cfg_attr(
        feature = "serde",
        serde(default, skip_serializing_if = "Option::is_none")
    )]
    pub tsc_adjust: Option<u64>,
}

impl SavedCpu {
    /// A copy whose translations do not record the size of their pages, for digests that must stay
    /// equal across releases. Do not restore it: INVLPG would miss parts of large pages.
    #[must_use]
    pub fn without_page_sizes(&self) -> Self {
        let mut copy = self.clone();
        copy.tlb.clear_page_sizes();
        let svm = copy.svm.iter_mut().flat_map(|svm| &mut svm.worlds);
        let vmx = copy.vmx.iter_mut().flat_map(|vmx| &mut vmx.worlds);
        svm.chain(vmx)
            .for_each(|world| world.tlb.clear_page_sizes());
        copy
    }
}

impl Cpu {
    /// Everything that this processor's further execution depends on, as plain data.
    ///
    /// Saving does not change the vCPU, and is possible between any two [runs](Self::resume) or
    /// [steps](crate::debug::Debugger::step). The same place in a program can be saved in two ways:
    /// `run` may have delivered an interrupt that its last instruction brought, which `step` leaves
    /// to the next. To compare saved processors, first call `run` with a budget of 0 on each: it
    /// executes no instruction, and the next run would deliver that interrupt anyway. Exceptions
    /// take no tick: of the places that share one, `run` stops at the first.
    #[must_use]
    pub fn save(&self) -> SavedCpu {
        // Exhaustive on purpose: a new field must be listed here as saved or not.
        let Self {
            // Part of `state()`.
            regs: _,
            rip: _,
            flags: _,
            cpl: _,
            fx: _,
            halted: _,
            // Saved below.
            ticks,
            events,
            nmi_blocked,
            faulted,
            system,
            run,
            tlb,
            svm: _,
            vmx: _,
            // Derived from the registers by `mode_changed` and `paging_changed`.
            derived: _,
            // Valid within one instruction only.
            instruction: _,
            // Empty between runs.
            written: _,
            // Caches of memory, or of `tlb.translations`.
            devices: _,
            native: _,
            blocks: _,
            translator: _,
            // Settings, and observers.
            cpuid: _,
            ram: _,
            stats: _,
            observers: _,
            user: _,
            // Only used in nondeterministic runs.
            recent_spaces: _,
            has_speculative_walks: _,
            // Only speeds up the next restore.
            origin: _,
            // A setting of the replay, not guest state.
            has_legacy_invlpg: _,
            // A setting, and a cache of the guest's tables.
            shadow_paging,
        } = self;
        let SystemRegisters {
            // Part of `state()`.
            seg: _,
            ldtr: _,
            tr: _,
            gdtr: _,
            idtr: _,
            cr0: _,
            cr2: _,
            cr3: _,
            cr4: _,
            efer: _,
            pkru: _,
            pkrs: _,
            dr: _,
            msr,
            pdptes,
            a20_mask,
        } = system;
        let RunState {
            partial_reps,
            pause_ends_run,
            // Describes the previous run and does not affect the next.
            paused: _,
            exits: _,
            // The platform is asked again when a run begins.
            deadline: _,
            limit: _,
            quiet: _,
            steady_tsc: _,
            call: _,
            // Statistics are not saved.
            system_calls: _,
            // Used only by `InstructionUnit`.
            linear: _,
        } = run;
        let Msrs {
            // Part of `state()`.
            star: _,
            lstar: _,
            cstar: _,
            fmask: _,
            kernel_gs_base: _,
            sysenter_cs: _,
            sysenter_esp: _,
            sysenter_eip: _,
            pat: _,
            tsc_aux: _,
            tsc_offset: _,
            tsc_adjust,
            mtrr_default,
            mtrr,
            // Part of `vector_state()`.
            xcr0: _,
        } = msr;
        // EVENT_HALT is saved as `halted`, EVENT_POLL is set when a run begins, and EVENT_BREAK
        // only ends a block.
        let waits = |event| events & event != 0;
        SavedCpu {
            state: self.state(),
            ticks: *ticks,
            partial_reps: *partial_reps,
            interrupt_shadow: waits(EVENT_SHADOW),
            debug_shadow: waits(EVENT_SHADOW_DEBUG),
            trap_pending: waits(EVENT_TRAP),
            shutdown: waits(EVENT_SHUTDOWN),
            nmi_blocked: *nmi_blocked,
            fault_tick: faulted.0,
            faults: faulted.1,
            pdptes: *pdptes,
            mtrr_default: *mtrr_default,
            mtrrs: *mtrr,
            a20: *a20_mask == u64::MAX,
            pause_exit: *pause_ends_run,
            // Translations from a shadow stay correct only with the flushes of its engine.
            tlb: match shadow_paging {
                Some(_) => SavedTlb::of(&Translations::default()),
                None => SavedTlb::of(&tlb.translations),
            },
            svm: self.save_svm(),
            vmx: self.save_vmx(),
            vectors: self.save_vectors(),
            tsc_adjust: self.cpuid.has_tsc_adjust().then_some(*tsc_adjust),
        }
    }

    /// Makes this processor continue as the saved one would have.
    ///
    /// This vCPU must have been [made](Self::new) with an equal [`Cpuid`](crate::Cpuid), and over
    /// RAM with the same contents as when the other was saved; if RAM changes after a processor has
    /// run, call [`memory_written`](Self::memory_written). Counters, an observer and
    /// [`set_threshold`](crate::jit::Jit::set_threshold) are not changed.
    ///
    /// # Errors
    ///
    /// [`InvalidState`] for data that no such processor can have saved; this processor is then
    /// unchanged.
    pub fn restore(&mut self, saved: &SavedCpu) -> Result<(), InvalidState> {
        self.check_saved(saved)?;

        if self.is_near(saved) {
            let left = self.pcid();
            self.replace_state(&self.accepted(&saved.state, false), saved.pdptes, false);
            self.tlb.roll_back(&saved.tlb, (left, self.pcid()));
            debug_assert!(SavedTlb::of(&self.tlb.translations) == saved.tlb);
        } else {
            let translations =
                saved
                    .tlb
                    .check(&self.ram, self.cpuid.address_bits(), pcid(&saved.state))?;
            let worlds = self.check_worlds(saved)?;
            self.restore_svm(saved.svm.as_ref());
            self.restore_vmx(saved.vmx.as_ref());
            let state = self.accepted(&saved.state, self.nested().is_in_guest());
            self.replace_state(&state, saved.pdptes, true);
            self.mmu_mut().set_a20(saved.a20);
            self.tlb.translations = translations;
            self.tlb.translations.begin_changes();
            self.tlb.replace_asids(worlds);
            self.origin = Some(Box::new(saved.tlb.clone()));
            self.reset_shadow();
        }
        self.restore_vectors(saved.vectors.as_ref());
        self.vmm_mut().set_pause_exit(saved.pause_exit);
        (self.ticks, self.run.partial_reps) = (saved.ticks, saved.partial_reps);
        self.run.exits.clear();
        self.observers.stops.clear_reported();
        self.faulted = (saved.fault_tick, saved.faults);
        self.nmi_blocked = saved.nmi_blocked;
        (self.system.msr.mtrr_default, self.system.msr.mtrr) = (saved.mtrr_default, saved.mtrrs);
        self.system.msr.tsc_adjust = saved.tsc_adjust.unwrap_or(0);
        self.events = [
            (true, EVENT_POLL),
            (saved.state.halted, EVENT_HALT),
            (saved.interrupt_shadow, EVENT_SHADOW),
            (saved.debug_shadow, EVENT_SHADOW_DEBUG),
            (saved.trap_pending, EVENT_TRAP),
            (saved.shutdown, EVENT_SHUTDOWN),
            (self.has_injection(), EVENT_INJECTION),
            (self.has_monitor_trap(), EVENT_MONITOR_TRAP),
        ]
        .into_iter()
        .filter(|(waits, _)| *waits)
        .fold(0, |events, (_, event)| events | event);
        Ok(())
    }

    /// Whether this processor was restored to the same translations before, and has recorded which
    /// global ones have changed since. State derived from all others can then be kept, as long as
    /// the access rights are the same.
    fn is_near(&self, saved: &SavedCpu) -> bool {
        let (is, was) = (&self.system, &saved.state);
        let has_guests = self.cpuid.has_svm() || self.cpuid.has_vmx();
        let is_same = (is.cr0, is.cr4, is.efer) == (was.cr0, was.cr4, was.efer)
            && (is.pkru, is.pkrs) == (was.pkru, was.pkrs)
            && (is.a20_mask == u64::MAX) == saved.a20;
        is_same
            && !has_guests
            && !self.is_observed()
            && self.shadow_paging.is_none()
            && self.tlb.translations.global.has_change_log()
            && self.origin.as_deref() == Some(&saved.tlb)
    }

    fn check_saved(&self, saved: &SavedCpu) -> Result<(), InvalidState> {
        let count = |field| Err(InvalidState::Count { field });
        if saved.ticks > TICKS_MAX {
            return count("ticks");
        }
        if saved.partial_reps > saved.ticks {
            return count("parts of REP instructions");
        }
        if saved.fault_tick > saved.ticks || saved.faults > FAULTS_MAX + 1 {
            return count("exceptions without an instruction between them");
        }
        self.check_svm(saved)?;
        self.check_vmx(saved)?;
        self.check_vectors(saved)?;
        match self.refused_register(saved) {
            Some(register) => Err(InvalidState::Register { register }),
            None => Ok(()),
        }
    }

    /// The first register that would not keep its saved value.
    fn refused_register(&self, saved: &SavedCpu) -> Option<&'static str> {
        let in_guest = saved
            .svm
            .as_ref()
            .is_some_and(|svm| svm.state.vmcb().is_some())
            || saved
                .vmx
                .as_ref()
                .is_some_and(|vmx| vmx.state.is_in_guest());
        let (is, would_be) = (&saved.state, self.accepted(&saved.state, in_guest));
        let mtrrs = || MTRRS.iter().zip(saved.mtrrs);
        let is_pae = would_be.cr0 & CR0_PG != 0
            && would_be.cr4 & CR4_PAE != 0
            && would_be.efer & EFER_LMA == 0;
        let refused = [
            ("CR0", is.cr0 != would_be.cr0),
            ("CR4", is.cr4 != would_be.cr4),
            ("EFER", is.efer != would_be.efer),
            ("CPL", is.cpl != would_be.cpl),
            ("RIP", is.registers.rip != would_be.registers.rip),
            ("RFLAGS", is.registers.rflags != would_be.registers.rflags),
            ("DR6 or DR7", is.debug != would_be.debug),
            ("x87 and SSE state", is.fx != would_be.fx),
            (
                "IA32_MTRR_DEF_TYPE",
                !Msrs::is_mtrr_default(saved.mtrr_default),
            ),
            (
                "MTRRs",
                !mtrrs().all(|(&index, value)| self.is_mtrr(index, value)),
            ),
            ("PDPTEs", saved.pdptes.is_some() && !is_pae),
        ];
        refused
            .iter()
            .find(|(_, refused)| *refused)
            .map(|(register, _)| *register)
    }
}

/// The process-context identifier in `state`.
fn pcid(state: &State) -> u16 {
    if state.cr4 & CR4_PCIDE != 0 {
        state.cr3 as u16 & 0xfff
    } else {
        0
    }
}

/// Maximum saved tick count, to prevent overflow. It allows for centuries of execution.
const TICKS_MAX: u64 = 1 << 62;
