//! Coverage for fuzzers: how often the guest went from one basic block to another, and which blocks
//! it ran for the first time.
//!
//! While coverage is enabled, blocks end at every branch. Both translated code and the interpreter
//! count edges. A block is counted once even if execution switches between the two in the middle of
//! it, so the counts do not depend on how code is executed.

use rustc_hash::FxHashSet;

use super::block::Block;
use super::stops::{ExecutionPoint, NO_POINT};
use crate::codegen::hooks::HookPoint;
use crate::cpu::exception::Result;
use crate::exec::Cpu;
use crate::exec::views::Profiler;
use crate::memory::frame::Frame;
use crate::memory::layout::{EDGES, coverage_id};

/// Maximum size of `Coverage::executed` and `Coverage::new`. `executed` is cleared when it is full.
const EXECUTED_MAX: usize = 1 << 22;

#[derive(Debug)]
pub(crate) struct Coverage {
    pub(crate) is_on: bool,
    /// New code is recorded, even if edges are not counted.
    pub(super) records_new_code: bool,
    /// Addresses of instructions that have run.
    executed: FxHashSet<u64>,
    /// Start addresses of blocks that have run for the first time.
    new: Vec<u64>,
    /// The point where execution stopped inside a block, and the number of bytes left in it.
    partial_block: (ExecutionPoint, usize),
}

impl Default for Coverage {
    fn default() -> Self {
        Self {
            is_on: false,
            records_new_code: false,
            executed: FxHashSet::default(),
            new: Vec::new(),
            partial_block: (NO_POINT, 0),
        }
    }
}

impl Coverage {
    /// Records a newly decoded block that is about to run.
    pub(crate) fn record_block(&mut self, block: &Block) {
        if !self.is_on && !self.records_new_code {
            return;
        }
        if self.executed.len() >= EXECUTED_MAX {
            self.executed.clear();
        }
        let at = |op| block.linear().wrapping_add(block.start(op));
        if !self.executed.contains(&at(0)) && self.new.len() < EXECUTED_MAX {
            self.new.push(at(0));
        }
        self.executed.extend((0..block.ops.len()).map(at));
    }
}

impl Frame {
    /// Counts the edge from the latest block to the one at `linear`.
    fn count_edge(&mut self, linear: u64) {
        let (to, header) = (coverage_id(linear), self.header());
        // As in AFL, the shift distinguishes the edge A to B from B to A.
        let from = std::mem::replace(&mut header.edge, u64::from(to >> 1));
        let count = &mut self.edges_mut()[from as usize & (EDGES - 1) ^ to as usize];
        // An edge counter skips 0 when it wraps.
        *count = count.checked_add(1).unwrap_or(1);
    }
}

impl Profiler {
    /// Enables or disables counting [`edges`](Self::edges) and recording [new
    /// code](Self::take_new_code). A change drops all decoded and translated code.
    pub fn set_coverage(&mut self, is_on: bool) {
        if self.0.observers.coverage.is_on != is_on {
            self.0.observers.coverage.is_on = is_on;
            self.0.translator.counts_edges = is_on;
            self.0.flush_code();
        }
    }

    /// Sets whether [new code](Self::take_new_code) is recorded without counting edges. This mode
    /// adds no overhead to code that has already run. It is less precise than full coverage,
    /// because a block may extend past conditional branches. Changing the setting drops all decoded
    /// and translated code.
    pub fn record_new_code(&mut self, records_new_code: bool) {
        if self.0.observers.coverage.records_new_code != records_new_code {
            self.0.observers.coverage.records_new_code = records_new_code;
            self.0.observers.coverage.executed.clear();
            self.0.flush_code();
        }
    }

    /// Returns the hit counts of the edges between basic blocks. Edges are hashed, so a few may
    /// share a counter. A counter wraps from 255 to 1.
    #[must_use]
    pub fn edges(&self) -> &[u8; 1 << 16] {
        self.0.tlb.frame.edges()
    }

    /// Resets the edge counters and forgets the previous block, so that identical runs produce
    /// identical counts.
    pub fn clear_edges(&mut self) {
        self.0.tlb.frame.edges_mut().fill(0);
        self.0.clear_previous_block();
        self.0.observers.coverage.partial_block = (NO_POINT, 0);
    }

    /// Returns the linear addresses of the basic blocks that have run for the first time since
    /// [coverage](Self::set_coverage) or [recording of new code](Self::record_new_code) was
    /// enabled. Each address is returned once.
    pub fn take_new_code(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.0.observers.coverage.new)
    }
}

impl Cpu {
    /// Makes the next edge independent of the code that ran before it.
    pub(crate) fn clear_previous_block(&mut self) {
        self.tlb.frame.header().edge = 0;
    }

    /// Returns whether execution resumes inside a block that has already been counted. The
    /// interpreter must finish such a block.
    #[inline(always)]
    pub(crate) fn is_inside_block(&self) -> bool {
        self.observers.coverage.partial_block.0 == self.execution_point()
    }

    /// Returns the number of bytes left in the current block, if it has already been counted.
    pub(crate) fn remaining_in_block(&self) -> Option<usize> {
        self.is_inside_block()
            .then_some(self.observers.coverage.partial_block.1)
    }

    pub(crate) fn set_remaining_in_block(&mut self, rest: Option<usize>) {
        self.observers.coverage.partial_block =
            rest.map_or((NO_POINT, 0), |rest| (self.execution_point(), rest));
    }

    /// Calls the hooks for the address of `block`. Then counts the edge into it and calls its block
    /// hooks, unless execution resumes inside a block that was already counted. Returns how many
    /// instructions may run.
    #[inline(always)]
    pub(crate) fn enter_block(&mut self, block: &Block, first: usize) -> Result<usize> {
        self.call_code_hooks(HookPoint::Address, block, first, 0)?;
        if !self.observers.coverage.is_on {
            return Ok(usize::MAX);
        }
        // The code may have been rewritten, so that other instructions fill the remaining bytes.
        let fitting = |rest| (1..=block.ops.len()).rfind(|&end| block.size_of(0..end) <= rest);
        if let Some(max_ops) = self.remaining_in_block().and_then(fitting) {
            return Ok(max_ops);
        }
        self.tlb.frame.count_edge(block.linear());
        self.call_code_hooks(HookPoint::Block, block, 0, block.ops.len())?;
        Ok(block.ops.len())
    }

    /// Records that the interpreter left `block` after `done` of the `max_ops` instructions that it
    /// was allowed to run.
    #[inline(always)]
    pub(crate) fn leave_block(&mut self, block: &Block, max_ops: usize, done: usize) {
        if self.observers.coverage.is_on {
            self.record_remainder(block, max_ops, done);
        }
    }

    fn record_remainder(&mut self, block: &Block, max_ops: usize, done: usize) {
        // A REP instruction with iterations left does not count as done.
        let next = done - usize::from(done > 0 && self.is_repeating());
        let is_next =
            |op| self.rip == block.rip().wrapping_add(block.start(op)) & self.derived.ip_mask;
        // A hook may have enabled coverage while the block ran.
        let max_ops = max_ops.min(block.ops.len());
        if next < max_ops && is_next(next) {
            self.set_remaining_in_block(Some(block.size_of(next..max_ops)));
        }
    }
}
