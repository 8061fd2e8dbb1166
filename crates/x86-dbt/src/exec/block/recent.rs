//! The blocks that were found last, by linear address.
//!
//! A kernel that starts runs 100,000 blocks a few times each, so a lookup mostly waits for the
//! host's memory. A slot of this table has the addresses of a block and of its instructions, and
//! the host loads both at the same time.

use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
use std::rc::Rc;

use super::Block;
use crate::memory::pages::PAGE;

/// The table grows with the number of blocks, so that a small guest starts quickly.
const SLOTS_MIN: usize = 1 << 12;
const SLOTS_MAX: usize = 1 << 16;
const LINE: usize = 64;
/// Bytes of the instructions that are loaded in advance: most runs end within them.
const OPS_AHEAD: usize = 5 * LINE;

#[derive(Clone)]
struct Slot {
    block: Rc<Block>,
    /// The address of the block's instructions.
    ops: usize,
}

/// A direct-mapped cache without tags: the caller checks a block before it runs.
pub(super) struct Recent(Box<[Option<Slot>]>);

impl Recent {
    pub(super) fn new() -> Self {
        Self(vec![None; SLOTS_MIN].into())
    }

    /// The blocks of a page lie near each other, as they run at about the same time.
    fn index(&self, linear: u64) -> usize {
        let page = (linear / PAGE).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        (page + linear % PAGE / 4) as usize & (self.0.len() - 1)
    }

    /// The block that may be at `linear`.
    #[inline]
    pub(super) fn get(&self, linear: u64) -> Option<&Rc<Block>> {
        let slot = self.0[self.index(linear)].as_ref()?;
        prefetch(Rc::as_ptr(&slot.block).addr(), size_of::<Block>() + LINE);
        prefetch(slot.ops, OPS_AHEAD);
        Some(&slot.block)
    }

    /// Records that `block` was found at `linear`, as one of so many `blocks`.
    pub(super) fn set(&mut self, linear: u64, block: &Rc<Block>, blocks: usize) {
        if blocks > self.0.len() && self.0.len() < SLOTS_MAX {
            self.0 = vec![None; self.0.len() * 4].into();
        }
        self.0[self.index(linear)] = Some(Slot {
            block: Rc::clone(block),
            ops: block.ops.as_ptr().addr(),
        });
    }

    /// Releases the blocks that were dropped.
    pub(super) fn forget_invalid(&mut self) {
        for slot in &mut self.0 {
            slot.take_if(|slot| !slot.block.is_valid());
        }
    }
}

/// Makes the host start to load `bytes` at `address` into its caches.
#[inline]
#[expect(unsafe_code, reason = "the instruction has no safe interface")]
fn prefetch(address: usize, bytes: usize) {
    for line in 0..bytes / LINE {
        let at = std::ptr::without_provenance(address + line * LINE);
        // SAFETY: every x86-64 processor has the instruction, which accepts any address.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(at) };
    }
}
