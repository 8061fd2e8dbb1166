//! Truncates a block at a branch that has always been taken. This avoids translating the unreached
//! code after the branch, so that translations follow the path that the guest actually takes.

use std::rc::Rc;

use super::Block;
use crate::exec::Cpu;

impl Cpu {
    /// Truncates `block` after a branch that has never fallen through. Returns the shorter block,
    /// if there is such a branch.
    pub(crate) fn trim_unreached(&mut self, block: &Rc<Block>) -> Option<Rc<Block>> {
        let end = usize::from(block.reached.get());
        let was_taken = end > 0 && block.taken_branches.get() >> (end - 1) & 1 != 0;
        if !was_taken
            || !block.is_valid()
            || block.is_superblock()
            || self.are_all_blocks_observed()
        {
            return None;
        }
        self.truncate_block(block, end)
    }

    /// Makes a block end after `ops` instructions, if it has more.
    pub(super) fn truncate_block(&mut self, block: &Rc<Block>, ops: usize) -> Option<Rc<Block>> {
        let beginning = block.ops.get(..ops).filter(|_| ops < block.ops.len())?;
        let shorter = Rc::new(block.with_end(beginning.into(), block.bytes()));
        self.insert_block(&shorter);
        Some(shorter)
    }
}
