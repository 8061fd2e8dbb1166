//! Blocks that are cut at a branch which was always taken: the code after it is not translated, and
//! translated code follows the guest's path.

use std::rc::Rc;

use super::Block;
use crate::exec::Cpu;

impl Cpu {
    /// Replaces a block that never ran past a branch by the part up to that branch.
    pub(crate) fn shorten(&mut self, block: &Rc<Block>) -> Option<Rc<Block>> {
        let end = usize::from(block.reached.get());
        let was_left = end > 0 && block.left_after.get() >> (end - 1) & 1 != 0;
        if !was_left || !block.is_valid() || block.is_joined() || self.is_code_noted() {
            return None;
        }
        self.end_after(block, end)
    }

    /// Makes a block end after `ops` instructions, if it has more.
    pub(super) fn end_after(&mut self, block: &Rc<Block>, ops: usize) -> Option<Rc<Block>> {
        let beginning = block.ops.get(..ops).filter(|_| ops < block.ops.len())?;
        let shorter = Rc::new(block.with_end(beginning.into(), block.bytes()));
        self.keep(&shorter);
        Some(shorter)
    }
}
