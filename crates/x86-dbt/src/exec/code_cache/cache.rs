//! The code cache: lookup and invalidation of translations.

use std::io;
use std::rc::Rc;

use super::hot_units::HotUnits;
use super::links::Link;
use super::unit::Unit;
use super::{ALIAS_THRESHOLD, THRESHOLD, TranslatorCounters, profiling};
use crate::check::{CodeCache, Level2};
use crate::codegen::lower::{Lowering, Policy};
use crate::codegen::lowered::{ListingMark, LoweredBlock};
use crate::codegen::translation_key::CachedTemplate;
use crate::codegen::treatment::Treatment;
use crate::codegen::unit::{Mode, UnitId};
use crate::exec::block::Block;
use crate::host::arena::Arena;
use crate::memory::frame::Frame;
use crate::memory::layout::UnitPages;
use crate::memory::ram::Ram;
use crate::store::TranslationStore;

/// Minimum and maximum size of the code cache. GCC's compiler alone needs 100 MiB.
const ARENA_BYTES: [u64; 2] = [256 << 20, 512 << 20];
/// While a profiler is attached, a flush reuses host addresses only if fewer than this many bytes
/// are free.
const PROFILING_RESERVE: usize = 32 << 20;
/// Number of times that an instruction must trap, or not trap, before its translation changes.
const TRAP_STREAK_THRESHOLD: u8 = 32;

pub(crate) struct Translator {
    /// Number of times that a block is interpreted before it is translated.
    pub(crate) threshold: Option<u32>,
    /// Whether translated code must check if PAUSE ends the run or is intercepted.
    pub(crate) has_pause_checks: bool,
    /// Whether translated code counts coverage edges.
    pub(crate) counts_edges: bool,
    /// Some pages are only aligned to 16 bytes on the host. Translated code tests the host address,
    /// so it cannot check an operand that needs more.
    pub(crate) has_unaligned_pages: bool,
    /// Whether to omit the edge counters, because `counts_edges` is set only to enable block hooks.
    pub(crate) omits_edge_counters: bool,
    /// Whether other vCPUs run in parallel with this vCPU.
    pub(crate) is_parallel: bool,
    /// The vCPU decodes VEX-encoded instructions.
    pub(crate) has_vex: bool,
    /// The vCPU decodes branches as AMD does.
    pub(crate) is_amd: bool,
    pub(crate) store: Option<TranslationStore>,
    /// Reusable buffer for reading records from the translation store.
    pub(crate) record: Vec<u8>,
    /// The block last loaded from the store, and its host code, which is not installed yet.
    pub(crate) loaded: Option<(Rc<Block>, CachedTemplate)>,
    pub(crate) code: CodeCache,
    pub(crate) units: Vec<Unit>,
    pub(crate) links: Vec<Link>,
    /// At least one unit has been relocated.
    pub(crate) has_moved: bool,
    /// Number of units at the latest [`chain_all`](Self::chain_all).
    pub(crate) units_at_last_chaining: usize,
    /// The index of the link through which translated code last exited. If a unit's entry check
    /// failed instead, this is `ENTRY_CHECK_FAILED` plus the unit's ID.
    pub(crate) pending: Option<u32>,
    /// The tick count at which the instruction budget runs out.
    pub(crate) end: u64,
    /// Translated code exited from an interpreter call, so the `Cpu` already has the current state.
    pub(crate) simulated: bool,
    pub(crate) hot_units: HotUnits,
    pub(crate) stats: TranslatorCounters,
    /// Number of units that the checker has rejected.
    pub(crate) rejected: u64,
    /// For tests: the unit at this linear address gets code that the checker rejects.
    pub(crate) address_to_corrupt: Option<u64>,
    /// Number of blocks translated from 16-, 32- and 64-bit code, respectively.
    pub(crate) units_by_width: [u64; 3],
}

impl Translator {
    /// Creates a translator. The code cache scales with the size of `ram`, because a larger guest
    /// can hold more programs.
    pub(crate) fn new(ram: &Ram) -> io::Result<Self> {
        let [minimum, maximum] = ARENA_BYTES;
        let new_arena = match profiling::has_listener() {
            true => Arena::anonymous,
            false => Arena::new,
        };
        Ok(Self {
            threshold: Some(THRESHOLD),
            has_pause_checks: false,
            counts_edges: false,
            omits_edge_counters: false,
            has_unaligned_pages: false,
            is_parallel: ram.is_parallel(),
            has_vex: false,
            is_amd: false,
            store: None,
            record: Vec::new(),
            loaded: None,
            code: CodeCache::new(
                new_arena((ram.size() / 4).clamp(minimum, maximum) as usize)?,
                Level2::for_guest(ram.size()),
            ),
            units: Vec::new(),
            links: Vec::new(),
            has_moved: false,
            rejected: 0,
            address_to_corrupt: None,
            units_at_last_chaining: 0,
            pending: None,
            end: 0,
            simulated: false,
            hot_units: HotUnits::default(),
            stats: TranslatorCounters::default(),
            units_by_width: [0; 3],
        })
    }

    /// Returns whether blocks that run often are translated.
    pub(crate) fn is_on(&self) -> bool {
        self.threshold.is_some()
    }

    /// Returns whether blocks are interpreted at least `runs` times before they are translated.
    pub(crate) fn has_threshold_at_least(&self, runs: u32) -> bool {
        self.threshold.is_some_and(|threshold| threshold >= runs)
    }

    /// Returns the initial execution count for a copy of a block that has run `runs` times at
    /// another linear address.
    pub(crate) fn initial_execution_count(&self, runs: u32) -> u32 {
        let threshold = self.threshold.unwrap_or_default();
        runs.min(threshold.saturating_sub(ALIAS_THRESHOLD))
    }

    /// Makes `unit` unreachable, because its guest code has changed.
    pub(crate) fn detach(&mut self, frame: &mut Frame, unit: UnitId) {
        self.units[unit.0 as usize].unregister(frame);
        self.unchain(unit);
    }

    /// Records whether instruction `op` trapped when the interpreter ran it, that is, accessed a
    /// device or a write-tracked page.
    ///
    /// After many consecutive traps, the block is retranslated to call the interpreter for this
    /// instruction. Many consecutive executions without a trap reverse that decision.
    #[inline(always)]
    pub(crate) fn adapt_to_traps(
        &mut self,
        frame: &mut Frame,
        unit: UnitId,
        op: usize,
        trapped: bool,
    ) {
        // The interpreter may have dropped the unit.
        let Some(entry) = self.units.get_mut(unit.0 as usize) else {
            return;
        };
        self.stats.simulated_trapped += u64::from(trapped);
        if trapped != entry.block.is_trapping(op) {
            self.count_misprediction(frame, unit, op, !trapped);
        } else if let Some(streak) = entry.trap_streaks.get_mut(op) {
            *streak = 0;
        }
    }

    /// Switches only after a streak of mispredictions, to avoid oscillating between translations.
    #[cold]
    fn count_misprediction(&mut self, frame: &mut Frame, unit: UnitId, op: usize, trapping: bool) {
        let entry = &mut self.units[unit.0 as usize];
        entry.trap_streaks.resize(entry.block.ops.len(), 0);
        let Some(trap_streaks) = entry.trap_streaks.get_mut(op) else {
            return;
        };
        *trap_streaks += 1;
        if *trap_streaks < TRAP_STREAK_THRESHOLD {
            return;
        }
        *trap_streaks = 0;
        entry.block.set_trapping(op, !trapping);
        if trapping {
            self.stats.cooled += 1;
        } else {
            self.stats.adapted += 1;
        }
        self.detach(frame, unit);
    }

    /// Records that `unit` needed the interpreter to write to data on a page with code. If that
    /// happens often, its block is retranslated so that it can use write windows.
    pub(crate) fn adapt_to_store_beside_code(&mut self, frame: &mut Frame, unit: UnitId) {
        let entry = self.units.get_mut(unit.0 as usize);
        if let Some(entry) = entry.filter(|entry| entry.has_write_pins && entry.is_current(unit)) {
            entry.stores_beside_code += 1;
            if entry.stores_beside_code == TRAP_STREAK_THRESHOLD {
                entry.block.mark_stores_beside_code();
                self.detach(frame, unit);
            }
        }
    }

    /// Drops all translations.
    pub(crate) fn reset(&mut self, frame: &mut Frame) {
        for unit in std::mem::take(&mut self.units) {
            unit.unregister(frame);
            unit.block.page.units().borrow_mut().clear();
        }
        frame.flush_return_caches(u32::MAX);
        self.links.clear();
        self.has_moved = false;
        self.units_at_last_chaining = 0;
        self.pending = None;
        // A perf map has one name for each address, so addresses are reused as late as possible.
        let is_full = self.code.room(PROFILING_RESERVE, 0).is_none();
        self.code.clear(is_full || !profiling::has_listener());
        self.stats.resets += 1;
    }

    pub(super) fn policy(&self, is_unshared: bool) -> Policy {
        Policy {
            hot_pins: None,
            has_pause_checks: self.has_pause_checks,
            counts_edges: self.counts_edges,
            is_parallel: self.is_parallel,
            is_unshared,
        }
    }

    /// Returns the translation of `block` for `mode`, if there is one.
    pub(crate) fn find(&self, block: &Block, mode: Mode, is_unshared: bool) -> Option<UnitId> {
        let unit = block.unit_of_kind(mode, is_unshared);
        unit.filter(|unit| !is_unshared || self.units[unit.0 as usize].mode == mode)
    }

    pub(crate) fn pages(&self, unit: UnitId) -> UnitPages {
        self.units[unit.0 as usize].pages
    }

    /// Translates the block of `unit` again for a listing, with annotations that give the purpose
    /// of each piece of host code.
    pub(crate) fn lower_for_listing(
        &self,
        unit: usize,
    ) -> (LoweredBlock, Vec<ListingMark>, Vec<Treatment>) {
        let Unit {
            block,
            mode,
            is_unshared,
            ..
        } = &self.units[unit];
        let id = UnitId(unit as u32);
        let guest = self.guest_code(block, *mode, block.taken());
        let policy = self.key_for_block(block, *mode, *is_unshared).policy;
        Lowering::new(&guest, *mode, id, policy).lower_for_listing()
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::{GuestAddress, GuestMemoryMmap};

    use super::*;

    #[test]
    fn code_cache_is_a_quarter_of_ram_within_limits() {
        for (ram_mib, cache_mib) in [(2, 256), (1200, 300), (2100, 512)] {
            let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), ram_mib << 20)]);
            let translator = Translator::new(&Ram::new(memory.unwrap()).unwrap()).unwrap();
            let end = translator.code.room(0, 0).unwrap().cold;
            assert_eq!(end, cache_mib << 20);
        }
    }
}
