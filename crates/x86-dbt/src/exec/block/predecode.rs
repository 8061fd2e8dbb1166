//! Predecodes blocks that were hot on another vCPU, such as the source of a migration.
//!
//! Guest memory may still change without notification while it is being migrated. So blocks are
//! decoded from a copy of each page, which is compared with memory when the guest first executes
//! the page.

use std::ops::Range;
use std::rc::Rc;

use super::{Block, INSTRUCTION_MAX, Key, OPS_MAX};
use crate::codegen::unit::{CodeModel, Mode};
use crate::exec::{Cpu, decode};
use crate::memory::pages::{PAGE, PAGE_MASK};

/// The location and execution profile of a block that another vCPU has translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(from = "Packed", into = "Packed")
)]
pub(crate) struct HotBlock {
    /// The guest-physical page address, with the [`Mode`] packed into its low bits.
    page: u64,
    linear: u64,
    /// The base of the code segment.
    base: u64,
    /// Bitmap of the instructions that trap.
    trapping: u64,
    /// Bitmap of the taken branches. The upper bits hold the instruction count, starting at
    /// [`LENGTH_SHIFT`], and the [`CALL_TARGET_BIT`] flag. Data from older versions contains only
    /// the bitmap.
    taken: u64,
}

/// The bit of [`HotBlock::taken`] at which the number of instructions begins.
const LENGTH_SHIFT: u32 = 56;
const _: () =
    assert!(OPS_MAX <= LENGTH_SHIFT as usize && OPS_MAX < 1 << (CALL_TARGET_BIT - LENGTH_SHIFT));
/// The bit of [`HotBlock::taken`] that marks the block as a call target.
const CALL_TARGET_BIT: u32 = 62;

/// The serialized form of `HotBlock`. It is a tuple because field names would double the size of a
/// list with thousands of blocks.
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
    /// Returns an entry for each [part](Block::parts) of `block`.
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
                | (length as u64) << LENGTH_SHIFT
                | u64::from(block.is_call_target() && first == 0) << CALL_TARGET_BIT,
        }
    }

    /// Returns the address of the block's guest-physical page.
    pub(crate) fn page(self) -> u64 {
        self.page & PAGE_MASK
    }

    pub(crate) fn mode(self) -> Option<Mode> {
        Mode::from_number(self.page & !PAGE_MASK)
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
    /// Finds or decodes the block that `hot` describes, using the copy in
    /// [`page`](Self::copy_page_for_predecode). Returns `None` if the address is invalid or the
    /// block crosses a page boundary.
    pub(crate) fn predecoded_block(
        &mut self,
        hot: HotBlock,
        mode: Mode,
        page: &[u8],
    ) -> Option<Rc<Block>> {
        // `hot` is untrusted. An invalid address could collide with a valid one in the jump cache.
        let is_valid_address = match mode.code_model() {
            CodeModel::Long => hot.base == 0 && self.is_canonical_base(hot.linear),
            CodeModel::Flat => hot.base == 0 && hot.linear >> 32 == 0,
            CodeModel::Segmented32 | CodeModel::Segmented16 => (hot.base | hot.linear) >> 32 == 0,
        };
        if !is_valid_address {
            return None;
        }
        let key = hot.key(mode);
        let cached = self.blocks.find(key).map(Rc::clone);
        let block = cached
            .or_else(|| self.clone_aliased_block(key))
            .filter(|block| !block.is_short.get() && !block.is_superblock())
            .or_else(|| self.predecode(key, page))?;
        if block.second_page.is_some() {
            return None;
        }
        let length =
            (hot.taken >> LENGTH_SHIFT) as usize & ((1 << (CALL_TARGET_BIT - LENGTH_SHIFT)) - 1);
        let shorter = (length > 0)
            .then(|| self.truncate_block(&block, length))
            .flatten();
        let block = shorter.unwrap_or(block);
        // The block is known to be hot, so set its count above every threshold.
        block.execution_count.set(u32::MAX);
        block.trapping.set(hot.trapping);
        block.taken_branches.set(hot.taken);
        if hot.taken >> CALL_TARGET_BIT & 1 != 0 {
            block.mark_call_target();
        }
        Some(block)
    }

    /// Returns a copy of the page at `gpa`, as it is in memory now. Blocks decoded from an older
    /// copy are dropped. Returns `None` for a page of zeroes, which has not been transferred yet.
    pub(crate) fn copy_page_for_predecode(&mut self, gpa: u64) -> Option<Rc<[u8]>> {
        let host = self.ram.page(gpa)?;
        if let Some(copy) = self.blocks.predecode_copies.get(&gpa) {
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

    /// Stores the page copy from which blocks were predecoded, for later validation. Call this
    /// after decoding, which may flush the block cache.
    pub(crate) fn store_predecode_copy(&mut self, gpa: u64, copy: Rc<[u8]>) {
        self.blocks.predecode_copies.insert(gpa, copy);
    }

    fn predecode(&mut self, key: Key, page: &[u8]) -> Option<Rc<Block>> {
        let bytes = &page[(key.gpa % PAGE) as usize..];
        let bytes = &bytes[..bytes.len().min(OPS_MAX * INSTRUCTION_MAX)];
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
        let decoded_ops: Rc<[_]> = ops.drain(..).collect();
        self.blocks.scratch = ops;
        // A block whose first instruction crosses into another page is decoded when the guest
        // reaches it.
        if decoded_ops.is_empty() {
            return None;
        }
        let block = Rc::new(Block::new(
            self.cpuid.vendor(),
            self.blocks.page_and_offset(key),
            decoded_ops,
            bytes,
            None,
        ));
        self.stats.blocks_decoded += 1;
        self.insert_block(&block);
        Some(block)
    }

    /// Drops the predecoded blocks of `gpa`'s page if memory has changed. Call this before looking
    /// up blocks there.
    #[inline]
    pub(crate) fn validate_predecoded(&mut self, gpa: u64) {
        if !self.blocks.predecode_copies.is_empty() {
            self.validate_predecoded_page(gpa & PAGE_MASK);
        }
    }

    #[inline(never)]
    fn validate_predecoded_page(&mut self, gpa: u64) {
        if let Some(copy) = self.blocks.predecode_copies.remove(&gpa)
            && !self.ram.page(gpa).is_some_and(|page| page.equals(&copy))
        {
            self.drop_code(gpa, PAGE);
        }
    }
}
