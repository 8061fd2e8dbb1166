//! Shrinks a non-linearizable history to a small counterexample.
//!
//! Dropping a write could create a false violation, such as a read of a value that was never
//! written. Shrinking therefore uses only steps that preserve linearizability: truncating the
//! history, making a completed operation pending, and dropping a read-only operation.

use crate::race::{RaceResult, race};
use crate::state_space::Entry;
use crate::{Budget, Counterexample, Engines, Model};

/// The step limit for each shrink attempt in the coarse passes. [`LAST_ATTEMPT`] is the limit for
/// the precise passes.
const ATTEMPT: u64 = 100_000;
const LAST_ATTEMPT: u64 = 2_000_000;

/// Shrinks a non-linearizable partition. `until`, if known, is the return time at which the search
/// failed.
pub(crate) fn shrink<M: Model>(
    model: &M,
    part: &[Entry<'_, M>],
    until: Option<u64>,
    budget: Budget,
    engines: Engines,
) -> Counterexample {
    let mut shrinker = Shrinker {
        model,
        budget,
        engines,
    };
    let mut entries = shrinker.shortest_prefix(&prefix_with_responses(part, until));
    shrinker.drop_responses_in_batches(&mut entries);
    let minimal = shrinker.minimize(&mut entries);
    let indexes = |answered: bool| {
        let mut indexes: Vec<usize> = entries
            .iter()
            .filter(|e| e.returned.is_some() == answered)
            .filter(|e| answered || !model.never_changes(e.input, None))
            .map(|e| e.index)
            .collect();
        indexes.sort_unstable();
        indexes
    };
    Counterexample {
        answered: indexes(true),
        unanswered: indexes(false),
        minimal,
    }
}

struct Shrinker<'a, M> {
    model: &'a M,
    budget: Budget,
    engines: Engines,
}

impl<M: Model> Shrinker<'_, M> {
    /// Finds the shortest non-linearizable prefix by bisection; linearizability is prefix-closed.
    fn shortest_prefix<'e>(&mut self, part: &[Entry<'e, M>]) -> Vec<Entry<'e, M>> {
        let mut returns: Vec<u64> = part.iter().filter_map(|e| e.returned).collect();
        returns.sort_unstable();
        // Invariant: the prefix up to `returns[high]` is not linearizable. An undecided prefix is
        // treated as linearizable.
        let (mut low, mut high) = (0, returns.len() - 1);
        while low < high {
            let middle = low.midpoint(high);
            if self.is_violation(&truncate_at(part, returns[middle]), LAST_ATTEMPT) == Some(true) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        truncate_at(part, returns[high])
    }

    /// Drops responses in ever smaller batches while the violation persists.
    fn drop_responses_in_batches(&mut self, entries: &mut Vec<Entry<'_, M>>) {
        let mut size = entries.len().div_ceil(2);
        while size > 1 {
            self.try_dropping_batches(size, ATTEMPT, entries);
            size = size.div_ceil(2);
        }
    }

    /// Drops responses one at a time, and returns whether the result is known to be minimal. One
    /// pass is enough, because a response that the violation needs is still needed after others are
    /// dropped.
    fn minimize(&mut self, entries: &mut Vec<Entry<'_, M>>) -> bool {
        self.try_dropping_batches(1, LAST_ATTEMPT, entries)
    }

    /// Tries to drop the responses of each batch of `size` consecutive operations. Returns `false`
    /// if any attempt ran out of budget.
    fn try_dropping_batches(
        &mut self,
        size: usize,
        steps: u64,
        entries: &mut Vec<Entry<'_, M>>,
    ) -> bool {
        let mut all_known = true;
        let mut first = 0;
        while first < entries.len() {
            let weaker = self.drop_responses(entries, first, size);
            if response_count(&weaker) < response_count(entries) {
                let fails = self.is_violation(&weaker, steps);
                all_known &= fails.is_some();
                if fails == Some(true) {
                    *entries = weaker;
                    // Retry this index, since removals shift later entries down.
                    continue;
                }
            }
            first += size;
        }
        all_known
    }

    /// Makes `count` entries from `first` pending, and removes the read-only ones among them.
    fn drop_responses<'e>(
        &self,
        entries: &[Entry<'e, M>],
        first: usize,
        count: usize,
    ) -> Vec<Entry<'e, M>> {
        let mut weaker = Vec::with_capacity(entries.len());
        for (place, entry) in entries.iter().enumerate() {
            let mut entry = entry.clone();
            if (first..first.saturating_add(count)).contains(&place) && entry.returned.is_some() {
                if self.model.never_changes(entry.input, entry.output) {
                    continue;
                }
                (entry.output, entry.returned) = (None, None);
            }
            weaker.push(entry);
        }
        weaker
    }

    /// Whether `entries` are non-linearizable; `None` if undecided within `steps`.
    fn is_violation(&mut self, entries: &[Entry<'_, M>], steps: u64) -> Option<bool> {
        let mut steps = steps.min(self.budget.steps);
        let granted = steps;
        let raced = race(
            self.model,
            vec![entries.to_vec()],
            self.engines,
            &mut steps,
            self.budget,
        );
        self.budget.steps -= granted - steps;
        raced
            .ok()
            .map(|raced| matches!(raced, RaceResult::No { .. }))
    }
}

fn response_count<M: Model>(entries: &[Entry<'_, M>]) -> usize {
    entries.iter().filter(|e| e.returned.is_some()).count()
}

/// Returns the prefix that ends with the last response to any operation invoked by `time`. Returns
/// the whole history if `time` is `None`.
fn prefix_with_responses<'e, M: Model>(
    part: &[Entry<'e, M>],
    time: Option<u64>,
) -> Vec<Entry<'e, M>> {
    let begun = |e: &&Entry<'e, M>| time.is_none_or(|time| e.invoked <= time);
    let last = part.iter().filter(begun).filter_map(|e| e.returned).max();
    last.map_or_else(|| part.to_vec(), |last| truncate_at(part, last))
}

/// The history as of `time`, in which operations that return later are pending.
fn truncate_at<'e, M: Model>(part: &[Entry<'e, M>], time: u64) -> Vec<Entry<'e, M>> {
    let begun = part.iter().filter(|e| e.invoked <= time).cloned();
    let cut = begun.map(|mut entry| {
        if entry.returned.is_some_and(|returned| returned > time) {
            (entry.output, entry.returned) = (None, None);
        }
        entry
    });
    cut.collect()
}
