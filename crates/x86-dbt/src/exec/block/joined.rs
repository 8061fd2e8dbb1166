//! Blocks that continue where their last instruction always jumps to. Translated as one, they count
//! their instructions once, keep flags and checks across the jump, and need no jump in host code.
//!
//! The code after such a jump starts elsewhere on the page. The interpreter runs the block up to
//! the jump, and looks up the next one.

use std::borrow::Cow;
use std::ops::Range;
use std::rc::Rc;

use iced_x86::{Decoder, DecoderOptions, OpKind};

use super::{Block, OPS_MAX};
use crate::codegen::unit::Mode;
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::memory::pages::PAGE_MASK;

/// The instructions in `ops` after which the next one is elsewhere, a bit each.
pub(super) fn joints(ops: &[Op]) -> u64 {
    let pairs = ops.iter().zip(ops.iter().skip(1)).enumerate();
    pairs.fold(0, |joints, (at, (op, next))| {
        let follows = next.start == op.start.wrapping_add(op.len.into());
        joints | u64::from(!follows) << at
    })
}

impl Block {
    /// Whether some of the block's instructions are not adjacent in memory.
    pub(crate) fn is_joined(&self) -> bool {
        self.joints != 0
    }

    /// Whether instruction `op` always jumps to the one after it.
    pub(crate) fn is_joint(&self, op: usize) -> bool {
        self.joints >> op & 1 != 0
    }

    /// The end of the adjacent instructions from `first` on.
    #[inline]
    pub(crate) fn straight_end(&self, first: usize) -> usize {
        let joint = (self.joints >> first).trailing_zeros() as usize;
        self.ops.len().min(first + joint + 1)
    }

    /// The block's runs of adjacent instructions.
    pub(crate) fn parts(&self) -> impl Iterator<Item = Range<usize>> {
        let next = |part: &Range<usize>| {
            let rest = part.end < self.ops.len();
            rest.then(|| part.end..self.straight_end(part.end))
        };
        std::iter::successors(Some(0..self.straight_end(0)), next)
    }

    /// The block's code on the first page: offsets from the page's start, and lengths in bytes.
    pub(crate) fn stretches(&self) -> impl Iterator<Item = (u64, u64)> {
        self.parts().map(|part| {
            let start = u64::from(self.offset).wrapping_add(self.start(part.start));
            let len = match self.is_joined() {
                true => self.ops[part].iter().map(|op| u64::from(op.len)).sum(),
                false => self.len_in_first_page(),
            };
            (start, len)
        })
    }
}

impl Cpu {
    /// Extends a block that is due for translation by the blocks that it always jumps to, if they
    /// are on its page, have no translation in `mode`, and have run at least `runs` times.
    pub(crate) fn join_next(
        &mut self,
        block: &Rc<Block>,
        mode: Mode,
        runs: u32,
    ) -> Option<Rc<Block>> {
        let is_whole = block.is_valid() && block.second_page.is_none() && !block.is_joined();
        if self.derived.code_bits != 64 || !is_whole || self.is_code_noted() {
            return None;
        }
        // Most blocks are not extended.
        let mut ops = Cow::Borrowed(&*block.ops);
        let mut bytes = Cow::Borrowed(block.bytes());
        let (mut left_after, mut trapping) = (block.left_after.get(), block.trapping.get());
        let mut last = Rc::clone(block);
        while let Some(next) = self.always_next(&last) {
            let distance = next.offset.wrapping_sub(block.offset);
            let is_inside = ops.iter().any(|op| op.start == distance);
            if is_inside
                || next.is_joined()
                || next.unit(mode).is_some()
                || next.runs() < runs
                || ops.len() + next.ops.len() > OPS_MAX
            {
                break;
            }
            left_after |= next.left_after.get() << ops.len();
            trapping |= next.trapping.get() << ops.len();
            ops.to_mut().extend(next.ops.iter().cloned().map(|op| Op {
                start: op.start.wrapping_add(distance),
                ..op
            }));
            bytes.to_mut().extend(next.bytes());
            last = next;
        }
        if ops.len() == block.ops.len() {
            return None;
        }
        let joined = block.with_end(ops.into(), &bytes);
        joined.left_after.set(left_after);
        joined.trapping.set(trapping);
        let joined = Rc::new(joined);
        self.keep(&joined);
        Some(joined)
    }

    /// The block on the same page to which the last instruction of `block` always jumps, as far as
    /// is known.
    fn always_next(&mut self, block: &Rc<Block>) -> Option<Rc<Block>> {
        let last = block.ops.len() - 1;
        let (op, rip) = (&block.ops[last], block.linear() + block.start(last));
        let bytes = &block.bytes[block.len() - usize::from(op.len)..];
        let jump = Decoder::with_ip(64, bytes, rip, DecoderOptions::NONE).decode();
        let is_taken = block.left_after.get() >> last & 1 != 0;
        let always = jump.is_jmp_short_or_near() || jump.is_jcc_short_or_near() && is_taken;
        let target = jump.near_branch_target();
        let is_near = jump.op0_kind() == OpKind::NearBranch64
            && target != jump.next_ip()
            && target & PAGE_MASK == block.page.linear();
        if !always || !is_near {
            return None;
        }
        let key = block.page.key((target & !PAGE_MASK) as u16);
        let next = Rc::clone(self.blocks.find(key)?);
        if next.second_page.is_some() {
            return None;
        }
        let next = self.lengthen(&next).unwrap_or(next);
        Some(self.shorten(&next).unwrap_or(next))
    }
}
