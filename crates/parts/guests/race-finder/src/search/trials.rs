//! Plans trials. A trial is a run in which a task is put to sleep before a chosen instruction.
//!
//! Trials are grouped into passes. A pass tries each instruction once, in the order in which tasks
//! reach them. As a result, code that runs only between two long waits is tried as often as code in
//! a tight loop.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;

use crate::access_pairs::{Access, WORD_SIZE};

#[derive(Debug, Default)]
pub(super) struct Trials {
    /// The instructions that this pass has not tried yet.
    pub(super) untried: HashSet<u64>,
    /// The seed that all trials of this pass share, so that each trial reaches the same code.
    pub(super) seed: u64,
    passes: usize,
    /// Maps each recorded instruction to whether another vCPU has written the memory that it
    /// accesses.
    is_shared: HashMap<u64, bool>,
    /// The cost of all trials, in instructions.
    total_cost: u64,
    /// Whether the latest schedule was a trial.
    is_running: bool,
}

impl Trials {
    pub(super) fn add_accesses(&mut self, accesses: &[Access]) {
        // Maps each word to a bitmap of the vCPUs that write it.
        let mut writers: HashMap<u64, u8> = HashMap::new();
        for write in accesses.iter().filter(|access| access.writes) {
            *writers.entry(write.start / WORD_SIZE).or_default() |= 1 << write.processor;
        }
        for access in accesses {
            let writers = writers.get(&(access.start / WORD_SIZE)).unwrap_or(&0);
            *self.is_shared.entry(access.rip).or_default() |=
                writers & !(1 << access.processor) != 0;
        }
    }

    /// Returns whether a trial is due, given that the search has run `instructions` so far. Several
    /// trials run back to back, because the search would otherwise move past rarely executed code
    /// too soon.
    pub(super) fn is_due(&mut self, instructions: u64) -> bool {
        let credit = (instructions / BUDGET_DIVISOR).saturating_sub(self.total_cost);
        let series = self
            .total_cost
            .clamp(*SERIES_INSTRUCTIONS.start(), *SERIES_INSTRUCTIONS.end());
        self.is_running = credit > if self.is_running { 0 } else { series };
        self.is_running
    }

    pub(super) fn add_cost(&mut self, instructions: u64) {
        self.total_cost += instructions + TRIAL_OVERHEAD;
    }

    /// Begins a pass over the instructions in `focus`, falling back to `all`. Most passes skip
    /// instructions that were only seen to access memory that no other vCPU writes.
    pub(super) fn begin_pass(
        &mut self,
        seed: u64,
        focus: impl Iterator<Item = u64>,
        all: impl Iterator<Item = u64>,
    ) {
        self.seed = seed;
        self.passes += 1;
        let is_complete = self.passes.is_multiple_of(FULL_PASS_INTERVAL);
        self.untried = focus.filter(|_| !is_complete).collect();
        if self.untried.is_empty() {
            // Try all instructions if no module writes shared memory, because the other side of the
            // race must then be in the core kernel.
            let is_complete = is_complete || !self.is_shared.values().any(|is_shared| *is_shared);
            let is_wanted = |at: &u64| is_complete || self.is_shared.get(at) != Some(&false);
            self.untried = all.filter(is_wanted).collect();
        }
    }

    /// Returns the zero-based index of the current pass.
    pub(super) fn pass_index(&self) -> usize {
        self.passes.saturating_sub(1)
    }
}

/// Trials may use 1/`BUDGET_DIVISOR` of the search's instructions.
const BUDGET_DIVISOR: u64 = 5;
/// Bounds on the length of a series of trials, in instructions. Early series are short, because
/// most races are found quickly.
const SERIES_INSTRUCTIONS: RangeInclusive<u64> = 15_000_000..=60_000_000;
/// The cost of a trial's breakpoint changes and checkpoints, in instructions.
const TRIAL_OVERHEAD: u64 = 400_000;
/// Every `FULL_PASS_INTERVAL`-th pass tries all instructions.
const FULL_PASS_INTERVAL: usize = 3;
