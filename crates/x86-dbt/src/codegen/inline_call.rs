//! Calls and returns inside a trace. They access the guest's stack as usual, but do not leave the
//! unit, so flags and shared checks last across them.

use iced_x86::Instruction;

use super::PerOp;
use super::classify::Class;
use super::emit::*;
use super::lower::Lowering;

/// A call over a few bytes does not call a function: it is part of a retpoline, fills the
/// processor's return stack, or reads RIP.
pub(crate) fn is_short(call: &Instruction) -> bool {
    call.near_branch_target().wrapping_sub(call.next_ip()) < 16
}

impl Lowering<'_> {
    /// The interpreter takes over if the guest has changed the return address.
    pub(super) fn inline_return(&mut self, op: usize) {
        self.release_flags();
        self.load_return_address(op, 8);
        self.slot_in_s0 = None;
        self.code
            .mov_address(S1, self.guest.instructions[op + 1].ip());
        self.code.alu(Alu::Cmp, true, S0, S1);
        let elsewhere = self.code.jcc(NOT_EQUAL);
        self.slow.push(elsewhere);
        self.move_stack(STACK, 8);
    }

    /// Call at an exit after `executed` instructions. Inline calls that have not returned will do
    /// so in another unit, which needs the return cache and the host's return predictor.
    pub(super) fn remember_open_calls(&mut self, executed: usize) {
        let mut calls = PerOp::new();
        for op in (0..executed).filter(|&op| self.guest.details[op].is_joint) {
            match self.classes[op] {
                Class::Call => calls.push(op),
                Class::Return => drop(calls.pop()),
                _ => {}
            }
        }
        for op in calls {
            self.remember_return(self.guest.instructions[op].next_ip());
        }
    }
}
