//! Superblocks: blocks that are extended across always-taken jumps. A superblock checks the budget
//! once, keeps flags and TLB checks across those jumps, and needs no host jump for them.
//!
//! The target of such a jump lies elsewhere on the same page. The interpreter runs a superblock
//! only up to the jump, and then looks up the target as a separate block.

use std::borrow::Cow;
use std::ops::Range;
use std::rc::Rc;

use iced_x86::{Instruction, OpKind};

use super::{Block, OPS_MAX};
use crate::codegen::unit::Mode;
use crate::exec::Cpu;
use crate::exec::decode::decoder;
use crate::exec::op::Op;
use crate::memory::pages::{PAGE, PAGE_MASK};

impl Block {
    /// Returns whether some of the block's instructions are not adjacent in memory.
    pub(crate) fn is_superblock(&self) -> bool {
        self.ops.followed_jumps != 0
    }

    /// Returns whether instruction `op` is a jump whose target comes next in the block.
    pub(crate) fn is_followed_jump(&self, op: usize) -> bool {
        self.ops.followed_jumps >> op & 1 != 0
    }

    /// Returns the index just past the contiguous sequence of instructions that starts at `first`.
    #[inline]
    pub(crate) fn contiguous_end(&self, first: usize) -> usize {
        let joint = (self.ops.followed_jumps >> first).trailing_zeros() as usize;
        self.ops.len().min(first + joint + 1)
    }

    /// Yields the index range of each sequence of instructions that is contiguous in memory.
    pub(crate) fn parts(&self) -> impl Iterator<Item = Range<usize>> {
        let next = |part: &Range<usize>| {
            let rest = part.end < self.ops.len();
            rest.then(|| part.end..self.contiguous_end(part.end))
        };
        std::iter::successors(Some(0..self.contiguous_end(0)), next)
    }

    /// Yields the byte ranges that the block occupies on its first page, as (page offset, length).
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (u64, u64)> {
        self.ops
            .ranges
            .iter()
            .map(|&(start, len)| (start.into(), u64::from(len).min(PAGE - u64::from(start))))
    }

    /// Decodes instruction `op` again with `iced-x86`. The block must contain 64-bit code.
    pub(super) fn decode(&self, op: usize) -> Instruction {
        let (bytes, rip) = (&self.bytes()[self.bytes_before(op)..], self.address(op));
        decoder(bytes, rip, 64, self.ops.vendor).decode()
    }

    fn address(&self, op: usize) -> u64 {
        self.linear().wrapping_add(self.start(op))
    }

    fn bytes_before(&self, op: usize) -> usize {
        self.ops[..op].iter().map(|op| usize::from(op.len)).sum()
    }

    /// Returns the target of `op`, if it is a jump or a branch that has been taken.
    pub(super) fn jump_target(&self, op: usize) -> Option<u64> {
        let (jump, is_taken) = (self.decode(op), self.taken_branches.get() >> op & 1 != 0);
        let always = jump.is_jmp_short_or_near() || jump.is_jcc_short_or_near() && is_taken;
        (always && jump.op0_kind() == OpKind::NearBranch64).then(|| jump.near_branch_target())
    }
}

/// Builds a superblock. It copies the first block only when another is appended.
#[derive(Clone)]
pub(super) struct SuperblockBuilder<'a> {
    first: &'a Block,
    ops: Cow<'a, [Op]>,
    bytes: Cow<'a, [u8]>,
    taken_branches: u64,
    trapping: u64,
}

impl<'a> SuperblockBuilder<'a> {
    /// Starts with the first `length` instructions of `first`.
    pub(super) fn new(first: &'a Block, length: usize) -> Self {
        Self {
            first,
            ops: Cow::Borrowed(&first.ops[..length]),
            bytes: Cow::Borrowed(&first.bytes()[..first.bytes_before(length)]),
            taken_branches: first.taken_branches.get(),
            trapping: first.trapping.get(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns whether an instruction starts at `linear`.
    pub(super) fn contains(&self, linear: u64) -> bool {
        let distance = linear.wrapping_sub(self.first.linear()) as u16;
        self.ops.iter().any(|op| op.start == distance)
    }

    /// Appends the first `length` instructions of `next`.
    pub(super) fn append(&mut self, next: &Block, length: usize) {
        let (distance, at) = (next.offset.wrapping_sub(self.first.offset), self.len());
        let concatenate = |low: u64, high: u64| low & !(u64::MAX << at) | high << at;
        self.taken_branches = concatenate(self.taken_branches, next.taken_branches.get());
        self.trapping = concatenate(self.trapping, next.trapping.get());
        self.ops
            .to_mut()
            .extend(next.ops[..length].iter().cloned().map(|op| Op {
                start: op.start.wrapping_add(distance),
                ..op
            }));
        self.bytes
            .to_mut()
            .extend(&next.bytes()[..next.bytes_before(length)]);
    }

    /// Returns the superblock, or `None` if nothing was appended.
    pub(super) fn finish(self) -> Option<Block> {
        if let Cow::Borrowed(_) = self.ops {
            return None;
        }
        let superblock = self.first.with_end(self.ops.into(), &self.bytes);
        superblock.taken_branches.set(self.taken_branches);
        superblock.trapping.set(self.trapping);
        if self.first.stores_beside_code() {
            superblock.mark_stores_beside_code();
        }
        Some(superblock)
    }
}

impl Cpu {
    /// Extends `block` before translation by appending the blocks that it always jumps to. Each
    /// appended block must be on the same page, have no translation for `mode`, and have run at
    /// least `runs` times.
    pub(crate) fn form_superblock(
        &mut self,
        block: &Rc<Block>,
        mode: Mode,
        runs: u32,
    ) -> Option<Rc<Block>> {
        let is_eligible = block.is_valid() && block.second_page.is_none() && !block.is_superblock();
        if self.derived.code_bits != 64 || !is_eligible || self.is_block_observed(block) {
            return None;
        }
        let (mut superblock, mut last) = (
            SuperblockBuilder::new(block, block.ops.len()),
            Rc::clone(block),
        );
        while let Some(next) = self.predicted_successor(&last) {
            if superblock.contains(next.linear())
                || next.is_superblock()
                || next.unit(mode).is_some()
                || next.execution_count() < runs
                || superblock.len() + next.ops.len() > OPS_MAX
            {
                break;
            }
            superblock.append(&next, next.ops.len());
            last = next;
        }
        let superblock = Rc::new(superblock.finish()?);
        self.insert_block(&superblock);
        Some(superblock)
    }

    /// Returns the block that the last instruction of `block` is predicted to jump to, if it is on
    /// the same page.
    fn predicted_successor(&mut self, block: &Rc<Block>) -> Option<Rc<Block>> {
        let last = block.ops.len() - 1;
        let next = self.successor(block, last, block.jump_target(last)?)?;
        let next = self.decode_fully(&next).unwrap_or(next);
        Some(self.trim_unreached(&next).unwrap_or(next))
    }

    /// Returns the block at `target`, if it can be appended to instruction `op` of `block`.
    pub(super) fn successor(&self, block: &Block, op: usize, target: u64) -> Option<Rc<Block>> {
        // Jumps inside a superblock are recognized by the address gap after them, so a jump to the
        // very next instruction cannot be represented.
        let is_adjacent = target == block.address(op).wrapping_add(block.ops[op].len.into());
        if is_adjacent || target & PAGE_MASK != block.page.linear() {
            return None;
        }
        let next = self
            .blocks
            .find(block.page.key((target & !PAGE_MASK) as u16))?;
        (next.second_page.is_none() && !self.is_block_observed(next)).then(|| Rc::clone(next))
    }
}
