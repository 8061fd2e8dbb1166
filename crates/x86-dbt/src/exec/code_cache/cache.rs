//! The code cache: placement, lookup and invalidation of translations.

use std::io;
use std::rc::Rc;

use smallvec::SmallVec;

use super::links::Link;
use super::profiling;
#[cfg(debug_assertions)]
use super::relocation_check::Origin;
use super::steady_state::SteadyState;
use super::unit::Unit;
use super::{THRESHOLD, THRESHOLD_ELSEWHERE, TranslatorCounters};
use crate::arena::Arena;
use crate::check::{CodeCache, Level2, Violation};
use crate::codegen::entry_check::{Entries, with_entry_check};
use crate::codegen::lower::{Lowering, Policy};
use crate::codegen::lowered::{Lowered, Mark};
use crate::codegen::relocation::{self, Conditions, Relocatable};
use crate::codegen::site::Site;
use crate::codegen::split::Split;
use crate::codegen::treatment::Treatment;
use crate::codegen::unit::{Mode, UnitId};
use crate::exec::block::Block;
use crate::exec::hooks::HookedRanges;
use crate::memory::frame::Frame;
use crate::memory::layout::UnitPages;
use crate::memory::ram::Ram;

/// Size of host code at which all of it is dropped: the least and the greatest value. GCC's
/// compiler alone needs 100 MiB.
const ARENA_BYTES: [u64; 2] = [256 << 20, 512 << 20];
/// With less free space, a reset reuses addresses even while a profiler listens.
const PROFILING_RESERVE: usize = 32 << 20;
/// Maximum number of links before all code is dropped, as their numbers are part of the code.
const LINKS_MAX: usize = 1 << 22;
/// Number of times that an instruction must trap, or not trap, before its translation changes.
const ADAPT_AFTER: u8 = 32;

pub(crate) struct Translator {
    /// Number of times that a block is interpreted before it is translated.
    pub(crate) threshold: Option<u32>,
    /// PAUSE may end a run, or be intercepted.
    pub(crate) has_waits: bool,
    /// Units count coverage edges.
    pub(crate) counts_edges: bool,
    /// Units that start here call the block hook. Needs `counts_edges`.
    pub(crate) hooked_blocks: HookedRanges,
    /// `counts_edges` is set only for the block hooks.
    pub(crate) omits_edge_counters: bool,
    /// Other processors run at the same time.
    pub(crate) is_parallel: bool,
    pub(crate) code: CodeCache,
    pub(crate) units: Vec<Unit>,
    pub(crate) links: Vec<Link>,
    /// At least one unit has been relocated.
    pub(crate) has_moved: bool,
    /// Number of units at the latest [`chain_all`](Self::chain_all).
    pub(crate) all_chained: usize,
    /// The link through which translated code last exited, or [`ENTRY_CHECK_FAILED`] plus the unit
    /// whose entry check was closed.
    pub(crate) pending: Option<u32>,
    /// The tick at which the budget ends.
    pub(crate) end: u64,
    /// Translated code was left by a simulated instruction: the whole state is in the `Cpu`.
    pub(crate) simulated: bool,
    pub(crate) steady_state: SteadyState,
    pub(crate) stats: TranslatorCounters,
    /// Number of units that the checker has rejected.
    pub(crate) rejected: u64,
    /// For tests: the unit at this linear address gets code that the checker rejects.
    pub(crate) corrupted: Option<u64>,
    /// Units of 16-, 32- and 64-bit code.
    pub(crate) by_width: [u64; 3],
}

impl Translator {
    /// Creates a translator whose code cache is sized by `ram`: a guest that can hold more programs
    /// gets more space for their code.
    pub(crate) fn new(ram: &Ram) -> io::Result<Self> {
        let [least, most] = ARENA_BYTES;
        let new_arena = match profiling::has_listener() {
            true => Arena::anonymous,
            false => Arena::new,
        };
        Ok(Self {
            threshold: Some(THRESHOLD),
            has_waits: false,
            counts_edges: false,
            omits_edge_counters: false,
            hooked_blocks: HookedRanges::default(),
            is_parallel: ram.is_parallel(),
            code: CodeCache::new(
                new_arena((ram.size() / 4).clamp(least, most) as usize)?,
                Level2::for_guest(ram.size()),
            ),
            units: Vec::new(),
            links: Vec::new(),
            has_moved: false,
            rejected: 0,
            corrupted: None,
            all_chained: 0,
            pending: None,
            end: 0,
            simulated: false,
            steady_state: SteadyState::default(),
            stats: TranslatorCounters::default(),
            by_width: [0; 3],
        })
    }

    /// Whether blocks that run often are translated.
    pub(crate) fn is_on(&self) -> bool {
        self.threshold.is_some()
    }

    /// Whether blocks are interpreted at least `runs` times before they are translated.
    pub(crate) fn waits_for(&self, runs: u32) -> bool {
        self.threshold.is_some_and(|threshold| threshold >= runs)
    }

    /// The number of runs with which a block starts if it ran `runs` times at another linear
    /// address.
    pub(crate) fn head_start(&self, runs: u32) -> u32 {
        let threshold = self.threshold.unwrap_or_default();
        runs.min(threshold.saturating_sub(THRESHOLD_ELSEWHERE))
    }

    /// Makes `unit` unreachable, because its guest code has changed.
    pub(crate) fn detach(&mut self, frame: &mut Frame, unit: UnitId) {
        self.units[unit.0 as usize].forget(frame);
        self.unchain(unit);
    }

    /// Records whether instruction `op` has trapped (accessed a device or a traced page) when the
    /// interpreter ran it. An instruction that often traps is left to the interpreter from the next
    /// translation on, until it often does not.
    pub(crate) fn adapt(&mut self, frame: &mut Frame, unit: UnitId, op: usize, trapped: bool) {
        // The interpreter may have dropped the unit.
        let Some(here) = self.units.get_mut(unit.0 as usize) else {
            return;
        };
        here.heat.resize(here.block.ops.len(), 0);
        self.stats.simulated_trapped += u64::from(trapped);
        let trapping = here.block.is_trapping(op);
        let Some(heat) = here.heat.get_mut(op) else {
            return;
        };
        *heat = match trapped != trapping {
            true => *heat + 1,
            false => 0,
        };
        if *heat < ADAPT_AFTER {
            return;
        }
        *heat = 0;
        here.block.set_trapping(op, !trapping);
        if trapping {
            self.stats.cooled += 1;
        } else {
            self.stats.adapted += 1;
        }
        self.detach(frame, unit);
    }

    /// Drops all translations.
    pub(crate) fn reset(&mut self, frame: &mut Frame) {
        for unit in std::mem::take(&mut self.units) {
            unit.forget(frame);
            unit.block.page.units().borrow_mut().clear();
        }
        frame.forget_returns(u32::MAX);
        self.links.clear();
        self.has_moved = false;
        self.all_chained = 0;
        self.pending = None;
        // A perf map has one name for each address, so addresses are reused as late as possible.
        let is_full = self.code.room(PROFILING_RESERVE, 0).is_none();
        self.code.clear(is_full || !profiling::has_listener());
        self.stats.resets += 1;
    }

    fn policy(&self, is_unshared: bool) -> Policy {
        Policy {
            has_waits: self.has_waits,
            counts_edges: self.counts_edges,
            is_parallel: self.is_parallel,
            is_unshared,
        }
    }

    /// `block`'s translation for `mode`, if it has one.
    pub(crate) fn find(&self, block: &Block, mode: Mode, is_unshared: bool) -> Option<UnitId> {
        let unit = block.unit_of_kind(mode, is_unshared);
        unit.filter(|unit| !is_unshared || self.units[unit.0 as usize].mode == mode)
    }

    pub(crate) fn pages(&self, unit: UnitId) -> UnitPages {
        self.units[unit.0 as usize].pages
    }

    /// Host code for `block`; `taken` has a bit for each branch that may be
    /// taken.
    pub(crate) fn lower_uncached(
        &self,
        block: &Block,
        (mode, is_unshared): (Mode, bool),
        id: UnitId,
        taken: u64,
    ) -> Lowered {
        let guest = self.guest_code(block, mode, taken);
        Lowering::new(&guest, mode, id, self.policy(is_unshared)).run()
    }

    /// As [`Self::lower_uncached`] for the branches that were taken so far, which are also
    /// returned. If these bytes were translated at another address, that translation is copied.
    fn lower(
        &self,
        block: &Block,
        (mode, is_unshared): (Mode, bool),
        id: UnitId,
    ) -> (Lowered, u64) {
        let policy = self.policy(is_unshared);
        let conditions = Conditions {
            mode,
            policy,
            trapping: block.trapping(),
        };
        let new = |taken| self.lower_uncached(block, (mode, is_unshared), id, taken);
        if let Some(pattern) = block.relocatable()
            && let Some(moved) = pattern.at(block.linear(), id, conditions)
        {
            debug_assert!(moved == new(pattern.taken), "{:#x}", block.linear());
            return (moved, pattern.taken);
        }
        let taken = block.taken();
        let lowered = new(taken);
        if block.is_moved()
            && block.relocatable().is_none()
            && let Some(pattern) = Relocatable::new(&lowered, block.linear(), conditions, taken)
        {
            block.set_relocatable(pattern);
        }
        (lowered, taken)
    }

    /// How the block of a unit is translated, with the purpose of each piece of host code.
    pub(crate) fn list(&self, unit: usize) -> (Lowered, Vec<Mark>, Vec<Treatment>) {
        let Unit {
            block,
            mode,
            is_unshared,
            ..
        } = &self.units[unit];
        let id = UnitId(unit as u32);
        let guest = self.guest_code(block, *mode, block.taken());
        Lowering::new(&guest, *mode, id, self.policy(*is_unshared)).list()
    }

    /// Places host code for `block`; `None` if the code cache is full or the code is rejected.
    pub(crate) fn place(
        &mut self,
        block: &Rc<Block>,
        (mode, is_unshared): (Mode, bool),
        pages: UnitPages,
    ) -> Option<UnitId> {
        let id = UnitId(u32::try_from(self.units.len()).ok()?);
        if self.units.len() >= Site::UNITS_MAX {
            return None;
        }
        #[cfg_attr(
            not(debug_assertions),
            expect(unused_variables, reason = "for comparison")
        )]
        let (mut lowered, taken) = self.lower(block, (mode, is_unshared), id);
        if self.links.len() + lowered.links.len() > LINKS_MAX {
            return None;
        }
        let first_link = self.links.len();
        let called = (block.is_called() && !is_unshared).then_some(mode);
        let (split, entries) = with_numbers(&mut lowered, (id, called), first_link, pages, block);
        let (hot, cold) = split.lengths();
        let at = self.code.room(hot, cold)?;
        // Coverage uses linear addresses.
        let is_relocatable = block.page.can_move()
            && relocation::is_in_range(block.linear())
            && !self.counts_edges
            && !split.is_fixed();
        let mut unchecked = split.into_unit(at, mode, entries, &lowered.links, is_relocatable);
        if self.is_corrupted(block) {
            const HLT: u8 = 0xf4;
            unchecked.hot.fill(HLT);
        }
        if let Err(violation) = self.code.insert(unchecked) {
            self.reject(block, mode, violation);
            return None;
        }
        for link in lowered.links {
            let distance = link.target.wrapping_sub(block.rip());
            self.links.push(Link::new(id, distance, link.kind));
        }
        self.stats.units += 1;
        self.by_width[mode.bits().ilog2() as usize - 4] += 1;
        self.stats.instructions += block.ops.len() as u64;
        self.stats.left_to_interpreter += lowered.untranslated as u64;
        self.stats.code_bytes += (hot + cold) as u64;
        self.units.push(Unit {
            block: Rc::clone(block),
            mode,
            is_unshared,
            pages,
            moved_by: 0,
            incoming: SmallVec::new(),
            is_recent: true,
            wrong_targets: 0,
            heat: Vec::new(),
            is_relocatable,
            #[cfg(debug_assertions)]
            origin: Origin {
                trapping: block.trapping(),
                taken,
                at,
                first_link,
            },
        });
        let code = self.code.address(id);
        profiling::report(code, hot, block.linear());
        profiling::report(code + (at.cold - at.hot) as usize, cold, block.linear());
        if is_unshared {
            block.set_unshared_unit(Some(id));
        } else {
            block.set_unit(mode, Some(id));
        }
        if block.page.can_move() {
            block.page.units().borrow_mut().push(id);
        }
        Some(id)
    }

    fn is_corrupted(&self, block: &Block) -> bool {
        cfg!(debug_assertions) && self.corrupted == Some(block.linear())
    }

    /// Leaves `block` to the interpreter, because of a bug in the code generator.
    #[cold]
    fn reject(&mut self, block: &Block, mode: Mode, violation: Violation) {
        block.is_rejected.set(true);
        self.rejected += 1;
        let (linear, bytes) = (block.linear(), block.bytes());
        let message = format!(
            "the translation of {bytes:02x?} at {linear:#x} in {mode:?} is rejected: {violation}"
        );
        // A guest that has found such a bug must not fill the host's log.
        if self.rejected.is_power_of_two() {
            log::error!("{message}. The code is interpreted; please report this bug");
        }
        if cfg!(any(debug_assertions, fuzzing)) && !self.is_corrupted(block) {
            panic!("{message}");
        }
    }
}

/// `lowered` with the numbers of its links, which begin with the given one, after an entry check;
/// also returns the start of the code after the check.
pub(crate) fn with_numbers(
    lowered: &mut Lowered,
    (id, called): (UnitId, Option<Mode>),
    first_link: usize,
    pages: UnitPages,
    block: &Block,
) -> (Split, Entries) {
    for (number, link) in (first_link as u32..).zip(&lowered.links) {
        lowered.code.bytes[link.number_at..link.number_at + 4]
            .copy_from_slice(&number.to_le_bytes());
    }
    let cold = std::mem::take(&mut lowered.cold);
    with_entry_check(id, called, &lowered.code, cold, pages, block.rip())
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
