//! Synchronizes the `Cpu` with the frame header, where translated code keeps guest state. State is
//! copied into the header before translated code runs, and copied back afterwards.

use crate::codegen::unit::CodeModel;
use crate::cpu::Mode as Operating;
use crate::cpu::control::{CR4_FSGSBASE, CR4_TSD, EFER_SCE};
use crate::cpu::segment::{CS, DS, ES, FS, GS, PRESENT, SS, Segment};
use crate::exec::Cpu;
use crate::exec::hooks::HookKind;
use crate::exec::svm::codes;
use crate::host::alu::{image, status};
use crate::host::flags::{AC, FIXED, STATUS};
use crate::memory::layout::{Bank, Header, SAME_RING};

/// Value of [`Header::tsc_aux`] when RDTSCP is unavailable or intercepted.
const NO_RDTSCP: u64 = u64::MAX;

impl Cpu {
    /// Returns the code model of the current segments, or `None` if the translator does not support
    /// them.
    pub(crate) fn find_code_model(&self) -> Option<CodeModel> {
        const DATA: u8 = 1 << ES | 1 << SS | 1 << DS;
        // Code whose stack size differs from its code size is rare, and is interpreted.
        let stack_bits = if self.derived.stack_mask == 0xffff {
            16
        } else {
            32
        };
        let limit = self.system.seg[usize::from(CS)].limit;
        match self.derived.code_bits {
            _ if self.must_interpret() => None,
            64 => Some(CodeModel::Long),
            // Only a VMM can set up virtual-8086 mode outside ring 3.
            _ if self.derived.mode == Operating::V86 && self.cpl != 3 => None,
            bits if bits != stack_bits => None,
            16 => (limit >= 0xffff).then_some(CodeModel::Segmented16),
            _ if limit != u32::MAX => None,
            _ if self.is_protected()
                && self.derived.unchecked_segments & DATA == DATA
                && self.derived.base[..=usize::from(DS)] == [0; 4] =>
            {
                Some(CodeModel::Flat)
            }
            _ => Some(CodeModel::Segmented32),
        }
    }

    /// Copies the segment registers into the frame header. Call this whenever they change.
    pub(crate) fn sync_header_segments(&mut self) {
        let (is_16_or_32_bit, is_protected) = (self.derived.code_bits != 64, self.is_protected());
        let header = self.tlb.frame.header();
        for (cached, segment) in header.segments.iter_mut().zip(&self.system.seg) {
            cached.selector = u64::from(segment.selector) << 32;
            if is_16_or_32_bit {
                cached.base = segment.base;
                (cached.read_end, cached.write_end) =
                    match self.observers.hooks.ignores_segment_limits {
                        true => (1 << 32, 1 << 32),
                        false => accessible_limits(*segment, is_protected),
                    };
            }
        }
        header.code_base = self.derived.base[usize::from(CS)] << 32;
        self.sync_header_syscall_msrs();
    }

    /// Copies the MSRs that control SYSCALL and SYSRET into the frame header. Call this whenever
    /// they change.
    pub(crate) fn sync_header_syscall_msrs(&mut self) {
        let selectors = [false, true].map(|is_user| {
            let (cs, ss) = self.ring_selectors(is_user);
            [cs, ss].map(|selector| u64::from(selector) << 32)
        });
        let (lstar, preserved) = (self.system.msr.lstar, !self.system.msr.fmask);
        let header = self.tlb.frame.header();
        header.lstar = lstar;
        (header.syscall_system_mask, header.syscall_status_mask) =
            (preserved | FIXED, image(preserved));
        header.ring_selectors = selectors;
    }

    /// Copies the state that translated code reads into the header.
    pub(crate) fn sync_to_frame(&mut self, budget: u64) {
        self.sync_user_state_to_frame();
        self.sync_header_tsc(self.translator.end);
        let has_fsgsbase = self.system.cr4 & CR4_FSGSBASE != 0;
        let ignores_pause = !self.run.pause_ends_run && !self.nested().is_in_guest();
        let (no_interrupt_pending, kernel_gs_base) = (
            self.run.no_interrupt_pending.into(),
            self.system.msr.kernel_gs_base,
        );
        let has_fast_syscalls = self.has_fast_syscalls();
        let header: &mut Header = self.tlb.frame.header();
        (header.fast_syscalls, header.ring) = (has_fast_syscalls.into(), SAME_RING);
        (header.no_interrupt_pending, header.kernel_gs_base) =
            (no_interrupt_pending, kernel_gs_base);
        header.ignores_pause = ignores_pause.into();
        header.has_fsgsbase = has_fsgsbase.into();
        header.budget = budget.cast_signed();
    }

    /// Copies the state that unprivileged instructions can change into the header.
    #[inline(always)]
    pub(crate) fn sync_user_state_to_frame(&mut self) {
        let header = self.tlb.frame.header();
        (header.flags, header.system) = (image(self.flags), self.flags & !STATUS);
        (header.fs_base, header.gs_base) = (self.derived.base[4], self.derived.base[5]);
        (header.fop, header.fip, header.fdp) = (self.fx.fop().into(), self.fx.fip(), self.fx.fdp());
    }

    /// Returns whether SYSCALL and SYSRET change nothing except CS, SS and the TLB's bank.
    fn has_fast_syscalls(&self) -> bool {
        self.run.no_interrupt_pending
            && self.system.efer & EFER_SCE != 0
            // With AC set, a ring change also switches between alignment checks and the SMAP
            // override. Translated code never sets AC.
            && self.flags & AC == 0
            // See `sync_header_tsc`.
            && self.system.cr4 & CR4_TSD == 0
            && !self.nested().is_in_guest()
            && !self.stops_for_user()
            && !self.observers.stops.reports_system_calls()
            && !self.observers.hooks.is_active()
            && !self.observers.counting.is_on
    }

    /// Applies a ring change that translated SYSCALL or SYSRET has recorded. Call this before using
    /// the CPL.
    #[inline(always)]
    pub(crate) fn sync_ring_from_frame(&mut self) {
        let header = self.tlb.frame.header();
        if header.ring != SAME_RING {
            self.apply_ring_change();
        }
    }

    fn apply_ring_change(&mut self) {
        let header = self.tlb.frame.header();
        let is_user = std::mem::replace(&mut header.ring, SAME_RING) != 0;
        self.run.system_calls += std::mem::take(&mut header.system_calls);
        self.set_ring(is_user);
        self.derived.bank = if is_user {
            Bank::User
        } else {
            Bank::Supervisor
        };
        #[cfg(debug_assertions)]
        self.check_derived();
    }

    /// Asserts that `apply_ring_change` leaves the same derived state as a full recomputation.
    #[cfg(debug_assertions)]
    fn check_derived(&mut self) {
        let derived = |cpu: &Self| {
            let derived = &cpu.derived;
            let masks = (derived.ip_mask, derived.linear_mask, derived.stack_mask);
            let code = (derived.mode, derived.code_bits, derived.code_model);
            (
                code,
                masks,
                derived.base,
                derived.unchecked_segments,
                derived.bank,
            )
        };
        let found = derived(self);
        self.mode_changed();
        assert_eq!(found, derived(self));
    }

    /// Copies back the flags, and the bases that SWAPGS and WRFSBASE change.
    pub(crate) fn sync_system_from_frame(&mut self) {
        let header = self.tlb.frame.header();
        self.flags = header.system | status(header.flags);
        self.system.msr.kernel_gs_base = header.kernel_gs_base;
        for (segment, base) in [(FS, header.fs_base), (GS, header.gs_base)] {
            let segment = usize::from(segment);
            (self.derived.base[segment], self.system.seg[segment].base) = (base, base);
        }
    }

    /// Copies the last x87 opcode and the instruction and data pointers from the frame header, if
    /// translated code has saved the x87 state.
    pub(crate) fn sync_x87_from_frame(&mut self) {
        let header = self.tlb.frame.header();
        if header.x87_saved != 0 {
            header.x87_saved = 0;
            let fop = header.fop as u16;
            self.fx.adopt_host_image(fop, header.fip, header.fdp);
        }
    }

    /// Updates the time-stamp counter fields of the frame header. `end` is the tick count at which
    /// the instruction budget runs out.
    fn sync_header_tsc(&mut self, end: u64) {
        let is_allowed = (self.cpl == 0 || self.system.cr4 & CR4_TSD == 0)
            && !self.is_clock_intercepted()
            && !self.observers.hooks.has(HookKind::Rdtsc)
            && !self.observers.counting.stops_at_clock;
        // A rate of 0 makes translated RDTSC call the interpreter.
        let clock = self
            .run
            .steady_tsc
            .filter(|_| is_allowed)
            .unwrap_or_default();
        let has_rdtscp = self.cpuid.has_rdtscp() && self.require_vmx(codes::RDTSCP).is_ok();
        let aux = if has_rdtscp && !self.is_intercepted(codes::RDTSCP) {
            u64::from(self.system.msr.tsc_aux as u32)
        } else {
            NO_RDTSCP
        };
        let offset = self
            .system
            .msr
            .tsc_offset
            .wrapping_add(self.svm.tsc_offset())
            .wrapping_add(self.vmx.tsc_offset());
        let header = self.tlb.frame.header();
        header.tsc_rate = clock.rate;
        header.tsc_end = clock.at(end).wrapping_add(offset);
        header.tsc_aux = aux;
    }
}

/// Returns the exclusive end offsets up to which the segment is readable and writable. Both ranges
/// start at offset 0.
fn accessible_limits(segment: Segment, is_protected: bool) -> (u64, u64) {
    // An expand-down segment does not start at offset 0, so report an empty range for it.
    let end = match segment.is_expand_down() {
        true => 0,
        false => u64::from(segment.limit) + 1,
    };
    let end_if = |allowed| if allowed { end } else { 0 };
    if !is_protected {
        return (end, end);
    }
    let is_present = segment.has(PRESENT);
    (
        end_if(is_present && segment.is_readable()),
        end_if(is_present && segment.is_writable()),
    )
}
