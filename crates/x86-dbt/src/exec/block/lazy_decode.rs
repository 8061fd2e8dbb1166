//! Lazy decoding: a new block ends at its first branch until it has run a few times. Most startup
//! code runs only once, and much of the code after a branch never does.

use std::rc::Rc;

use super::{Block, INSTRUCTION_MAX, OPS_MAX};
use crate::exec::{Cpu, decode};
use crate::memory::pages::PAGE;

/// Number of executions after which a block is decoded in full. The full block must run a few more
/// times before it is translated, to collect a branch profile.
const FULL_DECODE_THRESHOLD: u32 = 4;
/// With this many cached blocks, the guest counts as long-running and new blocks are decoded in
/// full.
const LAZY_DECODE_BLOCKS_MAX: usize = 4096;

impl Cpu {
    /// Returns whether new blocks end at their first branch.
    pub(super) fn decodes_lazily(&self) -> bool {
        self.blocks.blocks.len() < LAZY_DECODE_BLOCKS_MAX
            && self
                .translator
                .has_threshold_at_least(2 * FULL_DECODE_THRESHOLD)
            && !self.are_all_blocks_observed()
    }

    /// Replaces a lazily decoded block with the complete one, once it has run often enough.
    pub(crate) fn decode_fully(&mut self, block: &Rc<Block>) -> Option<Rc<Block>> {
        if !block.is_short.get()
            || block.execution_count.get() < FULL_DECODE_THRESHOLD
            || !block.is_valid()
        {
            return None;
        }
        // Try only once, even if the block turns out to be complete.
        block.is_short.set(false);
        let (key, start) = (block.key(), usize::from(block.offset));
        let page = (self.ram.page(key.gpa)).filter(|_| !self.are_all_blocks_observed())?;
        let mut bytes = [0; OPS_MAX * INSTRUCTION_MAX];
        let length = bytes.len().min(PAGE as usize - start);
        // A variable after a branch would drop the longer block at each write.
        let before_variable = self.blocks.overwritten.wrapping_sub(key.gpa) as usize;
        let is_after_block = (block.len()..length).contains(&before_variable);
        let length = if is_after_block {
            before_variable
        } else {
            length
        };
        let bytes = &mut bytes[..length];
        page.read(start as u64, bytes);
        let mut ops = std::mem::take(&mut self.blocks.scratch);
        let (bits, limits) = ((key.code_bits, self.cpuid.vendor()), (OPS_MAX, false));
        decode::block(
            bytes,
            key.linear,
            bits,
            limits,
            Some(&mut self.native),
            &mut ops,
        );
        self.truncate_at_observed_address(key.linear, &mut ops);
        let decoded_ops: Option<Rc<[_]>> =
            (ops.len() > block.ops.len()).then(|| ops.drain(..).collect());
        ops.clear();
        self.blocks.scratch = ops;
        let full_block = Rc::new(block.with_end(decoded_ops?, bytes));
        self.stats.blocks_decoded += 1;
        self.insert_block(&full_block);
        Some(full_block)
    }
}
