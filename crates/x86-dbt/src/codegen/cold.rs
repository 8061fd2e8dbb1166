//! Code out of line: rarely executed parts, placed after the unit.

use core::mem::offset_of;

use super::Few;
use super::access::{Miss, Repin};
use super::classify::Registers;
use super::emit::*;
use super::flags::Flags;
use super::lower::{LastX87Op, Lowering};
use super::lowered::LinkKind;
use super::share::Leader;
use crate::memory::layout::Header;

/// The later iterations of a unit's loop: its instructions once more, beginning with flags that are
/// recomputed on demand.
pub(super) struct LoopIteration {
    /// The state of the flags at the start of an iteration.
    pub(super) flags: Flags,
    /// Code offset of the iteration, once it has been emitted.
    pub(super) start: Option<usize>,
    /// Jumps to the iteration from earlier code.
    pub(super) from: Vec<Fixup>,
}

/// A rarely executed path that is emitted out of line.
pub(super) enum Cold {
    /// The interpreter executes instruction `op`; then, if possible, translated code continues at
    /// `resume`.
    Interpret {
        from: Few<Fixup>,
        misses: Few<Miss>,
        repins: Few<Repin>,
        op: usize,
        resume: usize,
        before: Flags,
        flags: Flags,
        x87: LastX87Op,
    },
    /// Like `Interpret`, for an instruction whose TLB check other accesses share.
    Leader {
        lead: Leader,
        op: usize,
        resume: usize,
        before: Flags,
        flags: Flags,
        x87: LastX87Op,
    },
    /// The range that `op` checks for later accesses crosses a page, or its page cannot be
    /// accessed.
    Unshare { miss: Miss, op: usize },
    /// The unit is left after branch `op` in its rare direction.
    Leave {
        from: Fixup,
        op: usize,
        target: u64,
        flags: Flags,
        x87: LastX87Op,
    },
    /// RET `op` does not return to the latest caller.
    Return { from: Fixup, op: usize },
    /// The budget is too small for the whole unit.
    Budget { from: Fixup },
    /// The exit path of a jump that is not yet chained to its target.
    Unchained { from: Fixup, link: usize },
}

impl Cold {
    /// The instruction that this code belongs to.
    fn op(&self) -> Option<usize> {
        match self {
            Self::Interpret { op, .. }
            | Self::Leader { op, .. }
            | Self::Unshare { op, .. }
            | Self::Return { op, .. }
            | Self::Leave { op, .. } => Some(*op),
            Self::Budget { .. } | Self::Unchained { .. } => None,
        }
    }
}

impl Lowering<'_> {
    pub(super) fn out_of_line(&mut self) {
        let start = self.code.here();
        while let Some(cold) = self.cold.pop() {
            self.cold(cold);
        }
        self.cold_ranges.push(start..self.code.here());
    }

    pub(super) fn cold(&mut self, cold: Cold) {
        self.mark(cold.op());
        let here = self.code.here();
        match cold {
            Cold::Interpret {
                mut from,
                mut misses,
                repins,
                op,
                resume,
                before,
                flags,
                x87,
            } => {
                for repin in repins {
                    misses.push(match repin {
                        Repin::Site(repin) => self.repin(repin),
                        Repin::Stack(repin) => self.repin_stack(repin),
                    });
                }
                misses.append(&mut self.misses);
                let last = misses.pop();
                for miss in misses {
                    self.handle_miss(miss);
                    from.push(self.code.jmp());
                }
                if let Some(miss) = last {
                    self.handle_miss(miss);
                }
                let here = self.code.here();
                for fixup in from {
                    self.code.bind(fixup, here);
                }
                self.spill_checked(before);
                self.store_x87_pointers(x87);
                self.call_interpreter(op);
                self.resume(op, flags, resume);
            }
            Cold::Leader {
                lead,
                op,
                resume,
                before,
                flags,
                x87,
            } => {
                let across = self.handle_leader_miss(lead);
                self.spill_checked(before);
                self.store_x87_pointers(x87);
                self.interpret_leader(op, lead);
                self.resume(op, flags, resume);
                let here = self.code.here();
                self.code.bind(across, here);
                self.spill_checked(before);
                self.store_x87_pointers(x87);
                self.unshare(op);
            }
            Cold::Unshare { miss, op } => {
                self.handle_miss(miss);
                self.unshare(op + 1);
            }
            Cold::Return { from, op } => {
                self.code.bind(from, here);
                self.return_cache_miss(op);
            }
            Cold::Leave {
                from,
                op,
                target,
                flags,
                x87,
            } => {
                self.code.bind(from, here);
                (self.flags, self.x87) = (flags, x87);
                self.exit(op + 1, target);
            }
            Cold::Unchained { from, link } => {
                self.code.bind(from, here);
                if self.links[link].kind == LinkKind::Call {
                    self.code.pop_return_address(self.mode);
                }
                self.code.mov_exit(S0, self.links[link].target);
                self.code.store_imm(offset_of!(Header, link), 0);
                self.links[link].number_at = self.code.here() - 4;
                self.code.jump_frame(offset_of!(Header, exit));
            }
            Cold::Budget { from } => {
                self.code.bind(from, here);
                self.change_budget(Alu::Add, self.guest.instructions.len());
                self.leave_for(self.guest.rip);
            }
        }
    }

    /// Saves the flags as they were before an instruction to the header. The instruction's check
    /// ran in between and clobbered the host's.
    fn spill_checked(&mut self, before: Flags) {
        self.spill_from(Flags {
            host: false,
            header: before.header || before.source.is_none(),
            ..before
        });
    }

    /// Continues after `op`, which the interpreter has executed: in the unit, or outside if later
    /// code needs the operand that `op` would have saved.
    fn resume(&mut self, op: usize, flags: Flags, at: usize) {
        if op + 1 == self.guest.instructions.len() {
            return;
        }
        if self.keeps_operand(op) {
            (self.flags, self.x87) = (Flags::ENTRY, None);
            return self.exit(op + 1, self.after(&self.guest.instructions[op]));
        }
        let lag = self.stack_lag(op + 1);
        if lag != 0 {
            self.move_stack(STACK, -lag);
        }
        if flags.host {
            self.code.restore_flags();
        }
        let back = self.code.jmp();
        self.code.bind(back, at);
    }

    /// The state of the flags in later iterations of the unit's loop, if one can start from the
    /// present state.
    pub(super) fn back_edge_flags(&self) -> Option<Flags> {
        let here = Flags::lazy(self.flags.source?);
        let fits = self
            .back_edge
            .as_ref()
            .is_none_or(|back_edge| back_edge.flags == here);
        // A hook reads the flags from the header.
        (fits && self.registers != Registers::X87 && !self.guest.is_hooked).then_some(here)
    }

    /// Jumps back to the start of the unit, with the flags to be recomputed on demand, or exits if
    /// the budget is used up.
    pub(super) fn back_edge(&mut self, executed: usize, flags: Flags) {
        // The budget of the next iteration has already been charged.
        self.change_budget(Alu::Sub, executed);
        let from = self.code.jcc(GREATER_EQUAL);
        let back_edge = self.back_edge.get_or_insert_with(|| LoopIteration {
            flags,
            start: None,
            from: Vec::new(),
        });
        match back_edge.start {
            Some(start) => self.code.bind(from, start),
            None => back_edge.from.push(from),
        }
        self.flags.host = false;
        self.exit_loop();
    }

    /// Like `back_edge`, but with the guest's flags saved in the header.
    pub(super) fn back_edge_to_top(&mut self, executed: usize) {
        self.change_budget(Alu::Sub, executed);
        // No entry check is needed: a unit stays valid while it runs.
        let from = self.code.jcc(GREATER_EQUAL);
        self.code.bind(from, self.top);
        self.exit_loop();
    }

    /// Exits, as the budget is too small for another iteration.
    fn exit_loop(&mut self) {
        self.change_budget(Alu::Add, self.guest.instructions.len());
        self.spill_flags();
        self.exchange();
        self.leave_for(self.guest.rip);
    }

    /// Leaves translated code, with RIP at `target`.
    pub(super) fn leave_for(&mut self, target: u64) {
        self.code.mov_address(S0, target);
        self.code.jump_frame(offset_of!(Header, exit));
    }
}
