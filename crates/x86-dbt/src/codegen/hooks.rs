//! Emits calls to an emulator's hooks.
//!
//! A hook may read all guest state and change the general registers. A hooked unit therefore has
//! no swapped registers and no shared checks. It is never relocated or stored.

use core::mem::offset_of;

use super::classify::{Class, Registers};
use super::emit::{S0, S1};
use super::flags::Flags;
use super::lower::Lowering;
use super::site::Site;
use crate::memory::layout::Header;

/// The places before an instruction at which hooks are called, in their order. Only a block's first
/// instruction has the first two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HookPoint {
    Address,
    Block,
    Instruction,
}

impl HookPoint {
    pub(crate) const ALL: [Self; 3] = [Self::Address, Self::Block, Self::Instruction];
}

/// The set of a block's hook points that have hooks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CodeHooks(u64);

impl CodeHooks {
    #[inline(always)]
    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    #[inline(always)]
    pub(crate) fn has(self, point: HookPoint, op: usize) -> bool {
        (op == 0 || point == HookPoint::Instruction) && self.0 >> (point as usize + op) & 1 != 0
    }

    pub(crate) fn insert(&mut self, point: HookPoint, op: usize) {
        self.0 |= 1 << (point as usize + op);
    }

    pub(super) fn has_instruction(self, op: usize) -> bool {
        self.has(HookPoint::Instruction, op)
    }
}

impl Lowering<'_> {
    /// Emits the start of a hooked unit, to which its loop also returns.
    pub(super) fn hooked_top(&mut self) {
        self.top = self.code.position();
        self.call_hook(HookPoint::Address, 0, 0);
        self.count_edge();
        self.call_hook(HookPoint::Block, 0, self.guest.bytes.len());
        if !self.guest.hooks.has_instruction(0) {
            self.load_registers_from(0);
        }
    }

    pub(super) fn call_instruction_hook(&mut self, op: usize) {
        if self.guest.hooks.has_instruction(op) {
            self.mark(None);
            self.spill_flags();
            self.store_x87_pointers(self.x87);
            let size = self.guest.instructions[op].len();
            self.call_hook(HookPoint::Instruction, op, size);
            (self.flags, self.x87, self.slot_in_s0) = (Flags::ENTRY, None, None);
            self.load_registers_from(op);
        }
    }

    /// The flags and the x87 pointers must be in the header.
    fn call_hook(&mut self, point: HookPoint, op: usize, size: usize) {
        if self.guest.hooks.has(point, op) {
            let offset = self.guest.details[op].start as u64;
            self.code.mov_imm(S0, self.guest.linear + offset);
            self.code.mov_imm(S1, size as u64);
            self.code.store_site(Site::hook(self.unit, point, op));
            let entry = point as usize * size_of::<usize>();
            self.code
                .call_frame(offset_of!(Header, hook_entries) + entry);
        }
    }

    /// Loads the vector registers only if they are used before the next hook, which would have to
    /// save them again.
    fn load_registers_from(&mut self, first: usize) {
        let is_before_hook = |&op: &usize| op == first || !self.guest.hooks.has_instruction(op);
        let uses_vectors = |op: usize| match self.classes[op] {
            Class::Passthrough(passthrough) => passthrough.registers != Registers::General,
            _ => false,
        };
        if (first..self.classes.len())
            .take_while(is_before_hook)
            .any(uses_vectors)
        {
            self.load_registers();
        }
    }
}
