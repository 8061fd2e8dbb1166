//! Checking while the system under test still runs, in memory that does not grow with the history.

use std::collections::{BTreeMap, HashMap};

use rustc_hash::FxHashSet;

use crate::jit::Jit;
use crate::state_space::{Entry, SearchResult, SliceBudget, StateSpace};
use crate::{EventError, Model, Operation, Response};

/// Checks events incrementally.
///
/// Each partition buffers a window of operations. Once all have returned or been abandoned, the
/// window is checked from every possible start state. Only the possible end states and the
/// abandoned operations are retained. Feed events in chronological order.
#[derive(Debug)]
pub struct Online<M: Model> {
    model: M,
    limits: OnlineLimits,
    parts: BTreeMap<M::Part, Part<M>>,
    open: HashMap<u64, M::Part>,
    now: u64,
}

/// [`OnlineError`] for a model's operations.
type Rejected<M> = OnlineError<<M as Model>::Input, <M as Model>::Output>;

/// Memory and time limits per partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OnlineLimits {
    /// Maximum operations in a window, including those abandoned earlier.
    pub window: usize,
    /// Maximum number of search configurations in a window, and of possible model states that are
    /// carried over to the next window.
    pub configurations: usize,
    /// Maximum search steps per window.
    pub steps: u64,
}

impl Default for OnlineLimits {
    /// Allows 10,000 operations, 100,000 configurations and 10 million steps per window.
    fn default() -> Self {
        Self {
            window: 10_000,
            configurations: 100_000,
            steps: 10_000_000,
        }
    }
}

struct Part<M: Model> {
    /// The buffered operations, in order of invocation. Those abandoned in earlier windows come
    /// first.
    window: Vec<Slot<M>>,
    /// The possible start states, each with the abandoned operations already linearized.
    before: Vec<(M::State, Vec<usize>)>,
    waiting: HashMap<u64, usize>,
}

/// An operation; `None` once it is known never to have happened.
type Slot<M> = Option<Operation<<M as Model>::Input, <M as Model>::Output>>;

impl<M: Model> std::fmt::Debug for Part<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Part")
            .field("window", &self.window.len())
            .field("before", &self.before.len())
            .field("waiting", &self.waiting)
            .finish()
    }
}

impl<M: Model> Online<M>
where
    M::Part: Clone,
{
    /// Creates a checker with an empty history.
    pub fn new(model: M, limits: OnlineLimits) -> Self {
        Self {
            model,
            limits,
            parts: BTreeMap::new(),
            open: HashMap::new(),
            now: 0,
        }
    }

    /// Records that `process` invokes `input`.
    ///
    /// # Errors
    ///
    /// [`OnlineError::Event`] if it has an open operation, or [`OnlineError::Window`] if the window
    /// is full. Nothing is recorded in either case.
    pub fn invoke(&mut self, process: u64, input: M::Input) -> Result<(), Rejected<M>> {
        if self.open.contains_key(&process) {
            return Err(OnlineError::Event(EventError::Busy { process }));
        }
        let name = self.model.part(&input);
        let part = self
            .parts
            .entry(name.clone())
            .or_insert_with(|| Part::new(&self.model));
        if part.window.len() >= self.limits.window {
            return Err(OnlineError::Window);
        }
        self.now += 1;
        part.waiting.insert(process, part.window.len());
        part.window.push(Some(Operation {
            process,
            input,
            invoked: self.now,
            response: None,
        }));
        self.open.insert(process, name);
        Ok(())
    }

    /// Records that the operation of `process` returns `output`.
    ///
    /// # Errors
    ///
    /// As [`abandon`](Self::abandon).
    pub fn respond(&mut self, process: u64, output: M::Output) -> Result<(), Rejected<M>> {
        self.now += 1;
        let returned = self.now;
        self.end_operation(process, |slot| {
            if let Some(operation) = slot {
                operation.response = Some(Response { output, returned });
            }
        })
    }

    /// Records that the operation of `process` never takes effect.
    ///
    /// # Errors
    ///
    /// As [`abandon`](Self::abandon).
    pub fn fail(&mut self, process: u64) -> Result<(), Rejected<M>> {
        self.end_operation(process, |slot| *slot = None)
    }

    /// Records that `process` stops waiting for its operation.
    ///
    /// # Errors
    ///
    /// [`OnlineError::Event`] if it has no open operation. If this completes a window:
    /// [`OnlineError::Violation`] if the window is not linearizable, and [`OnlineError::Steps`] or
    /// [`OnlineError::Configurations`] if a limit is hit. These three reset the partition to its
    /// initial state.
    pub fn abandon(&mut self, process: u64) -> Result<(), Rejected<M>> {
        self.end_operation(process, |_| ())
    }

    /// The number of buffered operations, a measure of memory use.
    pub fn kept(&self) -> usize {
        self.parts.values().map(|part| part.window.len()).sum()
    }

    /// Checks the remaining windows, treating open operations as abandoned.
    ///
    /// # Errors
    ///
    /// As [`abandon`](Self::abandon), for the first partition that fails.
    pub fn finish(mut self) -> Result<(), Rejected<M>> {
        for part in self.parts.values_mut() {
            part.check_window(&self.model, self.limits)?;
        }
        Ok(())
    }

    fn end_operation(
        &mut self,
        process: u64,
        end: impl FnOnce(&mut Slot<M>),
    ) -> Result<(), Rejected<M>> {
        let idle = || OnlineError::Event(EventError::Idle { process });
        let name = self.open.remove(&process).ok_or_else(idle)?;
        let part = self
            .parts
            .get_mut(&name)
            .expect("an open operation has a part");
        let place = part
            .waiting
            .remove(&process)
            .expect("an open operation waits in its part");
        end(&mut part.window[place]);
        if part.waiting.is_empty() {
            let retired = part.check_window(&self.model, self.limits);
            if retired.is_err() {
                self.parts.remove(&name);
            }
            return retired;
        }
        Ok(())
    }
}

impl<M: Model> Part<M> {
    fn new(model: &M) -> Self {
        Self {
            window: Vec::new(),
            before: vec![(model.initial(), Vec::new())],
            waiting: HashMap::new(),
        }
    }

    /// Checks the window and keeps its possible end states.
    fn check_window(&mut self, model: &M, limits: OnlineLimits) -> Result<(), Rejected<M>> {
        let entries = self.window.iter().enumerate();
        let entries = entries.filter_map(|(at, slot)| Some(Entry::new(at, slot.as_ref()?)));
        let mut space = StateSpace::new(model, entries.collect());
        let kept: Vec<usize> = space.entries.iter().map(|entry| entry.index).collect();
        let op = |place: &usize| kept.binary_search(place).expect("what was carried is kept");
        let before = self
            .before
            .drain(..)
            .map(|(state, linearized)| (space.intern(state), linearized.iter().map(op).collect()));
        let before: Vec<(usize, Vec<usize>)> = before.collect();
        let mut jit = Jit::from_states(&space, before);
        let mut steps = limits.steps;
        let mut budget = SliceBudget {
            steps: &mut steps,
            configurations: limits.configurations,
        };
        let answer = jit.advance(&mut space, &mut budget);
        match answer {
            Some(SearchResult::Yes(_)) => {}
            Some(SearchResult::No(_)) => {
                let window = std::mem::take(&mut self.window);
                return Err(OnlineError::Violation(
                    window.into_iter().flatten().collect(),
                ));
            }
            Some(SearchResult::Full) => return Err(OnlineError::Configurations),
            None => return Err(OnlineError::Steps),
        }
        // Abandoned entries move to the front, so renumber them in the end states.
        let mut moved = vec![0; space.entries.len()];
        let mut pending = 0;
        for (op, entry) in space.entries.iter().enumerate() {
            moved[op] = pending;
            pending += usize::from(entry.returned.is_none());
        }
        let after: FxHashSet<(usize, Vec<usize>)> = jit
            .ends()
            .map(|(state, mut linearized)| {
                linearized.iter_mut().for_each(|op| *op = moved[*op]);
                linearized.sort_unstable();
                (state, linearized)
            })
            .collect();
        let after = after
            .into_iter()
            .map(|(id, linearized)| (space.state(id).clone(), linearized));
        self.before = after.collect();
        let mut at = 0;
        self.window.retain(|slot| {
            let stays = slot
                .as_ref()
                .is_some_and(|operation| operation.response.is_none());
            at += 1;
            stays && kept.binary_search(&(at - 1)).is_ok()
        });
        Ok(())
    }
}

/// Why an online check stops.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OnlineError<I, O> {
    /// The event cannot follow those before it.
    #[error("{0}")]
    Event(EventError),
    /// The window has reached [`OnlineLimits::window`] operations, some of them open or abandoned.
    #[error("too many operations in a window")]
    Window,
    /// Checking the window needs more configurations than [`OnlineLimits::configurations`] allows.
    #[error("the budget of configurations was used up")]
    Configurations,
    /// Checking the window needs more steps than [`OnlineLimits::steps`] allows.
    #[error("the budget of steps was used up")]
    Steps,
    /// These operations cannot be linearized from any possible start state.
    #[error("not linearizable: {} operations have no explanation", .0.len())]
    Violation(Vec<Operation<I, O>>),
}
