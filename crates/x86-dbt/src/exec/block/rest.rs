//! The rest of a block in which a run has ended. Time-sliced vCPUs are stopped anywhere, and the
//! instruction at which they resume is hardly ever reached otherwise. So the next run continues
//! inside the block, and no new block is decoded.

use std::rc::Rc;

use super::Block;
use super::cache::Rest;
use crate::exec::Cpu;

impl Cpu {
    /// Keeps the rest of `block`, of which `done` instructions have run, if it comes next. `epoch`
    /// was the TLB's when the block was looked up: if it has changed since, the guest fetches from
    /// the page again.
    pub(crate) fn keep_rest(&mut self, block: Rc<Block>, done: usize, epoch: u64) {
        let is_next =
            done < block.ops.len() && self.rip == block.rip().wrapping_add(block.start(done));
        // Coverage counts whole blocks.
        if is_next && self.derived.code_bits == 64 && !self.observers.coverage.is_on {
            self.blocks.rest = Some(Rest {
                block,
                at: done,
                rip: self.rip,
                epoch,
                user: self.cpl == 3,
            });
        }
    }

    /// The saved remainder of an interrupted block, if the guest resumes there.
    #[inline]
    pub(crate) fn take_rest(&mut self) -> Option<Rest> {
        let rest = self.blocks.rest.take()?;
        let holds = rest.rip == self.rip
            && rest.epoch == self.tlb.epoch
            && rest.user == (self.cpl == 3)
            && self.derived.code_bits == 64
            && !self.observers.coverage.is_on
            && rest.block.is_valid()
            && !self.drop_if_stale(&rest.block);
        holds.then_some(rest)
    }
}
