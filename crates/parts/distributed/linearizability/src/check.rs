//! The checker's entry points: partition a history, search, and build a certificate.

use std::collections::BTreeMap;

use crate::race::{RaceResult, race};
use crate::shrink::shrink;
use crate::state_space::Entry;
use crate::{Budget, History, Model, Outcome, Reason, Witness};

/// The search engines to use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Engines {
    /// Uses the model's [`shortcut`](crate::Model::shortcut) if it applies. Otherwise interleaves
    /// both engines, in growing slices, until one finishes.
    #[default]
    Race,
    /// Wing and Gong's depth-first search with Lowe's memoization. Good at finding a linearization.
    WingGongLowe,
    /// Lowe's just-in-time linearization, breadth first: good at long histories of few clients.
    JustInTime,
}

/// Decides whether `history` is linearizable with respect to `model`.
///
/// The result is deterministic. Time is bounded by [`Budget::steps`], and memory by
/// [`Budget::configurations`] per partition plus the model's states.
pub fn check<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
    budget: Budget,
) -> Outcome {
    check_with(model, history, budget, Engines::Race)
}

/// [`check`] with a choice of engines.
pub fn check_with<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
    budget: Budget,
    engines: Engines,
) -> Outcome {
    let parts = split(model, history);
    let mut steps = budget.steps;
    match race(model, parts.clone(), engines, &mut steps, budget) {
        Ok(RaceResult::Yes(orders)) => {
            Outcome::Linearizable(merge_linearizations(history, &orders))
        }
        Ok(RaceResult::No { part, until }) => {
            let left = Budget { steps, ..budget };
            Outcome::NotLinearizable(shrink(model, &parts[part], until, left, engines))
        }
        Err(reason) => Outcome::Unknown(reason),
    }
}

/// Decides linearizability without spending time on a certificate.
///
/// # Errors
///
/// If the budget runs out.
pub fn decide<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
    budget: Budget,
    engines: Engines,
) -> Result<bool, Reason> {
    let mut steps = budget.steps;
    let raced = race(model, split(model, history), engines, &mut steps, budget)?;
    Ok(matches!(raced, RaceResult::Yes(_)))
}

fn split<'a, M: Model>(
    model: &M,
    history: &'a History<M::Input, M::Output>,
) -> Vec<Vec<Entry<'a, M>>> {
    let mut parts: BTreeMap<M::Part, Vec<Entry<'a, M>>> = BTreeMap::new();
    for (index, operation) in history.operations().iter().enumerate() {
        let part = model.part(&operation.input);
        parts
            .entry(part)
            .or_default()
            .push(Entry::new(index, operation));
    }
    parts.into_values().collect()
}

/// Merges the partitions' linearizations, placing each operation as early as its partition allows.
fn merge_linearizations<I, O>(history: &History<I, O>, orders: &[Vec<usize>]) -> Witness {
    let operations = history.operations();
    let mut timed = Vec::new();
    for order in orders {
        let mut now = 0;
        for &index in order {
            now = operations[index].invoked.max(now);
            timed.push((now, index));
        }
    }
    // The sort is stable, so ties keep their partition's order.
    timed.sort_by_key(|&(time, _)| time);
    Witness {
        order: timed.into_iter().map(|(_, index)| index).collect(),
    }
}
