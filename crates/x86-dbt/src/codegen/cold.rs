//! Emits the rarely executed (cold) paths of a unit, which are placed after its main path.

use core::mem::offset_of;

use super::ShortVec;
use super::access::FirstWayMiss;
use super::classify::Registers;
use super::emit::*;
use super::flags::Flags;
use super::lower::{LastX87Op, Lowering};
use super::lowered::LinkKind;
use super::pin::PinRefill;
use super::shared_check::Leader;
use crate::memory::layout::Header;

/// A second copy of a loop's body, for iterations that start with lazily computed flags.
pub(super) struct LoopIteration {
    /// The state of the flags at the start of an iteration.
    pub(super) flags: Flags,
    /// Code offset of the iteration, once it has been emitted.
    pub(super) start: Option<usize>,
    /// Jumps to the iteration from earlier code.
    pub(super) from: Vec<Fixup>,
}

/// A rarely executed path that is emitted out of line.
pub(super) enum ColdPath {
    /// The interpreter executes instruction `op`; then, if possible, translated code continues at
    /// `resume`.
    Interpret {
        from: ShortVec<Fixup>,
        misses: ShortVec<FirstWayMiss>,
        pin_refills: ShortVec<PinRefill>,
        op: usize,
        resume: usize,
        before: Flags,
        flags: Flags,
        x87: LastX87Op,
    },
    /// Like `Interpret`, for an instruction whose TLB check other accesses share.
    Leader {
        leader_check: Leader,
        op: usize,
        resume: usize,
        before: Flags,
        flags: Flags,
        x87: LastX87Op,
    },
    /// The shared TLB check of instruction `op` failed, because its range crosses a page boundary
    /// or the page is inaccessible. Execution continues in a unit without shared checks.
    Unshare { miss: FirstWayMiss, op: usize },
    /// Branch `op` went in its unlikely direction, which exits the unit.
    Leave {
        from: Fixup,
        op: usize,
        target: u64,
        flags: Flags,
        x87: LastX87Op,
    },
    /// The RET at index `op` missed in the return cache.
    Return { from: Fixup, op: usize },
    /// The budget is too small for the whole unit.
    Budget { from: Fixup },
    /// The exit path of a jump that is not yet chained to its target.
    Unchained { from: Fixup, link: usize },
}

impl ColdPath {
    /// Returns the instruction that this code belongs to.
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
        let start = self.code.position();
        while let Some(cold) = self.cold.pop() {
            self.cold(cold);
        }
        self.cold_ranges.push(start..self.code.position());
    }

    pub(super) fn cold(&mut self, cold: ColdPath) {
        self.mark(cold.op());
        let position = self.code.position();
        match cold {
            ColdPath::Interpret {
                mut from,
                mut misses,
                pin_refills,
                op,
                resume,
                before,
                flags,
                x87,
            } => {
                for refill in pin_refills {
                    misses.push(self.refill_pin(refill));
                }
                misses.append(&mut self.misses);
                // The last miss handler falls through to the interpreter call; the others jump to
                // it.
                let last = misses.pop();
                for miss in misses {
                    self.handle_miss(miss);
                    from.push(self.code.jmp());
                }
                if let Some(miss) = last {
                    self.handle_miss(miss);
                }
                let position = self.code.position();
                for fixup in from {
                    self.code.bind(fixup, position);
                }
                self.spill_flags_after_check(before);
                self.store_x87_pointers(x87);
                self.call_interpreter(op);
                self.resume(op, flags, resume);
            }
            ColdPath::Leader {
                leader_check,
                op,
                resume,
                before,
                flags,
                x87,
            } => {
                let crosses_page = self.handle_leader_miss(leader_check);
                self.spill_flags_after_check(before);
                self.store_x87_pointers(x87);
                self.interpret_leader(op, leader_check);
                self.resume(op, flags, resume);
                let position = self.code.position();
                self.code.bind(crosses_page, position);
                self.spill_flags_after_check(before);
                self.store_x87_pointers(x87);
                self.exit_to_unshared(op);
            }
            ColdPath::Unshare { miss, op } => {
                self.handle_miss(miss);
                self.exit_to_unshared(op + 1);
            }
            ColdPath::Return { from, op } => {
                self.code.bind(from, position);
                self.return_cache_miss(op);
            }
            ColdPath::Leave {
                from,
                op,
                target,
                flags,
                x87,
            } => {
                self.code.bind(from, position);
                (self.flags, self.x87) = (flags, x87);
                self.exit(op + 1, target);
            }
            ColdPath::Unchained { from, link } => {
                self.code.bind(from, position);
                // A call link has pushed a host return address. Pop it as the callee would have.
                if self.links[link].kind == LinkKind::Call {
                    self.code.pop_return_address(self.mode);
                }
                self.code.mov_exit(S0, self.links[link].target);
                self.code.store_imm(offset_of!(Header, link), 0);
                self.links[link].number_at = self.code.position() - 4;
                self.code.jump_frame(offset_of!(Header, exit));
            }
            ColdPath::Budget { from } => {
                self.code.bind(from, position);
                self.change_budget(Alu::Add, self.guest.instructions.len());
                self.exit_to(self.guest.rip);
            }
        }
    }

    /// Saves the guest's flags to the header after a failed check. `before` is their location
    /// before the instruction. The check has since clobbered the host's flags.
    fn spill_flags_after_check(&mut self, before: Flags) {
        self.spill_from(Flags {
            host: false,
            header: before.header || before.source.is_none(),
            ..before
        });
    }

    /// Emits the return from a slow path after `op`. Exits from the unit if later code needs an
    /// operand that only the fast path saves.
    fn resume(&mut self, op: usize, flags: Flags, at: usize) {
        if op + 1 == self.guest.instructions.len() {
            return;
        }
        if self.relies_on_saved_operand(op) {
            (self.flags, self.x87) = (Flags::ENTRY, None);
            return self.exit(op + 1, self.address_after(&self.guest.instructions[op]));
        }
        // The interpreter has updated RSP, but the fast path's deferred update is still to come.
        let delta = self.deferred_stack_delta(op + 1);
        if delta != 0 {
            self.move_stack(STACK, -delta);
        }
        if flags.host {
            self.code.restore_flags();
        }
        let back = self.code.jmp();
        self.code.bind(back, at);
    }

    /// Returns the lazy flag state with which a back edge can start the next loop iteration, or
    /// `None` if the flags must be saved to the header first.
    pub(super) fn back_edge_flags(&self) -> Option<Flags> {
        let flags = Flags::lazy(self.flags.source?);
        let fits = self
            .back_edge
            .as_ref()
            .is_none_or(|back_edge| back_edge.flags == flags);
        // A hook reads the flags from the header, so a hooked unit cannot keep them lazy.
        (fits && self.registers != Registers::X87 && self.guest.hooks.is_empty()).then_some(flags)
    }

    /// Emits a jump to the next loop iteration that keeps the flags lazy. The loop exits instead if
    /// the budget is used up.
    pub(super) fn back_edge(&mut self, executed: usize, flags: Flags) {
        // Subtracting `executed` refunds the skipped instructions and charges the whole next
        // iteration in one step.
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

    /// Emits the exit that is taken when the budget is too small for another iteration.
    fn exit_loop(&mut self) {
        self.change_budget(Alu::Add, self.guest.instructions.len());
        self.spill_flags();
        self.swap_registers();
        self.exit_to(self.guest.rip);
    }

    /// Leaves translated code, with RIP at `target`.
    pub(super) fn exit_to(&mut self, target: u64) {
        self.code.mov_address(S0, target);
        self.code.jump_frame(offset_of!(Header, exit));
    }
}
