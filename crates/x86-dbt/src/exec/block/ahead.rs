//! Blocks that are decoded before the guest reaches them, since another processor has run them
//! often.
//!
//! The pages of predecoded blocks may change unnoticed before they run: the memory of a guest that
//! is still being transferred is written from outside. So a copy of each page is kept, from which
//! its blocks are decoded. When the guest first reaches the page, the copy is compared with memory.

use std::ops::Range;
use std::rc::Rc;

use super::{Block, INSTRUCTION_MAX, Key, OPS_MAX};
use crate::codegen::unit::{Mode, Shape};
use crate::exec::{Cpu, decode};
use crate::memory::pages::{PAGE, PAGE_MASK};

/// A block that another processor has translated, with its statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(from = "Packed", into = "Packed")
)]
pub(crate) struct HotBlock {
    /// The guest-physical page, and in the low bits the [`Mode`].
    page: u64,
    linear: u64,
    /// The base of the code segment.
    base: u64,
    /// Instructions that trap, a bit each.
    trapping: u64,
    /// A bit for each taken branch; from bit [`LENGTH`] on the number of instructions, and
    /// [`CALLED`]. Data from older versions lacks the last two.
    taken: u64,
}

/// The bit of [`HotBlock::taken`] at which the number of instructions begins.
const LENGTH: u32 = 56;
const _: () = assert!(OPS_MAX <= LENGTH as usize && OPS_MAX < 1 << (CALLED - LENGTH));
/// The bit of [`HotBlock::taken`] that is set if calls lead to the block.
const CALLED: u32 = 62;

/// The stored form: with thousands of blocks, field names would take half of the space.
type Packed = (u64, u64, u64, u64, u64);

impl From<Packed> for HotBlock {
    fn from((page, linear, base, trapping, taken): Packed) -> Self {
        Self {
            page,
            linear,
            base,
            trapping,
            taken,
        }
    }
}

impl From<HotBlock> for Packed {
    fn from(hot: HotBlock) -> Self {
        (hot.page, hot.linear, hot.base, hot.trapping, hot.taken)
    }
}

impl HotBlock {
    /// An entry for each [part](Block::parts) of `block`.
    pub(crate) fn all(block: &Block, mode: Mode) -> impl Iterator<Item = Self> {
        block.parts().map(move |part| Self::new(block, part, mode))
    }

    fn new(block: &Block, part: Range<usize>, mode: Mode) -> Self {
        let (first, length) = (part.start, part.len());
        let all = u64::MAX >> (64 - length.clamp(1, 64));
        Self {
            page: block.gpa() & PAGE_MASK | u64::from(mode.number()),
            linear: block.linear().wrapping_add(block.start(first)),
            base: block.page.base(),
            trapping: block.trapping() >> first & all,
            taken: block.taken() >> first & all
                | (length as u64) << LENGTH
                | u64::from(block.is_called() && first == 0) << CALLED,
        }
    }

    /// The address of the block's guest-physical page.
    pub(crate) fn page(self) -> u64 {
        self.page & PAGE_MASK
    }

    pub(crate) fn mode(self) -> Option<Mode> {
        Mode::numbered(self.page & !PAGE_MASK)
    }

    fn key(self, mode: Mode) -> Key {
        Key {
            gpa: self.page() | self.linear & !PAGE_MASK,
            linear: self.linear,
            base: self.base,
            code_bits: mode.bits() as u8,
        }
    }
}

impl Cpu {
    /// The block that `hot` describes, on a [`page`](Self::copy_ahead); `None` if there cannot be
    /// one.
    pub(crate) fn block_ahead(
        &mut self,
        hot: HotBlock,
        mode: Mode,
        page: &[u8],
    ) -> Option<Rc<Block>> {
        // The list is untrusted. An impossible address could have a real one's jump cache key.
        let is_possible = match mode.shape() {
            Shape::Long => hot.base == 0 && self.is_canonical_base(hot.linear),
            Shape::Flat => hot.base == 0 && hot.linear >> 32 == 0,
            Shape::Based | Shape::Word => (hot.base | hot.linear) >> 32 == 0,
        };
        if !is_possible {
            return None;
        }
        let key = hot.key(mode);
        let known = self.blocks.find(key).map(Rc::clone);
        let block = known
            .or_else(|| self.move_block(key))
            .filter(|block| !block.is_short.get() && !block.is_joined())
            .or_else(|| self.decode_ahead(key, page))?;
        if block.second_page.is_some() {
            return None;
        }
        let length = (hot.taken >> LENGTH) as usize & ((1 << (CALLED - LENGTH)) - 1);
        let shorter = (length > 0)
            .then(|| self.end_after(&block, length))
            .flatten();
        let block = shorter.unwrap_or(block);
        block.heat.set(u32::MAX);
        block.trapping.set(hot.trapping);
        block.left_after.set(hot.taken);
        if hot.taken >> CALLED & 1 != 0 {
            block.note_call();
        }
        Some(block)
    }

    /// A copy of the page at `gpa`, as it is in memory now. Blocks decoded from an older copy are
    /// dropped. Returns `None` for a page of zeroes, which has not been transferred yet.
    pub(crate) fn copy_ahead(&mut self, gpa: u64) -> Option<Rc<[u8]>> {
        let host = self.ram.page(gpa)?;
        if let Some(copy) = self.blocks.ahead.get(&gpa) {
            if host.equals(copy) {
                return Some(Rc::clone(copy));
            }
            self.drop_code(gpa, PAGE);
        }
        let mut copy = vec![0; PAGE as usize];
        host.read(0, &mut copy);
        if copy.iter().all(|&byte| byte == 0) {
            return None;
        }
        Some(copy.into())
    }

    /// Call after the last block that was decoded from a copy of the page at `gpa`. Blocks may have
    /// been dropped meanwhile; the current ones will be compared with this copy.
    pub(crate) fn keep_copy(&mut self, gpa: u64, copy: Rc<[u8]>) {
        self.blocks.ahead.insert(gpa, copy);
    }

    fn decode_ahead(&mut self, key: Key, page: &[u8]) -> Option<Rc<Block>> {
        let bytes = &page[(key.gpa % PAGE) as usize..];
        let bytes = &bytes[..bytes.len().min(OPS_MAX * INSTRUCTION_MAX)];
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
        let whole: Rc<[_]> = ops.drain(..).collect();
        self.blocks.scratch = ops;
        // A block whose first instruction crosses into another page is decoded when the guest
        // reaches it.
        if whole.is_empty() {
            return None;
        }
        let block = Rc::new(Block::new(self.blocks.place(key), whole, bytes, None));
        self.stats.blocks_decoded += 1;
        self.keep(&block);
        Some(block)
    }

    /// Call before blocks on the page of `gpa` are looked up: drops those that were decoded ahead
    /// from other bytes than memory holds now.
    #[inline]
    pub(crate) fn settle_ahead(&mut self, gpa: u64) {
        if !self.blocks.ahead.is_empty() {
            self.compare_ahead(gpa & PAGE_MASK);
        }
    }

    #[inline(never)]
    fn compare_ahead(&mut self, gpa: u64) {
        if let Some(copy) = self.blocks.ahead.remove(&gpa)
            && !self.ram.page(gpa).is_some_and(|page| page.equals(&copy))
        {
            self.drop_code(gpa, PAGE);
        }
    }
}
