//! Blocks of decoded guest instructions. A block is indexed by the physical and linear address of
//! its page, and is dropped when its bytes change.

mod cache;
mod data_gaps;
mod external_writes;
mod image;
mod invalidate;
mod lazy_decode;
mod lookup;
mod lookup_cache;
mod native_pages;
mod observed;
mod ops;
mod predecode;
mod relocate;
mod remainder;
mod stored;
mod superblock;
mod trace;
mod trim;

use std::cell::{Cell, OnceCell};
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::rc::Rc;

use super::op::Op;
use crate::codegen::hooks::CodeHooks;
use crate::codegen::translation_key::CachedTemplate;
use crate::codegen::unit::{Mode, UnitId, VARIANT_COUNT};
use crate::cpu::cpuid::Vendor;
use crate::cpu::segment::CS;
use crate::exec::Cpu;
use crate::exec::events::EVENT_STOP;
use crate::memory::pages::{PAGE, PAGE_MASK};
pub(crate) use cache::BlockCache;
pub(crate) use image::MappedPage;
use ops::Ops;
pub(crate) use predecode::HotBlock;

/// Maximum number of instructions in a block. This limits how much code one write invalidates.
pub(crate) const OPS_MAX: usize = 48;
/// The cache is flushed when it holds this many blocks or this many code pages. This bounds the
/// host memory that a guest can consume.
const BLOCKS_MAX: usize = 1 << 19;
/// Number of times that a block must run before its branch profile is trusted.
const PROFILE_MIN_RUNS: u32 = 2;
/// Most blocks are at most this many bytes long.
const TYPICAL_BLOCK_BYTES: usize = 128;
/// The end of the user half of the address space.
const USER_SPACE_END: u64 = 1 << 47;
/// The longest instruction. Intel SDM volume 2, 2.3.11.
pub(crate) const INSTRUCTION_MAX: usize = 15;

/// A sequence of decoded instructions that ends at an unconditional transfer or a page boundary. A
/// [`superblock`] consists of several such sequences.
pub(crate) struct Block {
    pub(crate) page: Rc<MappedPage>,
    /// Page offset of the block's first instruction.
    offset: u16,
    pub(crate) ops: Ops,
    /// The next page, if the block crosses a page boundary. Such a block has only one instruction.
    second_page: Option<Rc<MappedPage>>,
    valid: Cell<bool>,
    /// The hooks that the block calls. A change of hooks drops the affected blocks.
    pub(crate) hooks: Cell<CodeHooks>,
    /// Number of times that the block was looked up for execution.
    execution_count: Cell<u32>,
    /// Value of `execution_count` at the latest [`BlockCache::evict_cold`].
    count_at_last_sweep: Cell<u32>,
    /// Bitmap of the instructions that often trap (access MMIO or write to a code page). Translated
    /// code calls the interpreter for them.
    trapping: Cell<u64>,
    /// Bitmap of the branches that the interpreter has seen taken.
    taken_branches: Cell<u64>,
    /// How many of the block's instructions the interpreter has ever reached.
    reached: Cell<u8>,
    /// The block's translations, indexed by the variant of their [`crate::codegen::unit::Mode`].
    units: [UnitCell; VARIANT_COUNT],
    /// The fallback translation, in which every memory access has its own TLB check.
    unshared: UnitCell,
    /// The block is cold, and only decoded up to its first branch: see [`lazy_decode`].
    is_short: Cell<bool>,
    /// The block is a [`trace`].
    pub(crate) is_trace: bool,
    /// The block has been the target of a call.
    is_call_target: Cell<bool>,
    /// The host code checker rejected this block's translation, so the block is not translated
    /// again.
    pub(crate) is_rejected: Cell<bool>,
    /// Whether the block was copied from a block with the same bytes at another linear address.
    is_moved: bool,
    /// Whether the block's boundaries and branch profile were loaded from a [stored] translation.
    pub(crate) is_loaded: bool,
    /// A relocatable template, to instantiate when these bytes are mapped at another address.
    relocatable: OnceCell<Rc<CachedTemplate>>,
}

/// An `Option<UnitId>` packed into four bytes. [`NO_UNIT`] represents `None`.
struct UnitCell(Cell<u32>);

const NO_UNIT: u32 = u32::MAX;

impl UnitCell {
    const fn new() -> Self {
        Self(Cell::new(NO_UNIT))
    }

    fn get(&self) -> Option<UnitId> {
        let number = self.0.get();
        (number != NO_UNIT).then_some(UnitId(number))
    }

    fn set(&self, unit: Option<UnitId>) {
        self.0.set(unit.map_or(NO_UNIT, |unit| unit.0));
    }
}

/// Identifies a block by its physical and linear address, CS base and code size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Key {
    gpa: u64,
    linear: u64,
    /// The base of the code segment.
    base: u64,
    code_bits: u8,
}

impl Hash for Key {
    /// Folds the fields into one word before hashing, because page lookups are frequent.
    fn hash<H: Hasher>(&self, state: &mut H) {
        let page = self.linear ^ self.gpa.rotate_left(24);
        state.write_u64(page ^ self.base << 12 ^ u64::from(self.code_bits));
    }
}

impl Key {
    /// Returns whether the code can be reused at another linear address. Only 64-bit code in the
    /// user half of the address space qualifies.
    fn can_move(&self) -> bool {
        self.code_bits == 64 && self.linear < USER_SPACE_END
    }

    fn rip(&self) -> u64 {
        match self.code_bits {
            64 => self.linear,
            _ => self.linear.wrapping_sub(self.base) & 0xffff_ffff,
        }
    }

    /// Returns the key of the first byte on the page.
    fn of_page(self) -> Self {
        Self {
            gpa: self.gpa & PAGE_MASK,
            linear: self.linear & PAGE_MASK,
            ..self
        }
    }

    /// Returns the offset from the start of the page.
    fn offset(&self) -> u16 {
        (self.gpa % PAGE) as u16
    }
}

impl Block {
    /// Creates a block from `ops`, which must have been decoded from the start of `bytes`.
    fn new(
        vendor: Vendor,
        (page, offset): (Rc<MappedPage>, u16),
        ops: Rc<[Op]>,
        bytes: &[u8],
        second_page: Option<Rc<MappedPage>>,
    ) -> Self {
        Self::with_ops(
            (page, offset),
            Ops::new(ops, bytes, offset, vendor),
            second_page,
        )
    }

    fn with_ops(
        (page, offset): (Rc<MappedPage>, u16),
        ops: Ops,
        second_page: Option<Rc<MappedPage>>,
    ) -> Self {
        if let Some(second) = &second_page {
            page.join(second);
        }
        Self {
            page,
            offset,
            ops,
            second_page,
            valid: Cell::new(true),
            hooks: Cell::default(),
            execution_count: Cell::new(0),
            count_at_last_sweep: Cell::new(0),
            trapping: Cell::new(0),
            taken_branches: Cell::new(0),
            reached: Cell::new(0),
            units: [const { UnitCell::new() }; VARIANT_COUNT],
            unshared: UnitCell::new(),
            is_short: Cell::new(false),
            is_trace: false,
            is_call_target: Cell::new(false),
            is_rejected: Cell::new(false),
            is_moved: false,
            is_loaded: false,
            relocatable: OnceCell::new(),
        }
    }

    /// Copies this block to `page`, which maps the same bytes at another linear address. The copy
    /// starts with the given `execution_count`.
    fn clone_to_page(&self, page: Rc<MappedPage>, execution_count: u32) -> Self {
        Self {
            execution_count: Cell::new(execution_count),
            trapping: self.trapping.clone(),
            taken_branches: self.taken_branches.clone(),
            reached: self.reached.clone(),
            is_short: self.is_short.clone(),
            is_trace: self.is_trace,
            is_call_target: self.is_call_target.clone(),
            is_moved: true,
            relocatable: self.relocatable.clone(),
            ..Self::with_ops((page, self.offset), self.ops.clone(), None)
        }
    }

    /// Returns a longer or shorter version of this block that consists of `ops`. The new block
    /// inherits the execution statistics.
    fn with_end(&self, ops: Rc<[Op]>, bytes: &[u8]) -> Self {
        Self {
            execution_count: self.execution_count.clone(),
            trapping: self.trapping.clone(),
            taken_branches: self.taken_branches.clone(),
            reached: self.reached.clone(),
            is_call_target: self.is_call_target.clone(),
            is_moved: self.is_moved,
            ..Self::new(
                self.ops.vendor,
                (Rc::clone(&self.page), self.offset),
                ops,
                bytes,
                None,
            )
        }
    }

    fn key(&self) -> Key {
        self.page.key(self.offset)
    }

    /// Returns the linear address of the block's first instruction.
    pub(crate) fn linear(&self) -> u64 {
        self.page.linear() + u64::from(self.offset)
    }

    /// Returns the distance from the block's start to the start of instruction `op`.
    pub(crate) fn start(&self, op: usize) -> u64 {
        // Sign-extend: a superblock can contain instructions that precede its entry.
        i64::from(self.ops[op].start.cast_signed()).cast_unsigned()
    }

    /// Returns the RIP of the block's first instruction.
    pub(crate) fn rip(&self) -> u64 {
        self.key().rip()
    }

    /// Returns the jump cache's key for jumps to the block's first instruction.
    pub(crate) fn entry(&self) -> u64 {
        self.entry_at(self.rip())
    }

    /// Returns the jump cache's key for jumps to `rip` in the block's code segment.
    pub(crate) fn entry_at(&self, rip: u64) -> u64 {
        entry(self.page.base(), rip)
    }

    pub(crate) fn gpa(&self) -> u64 {
        self.page.gpa() + u64::from(self.offset)
    }

    pub(crate) fn len(&self) -> usize {
        self.ops.bytes.len()
    }

    /// Returns the size in bytes of one or more instructions that are adjacent in memory.
    pub(crate) fn size_of(&self, ops: Range<usize>) -> usize {
        let (first, last) = (&self.ops[ops.start], &self.ops[ops.end - 1]);
        usize::from(last.start.wrapping_sub(first.start)) + usize::from(last.len)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.ops.bytes
    }

    /// Returns the physical address of the second page, if the block crosses a page boundary.
    pub(crate) fn second_page(&self) -> Option<u64> {
        self.second_page.as_ref().map(|page| page.gpa())
    }

    /// Returns the mapping of the block's second page, if it crosses a page boundary.
    pub(crate) fn second_page_mapping(&self) -> Option<&MappedPage> {
        self.second_page.as_deref()
    }

    /// Returns the number of the block's bytes that lie in its first page.
    pub(crate) fn len_in_first_page(&self) -> u64 {
        (self.len() as u64).min(PAGE - u64::from(self.offset))
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.valid.get()
    }

    /// Returns the number of times that the block was looked up for execution.
    pub(crate) fn execution_count(&self) -> u32 {
        self.execution_count.get()
    }

    /// Increments the block's execution count. Returns the previous count.
    pub(crate) fn count_execution(&self) -> u32 {
        self.execution_count
            .replace(self.execution_count.get().saturating_add(1))
    }

    pub(crate) fn unit(&self, mode: Mode) -> Option<UnitId> {
        self.units[mode.variant()].get()
    }

    pub(crate) fn set_unit(&self, mode: Mode, unit: Option<UnitId>) {
        self.units[mode.variant()].set(unit);
    }

    /// Returns whether instruction `op` traps so often that translated code calls the interpreter
    /// for it.
    pub(crate) fn is_trapping(&self, op: usize) -> bool {
        self.trapping.get() >> op & 1 != 0
    }

    pub(crate) fn set_trapping(&self, op: usize, trapping: bool) {
        let others = self.trapping.get() & !(1 << op);
        self.trapping.set(others | u64::from(trapping) << op);
    }

    /// Returns the bitmap of the instructions for which [`is_trapping`](Self::is_trapping) holds.
    pub(crate) fn trapping(&self) -> u64 {
        self.trapping.get()
    }

    /// Records that the interpreter has run `done` of the block's instructions and continued at
    /// `rip`.
    #[inline]
    pub(crate) fn record_exit(&self, done: usize, rip: u64) {
        let last = done.wrapping_sub(1);
        let Some(op) = self.ops.get(last) else {
            return;
        };
        let next = (self.rip())
            .wrapping_add(self.start(last))
            .wrapping_add(op.len.into());
        let has_branched = rip != next;
        if has_branched {
            self.taken_branches
                .set(self.taken_branches.get() | 1 << last);
        }
        let reached = done + usize::from(!has_branched);
        self.reached.set(self.reached.get().max(reached as u8));
    }

    /// Records that the block has been the target of a call.
    pub(crate) fn mark_call_target(&self) {
        self.is_call_target.set(true);
    }

    /// Returns whether the block has been the target of a call.
    pub(crate) fn is_call_target(&self) -> bool {
        self.is_call_target.get()
    }

    /// Returns the bitmap of the branches that were seen taken, or all ones if the block has too
    /// few runs for a profile.
    pub(crate) fn taken(&self) -> u64 {
        if self.execution_count.get() < PROFILE_MIN_RUNS {
            return u64::MAX;
        }
        self.taken_branches.get()
    }

    /// Returns whether the block was copied from another linear address, and so is likely to move
    /// again.
    pub(crate) fn is_moved(&self) -> bool {
        self.is_moved
    }

    /// Returns the block's relocatable host code, if it was translated at another linear address.
    pub(crate) fn relocatable(&self) -> Option<&CachedTemplate> {
        self.relocatable.get().map(Rc::as_ref)
    }

    /// Stores relocatable host code for the block, unless it already has some.
    pub(crate) fn set_relocatable(&self, pattern: CachedTemplate) {
        self.relocatable.get_or_init(|| Rc::new(pattern));
    }

    /// Returns the block's translation for `mode`. If `is_unshared` is set, returns the fallback
    /// translation instead, in which each access has its own TLB check. All modes share one
    /// fallback slot, so the caller must check the fallback's mode.
    pub(crate) fn unit_of_kind(&self, mode: Mode, is_unshared: bool) -> Option<UnitId> {
        match is_unshared {
            true => self.unshared.get(),
            false => self.unit(mode),
        }
    }

    pub(crate) fn set_unshared_unit(&self, unit: Option<UnitId>) {
        self.unshared.set(unit);
    }

    pub(crate) fn units(&self) -> impl Iterator<Item = UnitId> {
        self.units
            .iter()
            .chain([&self.unshared])
            .filter_map(UnitCell::get)
    }

    fn overlaps(&self, gpa: u64, len: u64) -> bool {
        let page = self.page.gpa();
        let in_first = self.len_in_first_page();
        let first = self
            .ranges()
            .any(|(start, bytes)| page + start < gpa + len && gpa < page + start + bytes);
        let second = self
            .second_page()
            .is_some_and(|page| gpa < page + (self.len() as u64 - in_first) && page < gpa + len);
        first || second
    }
}

impl Cpu {
    fn insert_block(&mut self, block: &Rc<Block>) {
        // Only pages without hooks are loaded from the store.
        if self.observers.hooks.has_code_hooks() && !block.is_loaded {
            block.hooks.set(self.observers.hooks.of_block(block));
        }
        if self.blocks.is_full() {
            self.flush_code();
            // The flush has also unregistered the new block's pages.
            let pages = [Some(&block.page), block.second_page.as_ref()];
            pages
                .into_iter()
                .flatten()
                .for_each(|page| self.blocks.register_page(page));
        }
        self.blocks.added_since_sweep += usize::from(!block.is_loaded);
        if self.blocks.is_sweep_due() && self.translator.is_on() {
            self.blocks.evict_cold();
        }
        for page in [Some(block.gpa()), block.second_page()]
            .into_iter()
            .flatten()
        {
            if !self.blocks.has_code(page) {
                // Writes must take the slow path from now on, to detect self-modifying code.
                self.tlb.protect(page);
                let page = page & !(PAGE - 1);
                self.user.record_change(|changes| changes.code.push(page));
            }
        }
        if let Some(replaced) = self.blocks.insert(Rc::clone(block)) {
            for unit in replaced.units() {
                self.translator.detach(&mut self.tlb.frame, unit);
            }
        }
        self.tlb.close_windows();
        self.copy_code(block);
        self.stop_if_sync_needed();
    }

    /// Returns whether the instruction of `len` bytes at RIP lies inside the code segment.
    pub(crate) fn within_code_segment(&self, len: u8) -> bool {
        self.derived.code_bits == 64
            || self.system.seg[usize::from(CS)].contains(self.rip, usize::from(len))
    }

    /// Returns whether the whole block lies inside the code segment, so that its instructions need
    /// no checks of their own.
    pub(crate) fn block_within_code_segment(&self, block: &Block) -> bool {
        self.derived.code_bits == 64
            || u64::from(self.system.seg[usize::from(CS)].limit)
                >= self.rip.saturating_add(block.len() as u64) - 1
    }

    /// Ends the run after this instruction if other processors must be notified of newly decoded
    /// code first.
    fn stop_if_sync_needed(&mut self) {
        if self.blocks.needs_sync() {
            self.events |= EVENT_STOP;
        }
    }
}

/// Builds a jump cache key from the instruction pointer and the CS base. The base occupies the
/// upper 32 bits and is 0 in 64-bit code.
pub(crate) fn entry(base: u64, rip: u64) -> u64 {
    base << 32 | rip
}
