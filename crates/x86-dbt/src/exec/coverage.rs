//! Coverage for fuzzers: how often the guest went from one basic block to another, and which blocks
//! it ran for the first time.
//!
//! With coverage, blocks end at each branch. Translated code counts by itself, as does the
//! interpreter. A block that one of them begins and the other completes is counted once, so that
//! counts do not depend on how code is executed.

use rustc_hash::FxHashSet;

use super::block::Block;
use super::stops::{Moment, NOWHERE};
use crate::exec::Cpu;
use crate::exec::views::Profiler;
use crate::memory::frame::Frame;
use crate::memory::layout::{EDGES, location};

/// Maximum number of instruction addresses recorded as run, before all are forgotten; and of new
/// ones that were not taken yet.
const KNOWN_MAX: usize = 1 << 22;

#[derive(Debug)]
pub(crate) struct Coverage {
    pub(crate) is_on: bool,
    /// New code is recorded, even if edges are not counted.
    pub(super) notes: bool,
    /// Addresses of instructions that have run.
    known: FxHashSet<u64>,
    /// Start addresses of blocks that have run for the first time.
    new: Vec<u64>,
    /// The guest is inside a block, with this number of instructions left.
    inside: (Moment, usize),
}

impl Default for Coverage {
    fn default() -> Self {
        Self {
            is_on: false,
            notes: false,
            known: FxHashSet::default(),
            new: Vec::new(),
            inside: (NOWHERE, 0),
        }
    }
}

impl Coverage {
    /// A block was decoded, and is about to run.
    pub(crate) fn see(&mut self, block: &Block) {
        if !self.is_on && !self.notes {
            return;
        }
        if self.known.len() >= KNOWN_MAX {
            self.known.clear();
        }
        let at = |op| block.linear().wrapping_add(block.start(op));
        if !self.known.contains(&at(0)) && self.new.len() < KNOWN_MAX {
            self.new.push(at(0));
        }
        self.known.extend((0..block.ops.len()).map(at));
    }
}

impl Frame {
    /// Counts the edge from the latest block to the one at `linear`.
    fn count_edge(&mut self, linear: u64) {
        let (to, header) = (location(linear), self.header());
        let from = std::mem::replace(&mut header.edge, u64::from(to >> 1));
        let count = &mut self.edges_mut()[from as usize & (EDGES - 1) ^ to as usize];
        // An edge counter skips 0 when it wraps.
        *count = count.checked_add(1).unwrap_or(1);
    }
}

impl Profiler {
    /// Sets whether [`edges`](Self::edges) are counted, and [new code](Self::take_new_code) noted.
    /// This drops all decoded and translated code.
    pub fn set_coverage(&mut self, is_on: bool) {
        if self.0.observers.coverage.is_on != is_on {
            self.0.observers.coverage.is_on = is_on;
            self.0.translator.counts_edges = is_on;
            self.0.flush_code();
        }
    }

    /// Sets whether [new code](Self::take_new_code) is recorded without counting edges, which costs
    /// nothing once code has run. It is less exact: a block may extend past branches that were not
    /// taken. This drops all decoded and translated code.
    pub fn record_new_code(&mut self, notes: bool) {
        if self.0.observers.coverage.notes != notes {
            self.0.observers.coverage.notes = notes;
            self.0.observers.coverage.known.clear();
            self.0.flush_code();
        }
    }

    /// How often the guest went from one basic block to another: one counter for each pair; few
    /// pairs share one. After 255 a counter continues at 1.
    #[must_use]
    pub fn edges(&self) -> &[u8; 1 << 16] {
        self.0.tlb.frame.edges()
    }

    /// Sets the counters to 0, and forgets the latest block, so that equal runs have equal counts.
    pub fn clear_edges(&mut self) {
        self.0.tlb.frame.edges_mut().fill(0);
        self.0.clear_previous_block();
        self.0.observers.coverage.inside = (NOWHERE, 0);
    }

    /// The linear addresses of basic blocks that have run for the first time since
    /// [coverage](Self::set_coverage) was enabled, or [new code](Self::record_new_code) was
    /// recorded. Each is returned once.
    pub fn take_new_code(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.0.observers.coverage.new)
    }
}

impl Cpu {
    /// Makes the next edge independent of the code that ran before it.
    pub(crate) fn clear_previous_block(&mut self) {
        self.tlb.frame.header().edge = 0;
    }

    /// Whether the guest continues inside a block that is already counted: the interpreter has to
    /// complete it.
    #[inline(always)]
    pub(crate) fn is_inside_block(&self) -> bool {
        self.observers.coverage.inside.0 == self.moment()
    }

    /// The number of instructions that are left of a block that is already counted.
    pub(crate) fn rest_of_block(&self) -> Option<usize> {
        self.is_inside_block()
            .then_some(self.observers.coverage.inside.1)
    }

    pub(crate) fn set_rest_of_block(&mut self, rest: Option<usize>) {
        self.observers.coverage.inside = rest.map_or((NOWHERE, 0), |rest| (self.moment(), rest));
    }

    /// Counts that the guest enters `block`, unless it is the rest of one that is already counted;
    /// returns how many of its instructions may run: none if a hook has ended the run.
    #[inline(always)]
    pub(crate) fn arrive(&mut self, block: &Block) -> usize {
        if !self.observers.coverage.is_on {
            return usize::MAX;
        }
        if self.is_inside_block() {
            return self.observers.coverage.inside.1.min(block.ops.len());
        }
        self.tlb.frame.count_edge(block.linear());
        if self.observers.hooks.is_active() && self.report_block(block.ops.len(), block.len()) {
            return 0;
        }
        block.ops.len()
    }

    /// Records where the interpreter leaves `block`, of which it was allowed to run `most`
    /// instructions and has run `done`.
    #[inline(always)]
    pub(crate) fn depart(&mut self, block: &Block, most: usize, done: usize) {
        if self.observers.coverage.is_on {
            self.note_rest(block, most, done);
        }
    }

    fn note_rest(&mut self, block: &Block, most: usize, done: usize) {
        // A repeated instruction that continues is not finished.
        let next = done - usize::from(done > 0 && self.is_repeating());
        let is_next =
            |op| self.rip == block.rip().wrapping_add(block.start(op)) & self.derived.ip_mask;
        if next < most && is_next(next) {
            self.observers.coverage.inside = (self.moment(), most - next);
        }
    }
}
