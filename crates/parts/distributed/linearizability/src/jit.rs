//! The breadth-first engine: Lowe's just-in-time linearization.
//!
//! Events are processed in time order. An operation is linearized only when its own return, or that
//! of a concurrent one, requires it. A configuration is therefore a state plus the set of *open*
//! operations already linearized, and its size does not depend on the history's length.

use rustc_hash::FxHashSet;

use crate::Model;
use crate::event_list::{Node, sorted_events};
use crate::state_space::{SearchResult, SliceBudget, StateId, StateSpace};

/// The search state, which can be suspended between steps.
#[derive(Debug)]
pub(crate) struct Jit {
    events: Vec<Node>,
    /// The index of the next event to process.
    position: usize,
    /// Open entries by slot.
    slots: Vec<Option<usize>>,
    /// The slot of each open entry.
    slot_of: Vec<usize>,
    /// The configurations reachable after the processed events.
    configurations: Vec<Configuration>,
    expansion: Option<Expansion>,
    /// The linearizations of all configurations, as backward-linked lists.
    trace: Vec<TraceNode>,
}

/// A model state and the set of open operations already linearized.
#[derive(Clone, Debug)]
struct Configuration {
    state: StateId,
    linearized: Slots,
    /// The tail of this configuration's linearization in [`Jit::trace`].
    last: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
struct TraceNode {
    op: usize,
    before: Option<usize>,
}

/// The worklist for finding all configurations in which a returning entry is linearized.
#[derive(Debug, Default)]
struct Expansion {
    to_expand: Vec<Configuration>,
    expanded: FxHashSet<(StateId, Slots)>,
    done: Vec<Configuration>,
    is_done: FxHashSet<(StateId, Slots)>,
}

impl Jit {
    pub(crate) fn new<M: Model>(space: &mut StateSpace<'_, M>) -> Self {
        let start = Configuration {
            state: space.initial(),
            linearized: Slots::default(),
            last: None,
        };
        Self {
            events: sorted_events(&space.entries),
            position: 0,
            slots: Vec::new(),
            slot_of: vec![0; space.entries.len()],
            configurations: vec![start],
            expansion: None,
            trace: Vec::new(),
        }
    }

    /// Searches until there is a result or the slice's steps run out (`None`).
    pub(crate) fn advance<M: Model>(
        &mut self,
        space: &mut StateSpace<'_, M>,
        budget: &mut SliceBudget<'_>,
    ) -> Option<SearchResult> {
        while let Some(&event) = self.events.get(self.position) {
            match event {
                Node::Invocation(op) => self.open(op),
                Node::Return(op) => {
                    if let Some(stop) = self.expand(space, budget, op) {
                        return stop;
                    }
                    self.close(op);
                    if self.configurations.is_empty() {
                        return Some(SearchResult::No(Some(op)));
                    }
                }
            }
            self.position += 1;
        }
        let last = self
            .configurations
            .first()
            .and_then(|configuration| configuration.last);
        Some(SearchResult::Yes(self.order(last)))
    }

    fn open(&mut self, op: usize) {
        let free = self.slots.iter().position(Option::is_none);
        let slot = free.unwrap_or(self.slots.len());
        if slot == self.slots.len() {
            self.slots.push(None);
        }
        self.slots[slot] = Some(op);
        self.slot_of[op] = slot;
    }

    fn close(&mut self, op: usize) {
        self.slots[self.slot_of[op]] = None;
        self.configurations = self.expansion.take().expect("just expanded").done;
    }

    /// Finds every configuration in which `op` is linearized. Returns `None` when that is done,
    /// `Some(None)` if the slice ran out of steps, and `Some(Some(_))` if the search has ended.
    #[expect(
        clippy::option_option,
        reason = "suspending without a result differs from continuing"
    )]
    fn expand<M: Model>(
        &mut self,
        space: &mut StateSpace<'_, M>,
        budget: &mut SliceBudget<'_>,
        op: usize,
    ) -> Option<Option<SearchResult>> {
        let configurations = &mut self.configurations;
        let expansion = self.expansion.get_or_insert_with(|| Expansion {
            to_expand: std::mem::take(configurations),
            ..Expansion::default()
        });
        let target = self.slot_of[op];
        let mut expander = Expander {
            space,
            budget,
            slots: &self.slots,
            slot_of: &self.slot_of,
            trace: &mut self.trace,
        };
        while let Some(mut configuration) = expansion.to_expand.pop() {
            if expander.budget.charge_step() {
                expander.linearize_reads(&mut configuration);
            } else {
                expansion.to_expand.push(configuration);
                return Some(None);
            }
            if expansion.expanded.len() + expansion.done.len() >= expander.budget.configurations
                || expander.trace.len() / 4 >= expander.budget.configurations
            {
                return Some(Some(SearchResult::Full));
            }
            expansion.keep_or_expand(configuration, target, &mut expander);
        }
        None
    }

    fn order(&self, mut last: Option<usize>) -> Vec<usize> {
        let mut order = Vec::new();
        while let Some(position) = last {
            order.push(self.trace[position].op);
            last = self.trace[position].before;
        }
        order.reverse();
        order
    }
}

impl Expansion {
    /// Keeps `configuration` if `target` is linearized in it; otherwise queues its successors.
    fn keep_or_expand<M: Model>(
        &mut self,
        mut configuration: Configuration,
        target: usize,
        expander: &mut Expander<'_, '_, '_, M>,
    ) {
        if configuration.linearized.contains(target) {
            // Free the slot for reuse.
            configuration.linearized.remove(target);
            if self
                .is_done
                .insert((configuration.state, configuration.linearized.clone()))
            {
                self.done.push(configuration);
            }
        } else if self
            .expanded
            .insert((configuration.state, configuration.linearized.clone()))
        {
            expander.push_successors(&configuration, &mut self.to_expand);
        }
    }
}

/// The context for computing successor configurations.
struct Expander<'a, 'm, 't, M: Model> {
    space: &'a mut StateSpace<'m, M>,
    budget: &'a mut SliceBudget<'t>,
    slots: &'a [Option<usize>],
    slot_of: &'a [usize],
    trace: &'a mut Vec<TraceNode>,
}

impl<M: Model> Expander<'_, '_, '_, M> {
    /// Linearizes every read-only operation that is legal now. This is always safe, since it cannot
    /// affect later operations.
    fn linearize_reads(&mut self, configuration: &mut Configuration) {
        for (slot, op) in self.slots.iter().enumerate() {
            let Some(op) = op.filter(|op| self.space.is_pure(*op)) else {
                continue;
            };
            if configuration.linearized.contains(slot) {
                continue;
            }
            self.budget.charge_step();
            let next = self.space.next(configuration.state, op);
            if self.space.choice(next, 0).is_some() {
                configuration.linearized.insert(slot);
                configuration.last = self.push_trace(op, configuration.last);
            }
        }
    }

    fn push_successors(&mut self, from: &Configuration, to: &mut Vec<Configuration>) {
        for (slot, op) in self.slots.iter().enumerate() {
            let Some(op) = op.filter(|_| !from.linearized.contains(slot)) else {
                continue;
            };
            let earlier_duplicate = self
                .space
                .earlier_duplicate(op)
                .map(|earlier_duplicate| self.slot_of[earlier_duplicate]);
            if self.space.is_pure(op)
                || earlier_duplicate
                    .is_some_and(|earlier_duplicate| !from.linearized.contains(earlier_duplicate))
            {
                continue;
            }
            self.budget.charge_step();
            let next = self.space.next(from.state, op);
            let mut nth = 0;
            while let Some(state) = self.space.choice(next, nth) {
                let mut linearized = from.linearized.clone();
                linearized.insert(slot);
                let last = self.push_trace(op, from.last);
                to.push(Configuration {
                    state,
                    linearized,
                    last,
                });
                nth += 1;
            }
        }
    }

    fn push_trace(&mut self, op: usize, before: Option<usize>) -> Option<usize> {
        self.trace.push(TraceNode { op, before });
        Some(self.trace.len() - 1)
    }
}

/// A set of slots; almost always there are fewer than 64.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Slots {
    first: u64,
    /// The words for slots 64 and above. Trailing zero words are removed, so that equal sets
    /// compare equal.
    rest: Vec<u64>,
}

impl Slots {
    fn contains(&self, slot: usize) -> bool {
        self.word(slot / 64) >> (slot % 64) & 1 == 1
    }

    fn insert(&mut self, slot: usize) {
        let position = slot / 64;
        if position > self.rest.len() {
            self.rest.resize(position, 0);
        }
        *self.word_mut(position) |= 1 << (slot % 64);
    }

    fn remove(&mut self, slot: usize) {
        *self.word_mut(slot / 64) &= !(1 << (slot % 64));
        while self.rest.last() == Some(&0) {
            self.rest.pop();
        }
    }

    fn word(&self, position: usize) -> u64 {
        match position.checked_sub(1) {
            None => self.first,
            Some(position) => self.rest.get(position).copied().unwrap_or(0),
        }
    }

    fn word_mut(&mut self, position: usize) -> &mut u64 {
        match position.checked_sub(1) {
            None => &mut self.first,
            Some(position) => &mut self.rest[position],
        }
    }
}
