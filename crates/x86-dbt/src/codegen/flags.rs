//! Tracks the location of the guest's status flags during code generation.

use core::mem::offset_of;

use iced_x86::{Instruction, Mnemonic, Register};

use super::ShortVec;
use super::classify::{Class, FlagUse, flag_use};
use super::emit::RCX;
use super::lazy_flags::{flag_inputs, is_recomputable, is_zeroing, needs_header, needs_operand};
use super::lower::{Lowering, is_branch_to};
use super::undefined::{UndefinedFlags, is_by_cl};
use super::written::WrittenRegisters;
use crate::host::alu::image;
use crate::host::flags::{PF, ZF};
use crate::memory::layout::Header;

/// The current location of the guest's status flags. They can be in the host's flags, in the frame
/// header, or both. If they are in neither, they are recomputed on demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Flags {
    pub(super) host: bool,
    pub(super) header: bool,
    /// Set as long as the flags can be recomputed.
    pub(super) source: Option<Source>,
    /// Which of the host's flags are undefined.
    pub(super) undefined: UndefinedFlags,
}

/// The instruction from which the flags can be recomputed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Source {
    /// The instruction that set the flags.
    pub(super) op: usize,
    /// A register operand that has changed since the flags were set: its old value is in
    /// [`crate::memory::layout::Header::operand`].
    pub(super) saved: Option<Register>,
}

impl Flags {
    /// The location of the flags at the entry of every unit.
    pub(super) const ENTRY: Self = Self {
        host: false,
        header: true,
        source: None,
        undefined: UndefinedFlags::NONE,
    };

    /// The flags are dead: their values do not matter.
    const DEAD: Self = Self {
        host: true,
        header: false,
        source: None,
        undefined: UndefinedFlags::NONE,
    };

    /// Returns the state in which the flags are stored nowhere and must be recomputed from
    /// `source`. Later iterations of a loop start in this state.
    pub(super) fn lazy(source: Source) -> Self {
        Self {
            host: false,
            header: false,
            source: Some(source),
            undefined: UndefinedFlags::NONE,
        }
    }
}

impl Lowering<'_> {
    /// Frees the host's flags for other use, saving the guest's flags unless they can be
    /// recomputed. Call this before emitting code that clobbers the flags.
    pub(super) fn release_flags(&mut self) {
        if self.flags.source.is_none() {
            self.spill_flags();
        }
        self.flags.host = false;
        self.flags.undefined = UndefinedFlags::NONE;
    }

    /// Puts the flags into the header, where the interpreter and other units find them. Clobbers
    /// S1.
    pub(super) fn spill_flags(&mut self) {
        self.spill_from(self.flags);
        self.flags.host = false;
        self.flags.header = true;
        self.flags.undefined = UndefinedFlags::NONE;
    }

    pub(super) fn spill_from(&mut self, flags: Flags) {
        if flags.header {
            return;
        }
        if flags
            .source
            .is_some_and(|source| is_zeroing(&self.guest.instructions[source.op]))
        {
            return self
                .code
                .store_imm(offset_of!(Header, flags), image(ZF | PF) as u32);
        }
        if flags.host {
            return self.code.save_flags(flags.undefined);
        }
        let undefined = self.recompute_flags(
            flags
                .source
                .expect("flags outside host and header are lazy"),
        );
        self.code.save_flags(undefined);
    }

    /// Gives undefined flags a defined value by saving the flags to the header. This is done before
    /// `i` if it reads undefined flags, or if the set of undefined flags could not be tracked
    /// across it. Clobbers S1.
    pub(super) fn define_flags(&mut self, i: &Instruction) {
        if self.flags.host && self.flags.undefined.after(i).is_none() {
            self.spill_flags();
        }
    }

    /// Loads the guest's status flags into the host's RFLAGS. Clobbers S1.
    pub(super) fn load_host_flags(&mut self) {
        if self.flags.host {
            return;
        }
        match self.flags.source.map(|source| self.recompute_flags(source)) {
            Some(UndefinedFlags::NONE) => {}
            Some(undefined) => {
                self.code.save_flags(undefined);
                self.code.restore_flags();
            }
            None => self.code.restore_flags(),
        }
        self.flags.host = true;
    }

    /// Prepares the flags for instruction `op`, whose memory operand is at S0. Clobbers S1.
    pub(super) fn prepare_flags(&mut self, op: usize, i: &Instruction) {
        self.define_flags(i);
        let needed = match flag_use(i) {
            FlagUse::Reads => true,
            FlagUse::Changes { reads } => reads || !self.are_flags_dead(op + 1),
            FlagUse::None | FlagUse::Overwrites => false,
        };
        // INC and DEC overwrite all status flags except CF, so only CF must be restored.
        let keeps_only_carry = matches!(i.mnemonic(), Mnemonic::Inc | Mnemonic::Dec);
        if needed && keeps_only_carry && self.flags.header && !self.flags.host {
            self.code.restore_carry();
        } else if needed {
            self.load_host_flags();
        }
        if needs_header(i) && self.is_lazy(op) {
            self.save_flag_inputs(i);
        }
    }

    /// Saves CL to the header if `i` shifts by CL, because [`UndefinedFlags::ByCount`] needs the
    /// count. Call this before the TLB lookup of the instruction's memory operand. Clobbers S1.
    pub(super) fn save_shift_count(&mut self, op: usize, i: &Instruction) {
        if is_by_cl(i) {
            // Resolve undefined flags with the previously saved count before overwriting it.
            self.define_flags(i);
            if !self.are_flags_dead(op + 1) {
                self.code.store(RCX, offset_of!(Header, count));
            }
        }
    }

    /// Returns whether the flags before instruction `op` are overwritten before any code can read
    /// them.
    fn are_flags_dead(&self, op: usize) -> bool {
        let instructions = self.guest.translated().iter().zip(&self.classes);
        for (op, (i, class)) in instructions.enumerate().skip(op) {
            match class {
                _ if self.guest.hooks.has_instruction(op) => return false,
                Class::Nop | Class::Lea => continue,
                Class::Passthrough(passthrough) if passthrough.span == 0 => {}
                // Any instruction that can fault or exit makes the flags visible.
                _ => return false,
            }
            match flag_use(i) {
                FlagUse::Overwrites => return true,
                FlagUse::None | FlagUse::Changes { reads: false } => {}
                FlagUse::Reads | FlagUse::Changes { reads: true } => return false,
            }
        }
        false
    }

    /// Returns whether the flags that instruction `op` sets are recomputed on demand.
    fn is_lazy(&self, op: usize) -> bool {
        let i = &self.guest.instructions[op];
        is_zeroing(i)
            || is_recomputable(i)
                && !self.guest.hooks.has_instruction(op + 1)
                && (!needs_header(i) || self.are_flags_live_at_clobber(op + 1))
                && !self.are_flags_live_out(op + 1)
    }

    /// Returns whether the flags stay live until the end of the unit, and no instruction reads them
    /// after the host's flags have been clobbered. Saving them eagerly is then cheaper than
    /// recomputing them.
    fn are_flags_live_out(&self, op: usize) -> bool {
        let mut is_clobbered = false;
        for (i, class) in self.guest.translated().iter().zip(&self.classes).skip(op) {
            is_clobbered |= match class {
                Class::Nop | Class::Lea | Class::Branch => false,
                Class::Passthrough(passthrough) => passthrough.span > 0,
                _ => true,
            };
            match flag_use(i) {
                FlagUse::None => {}
                FlagUse::Reads if !is_clobbered => {}
                _ => return false,
            }
        }
        !self.is_loop
    }

    /// Returns whether instruction `op` saves its memory operand to the header.
    pub(super) fn copies_operand(&self, op: usize) -> bool {
        needs_operand(&self.guest.instructions[op]) && self.is_lazy(op)
    }

    /// Returns whether later code relies on the copy of the memory operand in the frame header.
    pub(super) fn relies_on_saved_operand(&self, op: usize) -> bool {
        !self.counts_edges && self.copies_operand(op)
    }

    /// Returns whether the guest's flags from before instruction `op` are still live the next time
    /// emitted code clobbers the host's flags.
    fn are_flags_live_at_clobber(&self, op: usize) -> bool {
        let instructions = self.guest.translated().iter().zip(&self.guest.details);
        for ((i, detail), class) in instructions.zip(&self.classes).skip(op) {
            match class {
                Class::Branch if is_branch_to(i, self.guest.rip) && !detail.is_followed_jump => {
                    return true;
                }
                Class::Nop | Class::Lea | Class::Branch => {}
                Class::Passthrough(passthrough) if passthrough.span == 0 => match flag_use(i) {
                    FlagUse::None | FlagUse::Reads => {}
                    FlagUse::Overwrites | FlagUse::Changes { .. } => return false,
                },
                _ => return true,
            }
        }
        self.is_loop
    }

    /// Updates the tracked location of the flags after instruction `op`.
    pub(super) fn update_flags(&mut self, op: usize, i: &Instruction) {
        if matches!(flag_use(i), FlagUse::Overwrites | FlagUse::Changes { .. }) {
            let is_recomputed = self.is_lazy(op)
                // The slow path does not save the operand, so it would have to exit mid-unit. That
                // would count a spurious coverage edge.
                && !(needs_operand(i) && self.counts_edges);
            let undefined = self.flags.undefined.after(i);
            self.flags = Flags {
                host: true,
                header: false,
                source: is_recomputed.then_some(Source { op, saved: None }),
                undefined: undefined.expect("`define_flags` has resolved undefined flags"),
            };
        }
    }

    /// Keeps lazy flags recoverable if instruction `op` overwrites their inputs. Call this before
    /// emitting the instruction.
    ///
    /// Returns `true` if nothing was saved because the flags are dead once the instruction's checks
    /// have passed.
    pub(super) fn preserve_lazy_flags(&mut self, op: usize) -> bool {
        let Some(source) = self.flags.source else {
            return false;
        };
        let changed = self.clobbered_inputs(op, source);
        if changed.is_empty() {
            return false;
        }
        let has_checks = match self.classes[op] {
            Class::Passthrough(passthrough) => passthrough.span > 0,
            class => matches!(
                class,
                Class::Push | Class::Pop | Class::Call | Class::Return
            ),
        };
        // A failed check runs the slow path before the instruction changes any register, so the
        // inputs are still intact there.
        if has_checks {
            match flag_use(&self.guest.instructions[op]) {
                FlagUse::Overwrites => return false,
                FlagUse::None if self.are_flags_dead(op + 1) => return true,
                _ => {}
            }
        }
        self.preserve_flag_inputs(op, source, &changed);
        false
    }

    /// Saves either the old register value or the flags themselves, if they are still needed,
    /// before instruction `op` overwrites the flag inputs in `changed`.
    fn preserve_flag_inputs(&mut self, op: usize, source: Source, changed: &[Register]) {
        let is_needed = match self.flags {
            Flags { header: true, .. } => false,
            Flags { host: true, .. } => self.are_flags_live_at_clobber(op),
            _ => !self.are_flags_dead(op),
        };
        match *changed {
            [register] if is_needed && self.can_save_operand(source, register) => {
                self.save_register(register);
                let saved = Some(register);
                self.flags.source = Some(Source { saved, ..source });
            }
            _ if self.flags.host || self.flags.header => self.flags.source = None,
            _ if is_needed => {
                self.spill_flags();
                self.flags.source = None;
            }
            _ => self.flags = Flags::DEAD,
        }
    }

    /// Marks the flags as dead. Call this after an instruction for which
    /// [`Self::preserve_lazy_flags`] returned `true`.
    pub(super) fn drop_flags(&mut self) {
        self.flags = Flags::DEAD;
    }

    /// Returns the registers that instruction `op` changes and that are needed to recompute the
    /// flags.
    fn clobbered_inputs(&mut self, op: usize, source: Source) -> ShortVec<Register> {
        let written =
            WrittenRegisters::from_instruction(&self.guest.instructions[op], &mut self.factory);
        let mut changed: ShortVec<_> = flag_inputs(&self.guest.instructions[source.op])
            .filter(|&register| source.saved != Some(register))
            .filter(|&register| written.has(register))
            .collect();
        changed.dedup();
        changed
    }
}
