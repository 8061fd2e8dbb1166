//! Interleaves the two search engines until one finishes.

use crate::jit::Jit;
use crate::state_space::{Entry, SearchResult, SliceBudget, StateSpace};
use crate::wgl::Wgl;
use crate::{Budget, Engines, Model, Reason, Shortcut, Witness};

/// The number of steps in the first slice.
const FIRST_SLICE: u64 = 4096;

/// The number of depth-first steps for each breadth-first step. The depth-first engine gets more,
/// because it usually finishes first.
const BREADTH_FIRST_SHARE: u64 = 4;

/// A partition and its running engines.
pub(crate) struct Race<'a, M: Model> {
    space: StateSpace<'a, M>,
    wgl: Option<Wgl>,
    jit: Option<Jit>,
    /// Whether the breadth-first engine has yet to start. It starts only if the depth-first engine
    /// does not finish in its first slice.
    jit_waits: bool,
}

impl<'a, M: Model> Race<'a, M> {
    pub(crate) fn new(model: &'a M, entries: Vec<Entry<'a, M>>, engines: Engines) -> Self {
        let mut space = StateSpace::new(model, entries);
        Self {
            wgl: (engines != Engines::JustInTime).then(|| Wgl::new(&mut space)),
            jit: None,
            jit_waits: engines != Engines::WingGongLowe,
            space,
        }
    }

    /// Runs each engine for its share of `slice`, charged to `steps`. Returns `None` if neither
    /// finishes.
    pub(crate) fn run_slice(
        &mut self,
        slice: u64,
        steps: &mut u64,
        configurations: usize,
    ) -> Option<Result<Decision, Reason>> {
        let Self {
            space,
            wgl,
            jit,
            jit_waits,
        } = self;
        run_engine(wgl, slice, steps, configurations, |wgl, turn| {
            wgl.advance(space, turn)
        })
        .or_else(|| {
            if std::mem::take(jit_waits) {
                *jit = Some(Jit::new(space));
            }
            run_engine(
                jit,
                slice / BREADTH_FIRST_SHARE,
                steps,
                configurations,
                |jit, turn| jit.advance(space, turn),
            )
        })
        .map(|answer| Ok(self.to_decision(answer)))
        .or_else(|| {
            self.has_no_engine_left()
                .then_some(Err(Reason::Configurations))
        })
    }

    fn has_no_engine_left(&self) -> bool {
        self.wgl.is_none() && self.jit.is_none()
    }

    /// Maps an engine's entry indices back to the history.
    fn to_decision(&self, answer: SearchResult) -> Decision {
        let index = |op: usize| self.space.entries[op].index;
        match answer {
            SearchResult::Yes(order) => Decision::Yes(order.into_iter().map(index).collect()),
            SearchResult::No(last) => {
                Decision::No(last.and_then(|op| self.space.entries[op].returned))
            }
            SearchResult::Full => unreachable!("full engines leave the race"),
        }
    }
}

/// The verdict for one partition, in terms of the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Linearizable, in this order of operations.
    Yes(Vec<usize>),
    /// Not linearizable. Holds the time of the return at which the search failed, if known. That
    /// failure also depends on the outputs of all operations invoked by that time.
    No(Option<u64>),
}

/// Runs one engine for a slice, and drops it if it hits the configuration limit.
fn run_engine<E>(
    engine: &mut Option<E>,
    slice: u64,
    steps: &mut u64,
    configurations: usize,
    advance: impl FnOnce(&mut E, &mut SliceBudget<'_>) -> Option<SearchResult>,
) -> Option<SearchResult> {
    let mut left = slice.min(*steps);
    let granted = left;
    let mut turn = SliceBudget {
        steps: &mut left,
        configurations,
    };
    let answer = advance(engine.as_mut()?, &mut turn);
    *steps -= granted - left;
    if answer == Some(SearchResult::Full) {
        *engine = None;
        return None;
    }
    answer
}

/// Searches all partitions round-robin, so that a violation in one partition ends the search in all
/// others.
///
/// Returns a linearization for each partition, or else identifies a partition that has none.
///
/// # Errors
///
/// If the budget runs out before a verdict.
pub(crate) fn race<'a, M: Model>(
    model: &'a M,
    parts: Vec<Vec<Entry<'a, M>>>,
    engines: Engines,
    steps: &mut u64,
    budget: Budget,
) -> Result<RaceResult, Reason> {
    let (mut orders, mut open, mut full) = (Vec::new(), Vec::new(), None);
    for (part, entries) in parts.into_iter().enumerate() {
        match try_shortcut(model, &entries, engines, steps) {
            Some(Decision::Yes(order)) => orders.push(order),
            Some(Decision::No(until)) => return Ok(RaceResult::No { part, until }),
            None => open.push((part, Race::new(model, entries, engines))),
        }
    }
    let mut slice = FIRST_SLICE;
    while !open.is_empty() {
        let mut still_open = Vec::new();
        for (part, mut race) in open {
            match race.run_slice(slice, steps, budget.configurations) {
                Some(Ok(Decision::Yes(order))) => orders.push(order),
                Some(Ok(Decision::No(until))) => return Ok(RaceResult::No { part, until }),
                Some(Err(reason)) => full = Some(reason),
                None if *steps == 0 => return Err(Reason::Steps),
                None => still_open.push((part, race)),
            }
        }
        open = still_open;
        slice = slice.saturating_mul(2);
    }
    full.map_or(Ok(RaceResult::Yes(orders)), Err)
}

/// Tries the model's shortcut, charging one step per operation.
///
/// Skipped if a single engine was requested, so that tests exercise that engine.
fn try_shortcut<M: Model>(
    model: &M,
    entries: &[Entry<'_, M>],
    engines: Engines,
    steps: &mut u64,
) -> Option<Decision> {
    if engines != Engines::Race || *steps == 0 {
        return None;
    }
    *steps = steps.saturating_sub(entries.len() as u64);
    let operations: Vec<_> = entries.iter().map(Entry::operation).collect();
    match model.shortcut(&operations) {
        Shortcut::Linearizable(Witness { order }) => {
            let index = |place: usize| entries[place].index;
            Some(Decision::Yes(order.into_iter().map(index).collect()))
        }
        Shortcut::NotLinearizable => Some(Decision::No(None)),
        Shortcut::NotApplicable => None,
    }
}

/// The combined verdict for all partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RaceResult {
    /// All are linearizable, in these orders.
    Yes(Vec<Vec<usize>>),
    /// Partition number `part` is not linearizable. `until` is the time from [`Decision::No`].
    No { part: usize, until: Option<u64> },
}
