//! Pretranslates code that was hot on another vCPU, such as the source of a migration.

use crate::codegen::unit::{Mode, UnitId};
use crate::exec::Cpu;
use crate::exec::block::{Block, HotBlock};
use crate::exec::code_cache::unit::Unit;
use crate::exec::views::Jit;
use crate::memory::entry_point::JumpEntry;
use crate::memory::layout::Bank;

/// Maximum number of blocks in a `HotCode` list.
const BLOCKS_MAX: usize = 1 << 16;

/// A list of a vCPU's hot blocks. Pass it to [`Jit::translate_ahead`] on the vCPU that will
/// continue the guest, to avoid a slow start.
///
/// The list holds the addresses of code and its statistics, but no host code. Its contents do not
/// affect the guest's behaviour.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HotCode {
    /// Whether the guest has used more than one PCID.
    has_spaces: bool,
    /// The hot blocks, ordered by page.
    blocks: Vec<HotBlock>,
}

impl HotCode {
    /// Returns the number of blocks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Returns whether the list is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Returns the addresses of the hot code's guest-physical pages, in ascending order.
    #[must_use]
    pub fn pages(&self) -> Vec<u64> {
        let mut pages: Vec<_> = self.blocks.iter().map(|block| block.page()).collect();
        pages.dedup();
        pages
    }
}

impl Jit {
    /// Lists the blocks that this vCPU has translated.
    #[must_use]
    pub fn hot_code(&self) -> HotCode {
        self.0.hot_code_of(|_| true)
    }

    /// Takes up to `max_blocks` blocks from `code` and translates them from the current contents of
    /// memory. Blocks that are already translated are skipped. Returns the number of new
    /// translations.
    ///
    /// Use this while the guest is still running elsewhere, on the vCPU that will be
    /// [restored](crate::Cpu::restore). Until the restore, memory may change without a call to
    /// [`memory_written`](crate::Cpu::memory_written).
    pub fn translate_ahead(&mut self, code: &mut HotCode, max_blocks: usize) -> usize {
        let rest = code.blocks.split_off(max_blocks.min(code.blocks.len()));
        let blocks = std::mem::replace(&mut code.blocks, rest);
        // Breakpoints and coverage change where blocks end, so the listed blocks would not apply.
        if !self.0.translator.is_on()
            || self.0.observers.stops.has_breakpoints()
            || self.0.observers.coverage.is_on
        {
            return 0;
        }
        let pages = blocks.chunk_by(|a, b| a.page() == b.page());
        let translated = pages.map(|blocks| self.0.translate_page(blocks)).sum();
        if code.is_empty() {
            self.0.translator.chain_all();
            if code.has_spaces {
                self.0.tlb.preallocate_tables();
            }
        }
        translated
    }
}

impl Cpu {
    /// Like `hot_code`, for the units that `is_needed` selects.
    pub(super) fn hot_code_of(&self, is_needed: impl Fn(&Unit) -> bool) -> HotCode {
        let units = self.translator.units.iter().enumerate().rev();
        let present = units.filter(|(number, unit)| {
            let (block, id) = (&unit.block, UnitId(*number as u32));
            block.is_valid()
                && block.second_page().is_none()
                && block.unit(unit.mode) == Some(id)
                && is_needed(unit)
        });
        let hot = present.flat_map(|(_, unit)| HotBlock::all(&unit.block, unit.mode));
        let mut blocks: Vec<_> = hot.take(BLOCKS_MAX).collect();
        blocks.sort_by_key(|block| block.page());
        HotCode {
            has_spaces: self.tlb.has_switched_address_space(),
            blocks,
        }
    }

    /// Translates `blocks`, which lie on one page. Returns the number of new translations.
    fn translate_page(&mut self, blocks: &[HotBlock]) -> usize {
        let gpa = blocks[0].page();
        let Some(page) = self.copy_page_for_predecode(gpa) else {
            return 0;
        };
        let translated = blocks
            .iter()
            .map(|hot| self.pretranslate_block(*hot, &page));
        let translated = translated.filter(Option::is_some).count();
        self.store_predecode_copy(gpa, page);
        translated
    }

    fn pretranslate_block(&mut self, hot: HotBlock, page: &[u8]) -> Option<UnitId> {
        let mode = hot.mode()?;
        let block = self.predecoded_block(hot, mode, page)?;
        if block.unit(mode).is_some() || !fits_code_segment(&block, mode) || block.is_rejected.get()
        {
            return None;
        }
        let unit = self.install_unit(&block, (mode, false), fetch_bank(mode))?;
        let (entry, frame) = (block.entry(), &mut self.tlb.frame);
        let cached: Option<JumpEntry> = frame.jump(mode.index(), entry);
        if cached.is_none() {
            frame.insert_jump(
                mode.index(),
                entry,
                self.translator.code.checked_entry(unit),
            );
            if let Some(code) = self.translator.code.call_entry(unit) {
                frame.insert_jump(mode.index(), entry, code);
            }
        }
        Some(unit)
    }
}

/// Returns whether all of `block` is inside the code segment.
pub(super) fn fits_code_segment(block: &Block, mode: Mode) -> bool {
    let last = block.rip().checked_add(block.len() as u64 - 1);
    last.is_some_and(|last| last <= mode.last_ip())
}

/// Returns the TLB bank that instruction fetches use in `mode`.
fn fetch_bank(mode: Mode) -> Bank {
    match mode.bank() {
        bank if bank == Bank::Supervisor as u8 || bank == Bank::SupervisorAc as u8 => {
            Bank::Supervisor
        }
        _ => Bank::User,
    }
}
