//! Blocks that end at their first branch until they have run a few times: most code of a new guest
//! runs once, and half of the code after a branch is never reached.

use std::rc::Rc;

use super::{Block, INSTRUCTION_MAX, OPS_MAX};
use crate::exec::{Cpu, decode};
use crate::memory::pages::PAGE;

/// Runs after which the rest is decoded. The longer block must run a few times before it is
/// translated, so that the directions of its branches are known.
const LONG_AFTER: u32 = 4;
/// Number of cached blocks from which new ones are decoded in full: a guest that runs for more than
/// a moment runs much of its code often.
const FEW: usize = 4096;

impl Cpu {
    /// Whether new blocks end at their first branch.
    pub(super) fn begins_short(&self) -> bool {
        self.blocks.blocks.len() < FEW
            && self.translator.waits_for(2 * LONG_AFTER)
            && !self.is_code_noted()
    }

    /// Whether an observer is notified of blocks, or requires them to end elsewhere.
    pub(crate) fn is_code_noted(&self) -> bool {
        let coverage = &self.observers.coverage;
        coverage.is_on || coverage.notes || self.observers.stops.has_breakpoints()
    }

    /// Replaces the beginning of a block by the whole block once it has run often enough.
    pub(crate) fn lengthen(&mut self, block: &Rc<Block>) -> Option<Rc<Block>> {
        if !block.is_short.get() || block.heat.get() < LONG_AFTER || !block.is_valid() {
            return None;
        }
        block.is_short.set(false);
        let (key, start) = (block.key(), usize::from(block.offset));
        let page = (self.ram.page(key.gpa)).filter(|_| !self.is_code_noted())?;
        let mut bytes = [0; OPS_MAX * INSTRUCTION_MAX];
        let length = bytes.len().min(PAGE as usize - start);
        let bytes = &mut bytes[..length];
        page.read(start as u64, bytes);
        let mut ops = std::mem::take(&mut self.blocks.scratch);
        let (bits, how) = (key.code_bits, (OPS_MAX, false));
        decode::block(
            bytes,
            key.linear,
            bits,
            how,
            Some(&mut self.native),
            &mut ops,
        );
        let whole: Option<Rc<[_]>> = (ops.len() > block.ops.len()).then(|| ops.drain(..).collect());
        ops.clear();
        self.blocks.scratch = ops;
        let whole = Rc::new(block.with_end(whole?, bytes));
        self.stats.blocks_decoded += 1;
        self.keep(&whole);
        Some(whole)
    }
}
