//! The depth-first engine: Wing and Gong's search with Lowe's memoization.
//!
//! An operation may be linearized next if no remaining operation returned before its invocation.
//! The search tries these in invocation order, and backtracks on reaching a return. A configuration
//! (linearized set and state) seen before is a known dead end.

use rustc_hash::{FxBuildHasher, FxHashSet};

use crate::Model;
use crate::bits::PrefixSet;
use crate::event_list::EventList;
use crate::state_space::{SearchResult, SliceBudget, StateId, StateSpace};

/// The search state, which can be suspended between steps.
#[derive(Debug)]
pub(crate) struct Wgl {
    links: EventList,
    /// The linearization so far.
    order: Vec<usize>,
    state: StateId,
    /// Where to look for the next operation, and which of its outcomes to try.
    position: usize,
    choice: usize,
    choices_made: Vec<Choice>,
    /// The number of completed operations not yet linearized.
    left: usize,
    ranks: Vec<Rank>,
    answered: PrefixSet,
    pending: PrefixSet,
    seen: FxHashSet<Configuration>,
    key: Vec<u64>,
    settled: bool,
}

/// A backtracking point.
#[derive(Clone, Copy, Debug)]
struct Choice {
    linearized: usize,
    state: StateId,
    position: usize,
    choice: usize,
}

/// Pending operations are ranked separately. They are rarely linearized, and would leave holes in
/// the prefix of completed ones.
#[derive(Clone, Copy, Debug)]
enum Rank {
    Answered(usize),
    Pending(usize),
}

impl Wgl {
    pub(crate) fn new<M: Model>(space: &mut StateSpace<'_, M>) -> Self {
        let (mut left, mut pending) = (0, 0);
        let mut ranks = Vec::with_capacity(space.entries.len());
        for entry in &space.entries {
            let (count, rank): (_, fn(usize) -> Rank) = match entry.returned {
                Some(_) => (&mut left, Rank::Answered),
                None => (&mut pending, Rank::Pending),
            };
            ranks.push(rank(*count));
            *count += 1;
        }
        let links = EventList::new(&space.entries);
        Self {
            position: links.first(),
            links,
            order: Vec::new(),
            state: space.initial(),
            choice: 0,
            choices_made: Vec::new(),
            left,
            ranks,
            answered: PrefixSet::new(left),
            pending: PrefixSet::new(pending),
            // Reserve one configuration per entry, because most searches backtrack little.
            seen: FxHashSet::with_capacity_and_hasher(space.entries.len(), FxBuildHasher),
            key: Vec::new(),
            settled: false,
        }
    }

    /// Searches until there is a result. Returns `None` if the slice runs out of steps first.
    pub(crate) fn advance<M: Model>(
        &mut self,
        space: &mut StateSpace<'_, M>,
        budget: &mut SliceBudget<'_>,
    ) -> Option<SearchResult> {
        if !self.settled {
            self.linearize_reads(space, budget);
            self.settled = true;
        }
        while self.left > 0 {
            if self.seen.len() >= budget.configurations {
                return Some(SearchResult::Full);
            }
            match self.links.invoked_at(self.position) {
                Some(op) => {
                    if !budget.charge_step() {
                        return None;
                    }
                    self.try_linearize(space, budget, op);
                }
                None if self.backtrack() => {}
                None => return Some(SearchResult::No(None)),
            }
        }
        Some(SearchResult::Yes(self.order.clone()))
    }

    fn try_linearize<M: Model>(
        &mut self,
        space: &mut StateSpace<'_, M>,
        budget: &mut SliceBudget<'_>,
        op: usize,
    ) {
        let waits = space
            .earlier_duplicate(op)
            .is_some_and(|earlier_duplicate| !self.linearized(earlier_duplicate));
        let next = space.next(self.state, op);
        let Some(next) = space.choice(next, self.choice).filter(|_| !waits) else {
            self.position = self.links.next_position(self.position);
            self.choice = 0;
            return;
        };
        self.choices_made.push(Choice {
            linearized: self.order.len(),
            state: self.state,
            position: self.position,
            choice: self.choice + 1,
        });
        self.state = next;
        self.linearize(op);
        self.linearize_reads(space, budget);
        if !self.mark_visited() {
            self.backtrack();
        }
    }

    /// Linearizes every read-only operation that is legal now. This is always safe, since it cannot
    /// affect later operations.
    fn linearize_reads<M: Model>(
        &mut self,
        space: &mut StateSpace<'_, M>,
        budget: &mut SliceBudget<'_>,
    ) {
        let mut position = self.links.first();
        while let Some(op) = self.links.invoked_at(position) {
            if space.is_pure(op) {
                budget.charge_step();
                let next = space.next(self.state, op);
                if space.choice(next, 0).is_some() {
                    self.linearize(op);
                }
            }
            position = self.links.next_position(position);
        }
        self.position = self.links.first();
        self.choice = 0;
    }

    /// Returns to the last choice; false if there is none.
    fn backtrack(&mut self) -> bool {
        let Some(choice) = self.choices_made.pop() else {
            return false;
        };
        while self.order.len() > choice.linearized {
            self.undo_last();
        }
        (self.state, self.position, self.choice) = (choice.state, choice.position, choice.choice);
        true
    }

    fn linearize(&mut self, op: usize) {
        self.links.lift(op);
        self.order.push(op);
        match self.ranks[op] {
            Rank::Answered(rank) => {
                self.answered.insert(rank);
                self.left -= 1;
            }
            Rank::Pending(rank) => self.pending.insert(rank),
        }
    }

    fn undo_last(&mut self) {
        let op = self
            .order
            .pop()
            .expect("something happened since the choice");
        self.links.put_back(op);
        match self.ranks[op] {
            Rank::Answered(rank) => {
                self.answered.remove(rank);
                self.left += 1;
            }
            Rank::Pending(rank) => self.pending.remove(rank),
        }
    }

    fn linearized(&self, op: usize) -> bool {
        match self.ranks[op] {
            Rank::Answered(rank) => self.answered.contains(rank),
            Rank::Pending(rank) => self.pending.contains(rank),
        }
    }

    /// Records the current search configuration; returns false if it was already visited.
    fn mark_visited(&mut self) -> bool {
        self.key.clear();
        self.key.extend([self.state as u64, 0]);
        self.answered.append_encoding(&mut self.key);
        // Record the boundary between the two sets.
        self.key[1] = self.key.len() as u64;
        self.pending.append_encoding(&mut self.key);
        self.seen.insert(Configuration::from(self.key.as_slice()))
    }
}

/// An encoded configuration, usually stored inline.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Configuration {
    Short([u64; 6]),
    Long(Box<[u64]>),
}

impl From<&[u64]> for Configuration {
    fn from(words: &[u64]) -> Self {
        let mut short = [0; 6];
        match short.get_mut(..words.len()) {
            // Pad the key with zeros. This is unambiguous, because neither set's encoding ends in a
            // zero word.
            Some(start) => {
                start.copy_from_slice(words);
                Self::Short(short)
            }
            None => Self::Long(words.into()),
        }
    }
}
