//! One partition's state space, with interned states and memoized transitions.

use std::rc::Rc;

use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::{Model, Operation, Response};

/// One operation, as both engines see it.
pub(crate) struct Entry<'a, M: Model> {
    /// The operation's index in the history.
    pub(crate) index: usize,
    pub(crate) input: &'a M::Input,
    pub(crate) output: Option<&'a M::Output>,
    pub(crate) invoked: u64,
    /// The return time; `None` if the operation is pending.
    pub(crate) returned: Option<u64>,
}

impl<'a, M: Model> Entry<'a, M> {
    pub(crate) fn new(index: usize, operation: &'a Operation<M::Input, M::Output>) -> Self {
        Self {
            index,
            input: &operation.input,
            output: operation.output(),
            invoked: operation.invoked,
            returned: operation.returned(),
        }
    }

    /// Converts back to an operation, with a dummy process ID.
    pub(crate) fn operation(&self) -> Operation<&'a M::Input, &'a M::Output> {
        Operation {
            process: 0,
            input: self.input,
            invoked: self.invoked,
            response: self
                .output
                .zip(self.returned)
                .map(|(output, returned)| Response { output, returned }),
        }
    }
}

impl<M: Model> Clone for Entry<'_, M> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

/// The index of an interned state.
pub(crate) type StateId = usize;

/// The successors of a state under an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Next {
    /// The operation's output is illegal in this state.
    Illegal,
    /// One successor.
    To(StateId),
    /// Two or more successors; see [`StateSpace::choice`].
    Choices { first: usize, count: usize },
}

/// A partition's entries in invocation order, with cached model transitions.
pub(crate) struct StateSpace<'a, M: Model> {
    model: &'a M,
    pub(crate) entries: Vec<Entry<'a, M>>,
    /// Whether each entry is read-only.
    pure: Vec<bool>,
    /// For each pending entry, the previous pending entry with the same input.
    earlier_duplicate: Vec<Option<usize>>,
    states: Vec<Rc<M::State>>,
    ids: FxHashMap<Rc<M::State>, StateId>,
    transitions: FxHashMap<(StateId, usize), Next>,
    choices: Vec<StateId>,
    scratch: Vec<M::State>,
}

impl<'a, M: Model> StateSpace<'a, M> {
    /// Drops pending read-only operations, which cannot affect the verdict.
    pub(crate) fn new(model: &'a M, mut entries: Vec<Entry<'a, M>>) -> Self {
        entries.retain(|e| e.returned.is_some() || !model.never_changes(e.input, None));
        entries.sort_by_key(|e| e.invoked);
        let pure = entries
            .iter()
            .map(|e| model.never_changes(e.input, e.output))
            .collect();
        let mut last = FxHashMap::default();
        let mut earlier_duplicate = vec![None; entries.len()];
        for (op, entry) in entries
            .iter()
            .enumerate()
            .filter(|(_, e)| e.returned.is_none())
        {
            earlier_duplicate[op] = last.insert(entry.input, op);
        }
        let count = entries.len();
        Self {
            model,
            entries,
            pure,
            earlier_duplicate,
            states: Vec::with_capacity(count),
            ids: FxHashMap::with_capacity_and_hasher(count, FxBuildHasher),
            transitions: FxHashMap::with_capacity_and_hasher(2 * count, FxBuildHasher),
            choices: Vec::new(),
            scratch: Vec::new(),
        }
    }

    pub(crate) fn initial(&mut self) -> StateId {
        let initial = self.model.initial();
        self.intern(initial)
    }

    fn intern(&mut self, state: M::State) -> StateId {
        if let Some(&id) = self.ids.get(&state) {
            return id;
        }
        let state = Rc::new(state);
        self.states.push(Rc::clone(&state));
        self.ids.insert(state, self.states.len() - 1);
        self.states.len() - 1
    }

    /// Whether `op` is read-only.
    pub(crate) fn is_pure(&self, op: usize) -> bool {
        self.pure[op]
    }

    /// An earlier pending operation with the same input. The two are interchangeable, so the search
    /// linearizes them only in invocation order.
    pub(crate) fn earlier_duplicate(&self, op: usize) -> Option<usize> {
        self.earlier_duplicate[op]
    }

    pub(crate) fn next(&mut self, state: StateId, op: usize) -> Next {
        if let Some(&next) = self.transitions.get(&(state, op)) {
            return next;
        }
        let next = self.compute_successors(state, op);
        self.transitions.insert((state, op), next);
        next
    }

    /// The `nth` state of `next`.
    pub(crate) fn choice(&self, next: Next, nth: usize) -> Option<StateId> {
        match next {
            Next::To(state) => (nth == 0).then_some(state),
            Next::Choices { first, count } => (nth < count).then(|| self.choices[first + nth]),
            Next::Illegal => None,
        }
    }

    fn compute_successors(&mut self, state: StateId, op: usize) -> Next {
        let mut nexts = std::mem::take(&mut self.scratch);
        let entry = &self.entries[op];
        self.model
            .step(&self.states[state], entry.input, entry.output, &mut nexts);
        let first = self.choices.len();
        if self.pure[op] {
            let answers = nexts.drain(..).next().is_some();
            self.scratch = nexts;
            return if answers {
                Next::To(state)
            } else {
                Next::Illegal
            };
        }
        // A pending operation that leaves the state unchanged need not be linearized.
        let unseen = entry.returned.is_none();
        for next in nexts.drain(..) {
            let id = self.intern(next);
            let is_idle = unseen && id == state;
            if !is_idle && !self.choices[first..].contains(&id) {
                self.choices.push(id);
            }
        }
        self.scratch = nexts;
        match self.choices.len() - first {
            0 => Next::Illegal,
            1 => Next::To(self.choices.pop().expect("one was pushed")),
            count => Next::Choices { first, count },
        }
    }
}

/// An engine's result for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SearchResult {
    /// Linearizable in this order of entries.
    Yes(Vec<usize>),
    /// Not linearizable. Holds the entry at whose return the search failed, if known. That failure
    /// also depends on the outputs of the operations that were open at that point.
    No(Option<usize>),
    /// The search has exceeded its limit on the number of configurations.
    Full,
}

/// The budget for one slice of an engine's search.
#[derive(Debug)]
pub(crate) struct SliceBudget<'a> {
    /// The remaining steps.
    pub(crate) steps: &'a mut u64,
    pub(crate) configurations: usize,
}

impl SliceBudget<'_> {
    /// Consumes one step. Returns `false` if none is left.
    pub(crate) fn charge_step(&mut self) -> bool {
        let left = self.steps.checked_sub(1);
        *self.steps = left.unwrap_or(0);
        left.is_some()
    }
}
