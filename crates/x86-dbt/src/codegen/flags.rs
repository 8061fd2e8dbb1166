//! Where the guest's status flags are while a unit runs, and the code that moves them.

use core::mem::offset_of;

use iced_x86::{Instruction, Mnemonic, Register};

use super::Few;
use super::classify::{Class, FlagUse, flag_use};
use super::emit::RCX;
use super::lazy_flags::{flag_inputs, is_recomputable, is_zeroing, needs_header, needs_operand};
use super::lower::{Lowering, is_branch_to};
use super::undefined::{Undefined, is_by_cl};
use super::written::Written;
use crate::alu::image;
use crate::flags::{PF, ZF};
use crate::memory::layout::Header;

/// Where the flags are: in the host's flags, in the header, or in neither, to be recomputed on
/// demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Flags {
    pub(super) host: bool,
    pub(super) header: bool,
    /// Set as long as the flags can be recomputed.
    pub(super) source: Option<Source>,
    /// Which of the host's flags are undefined.
    pub(super) undefined: Undefined,
}

/// The instruction from which the flags can be recomputed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Source {
    /// The instruction that set the flags.
    pub(super) op: usize,
    /// A register operand that has changed since the flags were set: its old value is in
    /// [`crate::memory::layout::Header::operand`].
    pub(super) moved: Option<Register>,
}

impl Flags {
    /// The location of the flags at the entry of every unit.
    pub(super) const ENTRY: Self = Self {
        host: false,
        header: true,
        source: None,
        undefined: Undefined::NONE,
    };

    /// The flags are dead: their values do not matter.
    const DEAD: Self = Self {
        host: true,
        header: false,
        source: None,
        undefined: Undefined::NONE,
    };

    /// The location of the flags at the second iteration of a loop.
    pub(super) fn lazy(source: Source) -> Self {
        Self {
            host: false,
            header: false,
            source: Some(source),
            undefined: Undefined::NONE,
        }
    }
}

impl Lowering<'_> {
    /// Call before emitting code that clobbers the host's flags and whose slow path may need the
    /// guest's flags.
    pub(super) fn release_flags(&mut self) {
        if self.flags.source.is_none() {
            self.spill_flags();
        }
        self.flags.host = false;
        self.flags.undefined = Undefined::NONE;
    }

    /// Puts the flags into the header, where the interpreter and other units find them. Clobbers
    /// S1.
    pub(super) fn spill_flags(&mut self) {
        self.spill_from(self.flags);
        self.flags.host = false;
        self.flags.header = true;
        self.flags.undefined = Undefined::NONE;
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
        let undefined = self.recompute_flags(flags.source.expect("the flags are somewhere"));
        self.code.save_flags(undefined);
    }

    /// Call before `i`: saves the flags to the header if `i` would read undefined flags, or if it
    /// could not be determined afterwards which flags are undefined. Clobbers S1.
    pub(super) fn define_flags(&mut self, i: &Instruction) {
        if self.flags.host && self.flags.undefined.after(i).is_none() {
            self.spill_flags();
        }
    }

    /// Loads the guest's flags into the host's, for an instruction that needs them. Clobbers S1.
    pub(super) fn fill_flags(&mut self) {
        if self.flags.host {
            return;
        }
        match self.flags.source.map(|source| self.recompute_flags(source)) {
            Some(Undefined::NONE) => {}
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
        let keeps_only_carry = matches!(i.mnemonic(), Mnemonic::Inc | Mnemonic::Dec);
        if needed && keeps_only_carry && self.flags.header && !self.flags.host {
            self.code.restore_carry();
        } else if needed {
            self.fill_flags();
        }
        if needs_header(i) && self.is_lazy(op) {
            self.keep_in_header(i);
        }
    }

    /// Call before instruction `op`, and before its memory operand is looked up: saves the count
    /// where [`Undefined::ByCount`] needs it. Clobbers S1.
    pub(super) fn keep_count(&mut self, op: usize, i: &Instruction) {
        if is_by_cl(i) {
            // Resolve undefined flags with the previously saved count before overwriting it.
            self.define_flags(i);
            if !self.are_flags_dead(op + 1) {
                self.code.store(RCX, offset_of!(Header, count));
            }
        }
    }

    /// Whether the flags before instruction `op` are overwritten before any code can read them.
    fn are_flags_dead(&self, op: usize) -> bool {
        for (i, class) in self.guest.translated().iter().zip(&self.classes).skip(op) {
            match class {
                Class::Nothing | Class::Lea => continue,
                Class::Passthrough(passthrough) if passthrough.span == 0 => {}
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

    /// Whether the flags that instruction `op` sets are recomputed on demand.
    fn is_lazy(&self, op: usize) -> bool {
        let i = &self.guest.instructions[op];
        is_zeroing(i)
            || is_recomputable(i)
                && (!needs_header(i) || self.are_flags_live_at_clobber(op + 1))
                && !self.are_flags_live_out(op + 1)
    }

    /// Whether the flags before instruction `op` last until the unit's end, and are read only
    /// before the host's are clobbered. Saving them at once is then cheaper than recomputing them
    /// for that.
    fn are_flags_live_out(&self, op: usize) -> bool {
        let mut is_clobbered = false;
        for (i, class) in self.guest.translated().iter().zip(&self.classes).skip(op) {
            is_clobbered |= match class {
                Class::Nothing | Class::Lea | Class::Branch => false,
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

    /// Whether instruction `op` saves its memory operand to the header.
    pub(super) fn copies_operand(&self, op: usize) -> bool {
        needs_operand(&self.guest.instructions[op]) && self.is_lazy(op)
    }

    /// Whether later code relies on the copy of the memory operand in the frame header.
    pub(super) fn keeps_operand(&self, op: usize) -> bool {
        !self.counts_edges && self.copies_operand(op)
    }

    /// Whether the flags before instruction `op` are still needed when other code clobbers the
    /// host's.
    fn are_flags_live_at_clobber(&self, op: usize) -> bool {
        let instructions = self.guest.translated().iter().zip(&self.guest.details);
        for ((i, detail), class) in instructions.zip(&self.classes).skip(op) {
            match class {
                Class::Branch if is_branch_to(i, self.guest.rip) && !detail.is_joint => {
                    return true;
                }
                Class::Nothing | Class::Lea | Class::Branch => {}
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
            let is_kept = self.is_lazy(op)
                // Otherwise the interpreter could not return into the middle of the unit.
                && !(needs_operand(i) && self.counts_edges);
            let undefined = self.flags.undefined.after(i);
            self.flags = Flags {
                host: true,
                header: false,
                source: is_kept.then_some(Source { op, moved: None }),
                undefined: undefined.expect("the flags went through the header else"),
            };
        }
    }

    /// Call before instruction `op`: if it changes registers from which the flags are recomputed,
    /// the flags must be saved first. Returns whether they are dead instead, so that only the
    /// checks of `op` still need their source.
    pub(super) fn keep_flags(&mut self, op: usize) -> bool {
        let Some(source) = self.flags.source else {
            return false;
        };
        let changed = self.changed(op, source);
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

    /// Call before instruction `op`, which changes registers from which the flags are recomputed.
    fn preserve_flag_inputs(&mut self, op: usize, source: Source, changed: &[Register]) {
        let is_wanted = match self.flags {
            Flags { header: true, .. } => false,
            Flags { host: true, .. } => self.are_flags_live_at_clobber(op),
            _ => !self.are_flags_dead(op),
        };
        match *changed {
            [register] if is_wanted && self.can_move(source, register) => {
                self.save_register(register);
                let moved = Some(register);
                self.flags.source = Some(Source { moved, ..source });
            }
            _ if self.flags.host || self.flags.header => self.flags.source = None,
            _ if is_wanted => {
                self.spill_flags();
                self.flags.source = None;
            }
            _ => self.flags = Flags::DEAD,
        }
    }

    /// Call after an instruction for which [`Self::keep_flags`] found the flags dead.
    pub(super) fn drop_flags(&mut self) {
        self.flags = Flags::DEAD;
    }

    /// The registers that instruction `op` changes and that are needed to recompute the flags.
    fn changed(&mut self, op: usize, source: Source) -> Few<Register> {
        let written = Written::by(&self.guest.instructions[op], &mut self.factory);
        let mut changed: Few<_> = flag_inputs(&self.guest.instructions[source.op])
            .filter(|&register| source.moved != Some(register))
            .filter(|&register| written.has(register))
            .collect();
        changed.dedup();
        changed
    }
}
