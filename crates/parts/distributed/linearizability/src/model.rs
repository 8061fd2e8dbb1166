//! Sequential specifications.

use std::collections::BTreeMap;
use std::hash::Hash;

use crate::{Operation, Witness};

/// A sequential specification: which states an operation may lead to, one operation at a time.
///
/// A history over independent objects is partitioned by [`part`](Self::part). Linearizability is
/// local (Herlihy and Wing 1990, theorem 1), so each partition is checked alone, at a fraction of
/// the cost.
pub trait Model {
    /// An operation's request.
    type Input: Eq + Hash;
    /// An operation's response.
    type Output;
    /// The state of one partition.
    type State: Clone + Eq + Hash;
    /// Names an independent object; `()` if there is only one.
    type Part: Ord;

    /// The partition that `input` belongs to. Must depend only on `input`.
    fn part(&self, input: &Self::Input) -> Self::Part;

    /// The initial state of every partition.
    fn initial(&self) -> Self::State;

    /// Pushes each state that can result from applying `input` to `state` and returning `output`.
    ///
    /// Pushes nothing if `output` is illegal, and several states if the object is nondeterministic.
    /// `None` means that the output is unknown: push the states for every possible output.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
        next: &mut Vec<Self::State>,
    );

    /// Whether an operation that returned `output` leaves *every* state unchanged.
    ///
    /// True for reads and failed compare-and-sets. Returning `false` is always safe but slows the
    /// search; a wrong `true` makes verdicts wrong.
    fn never_changes(&self, input: &Self::Input, output: Option<&Self::Output>) -> bool {
        let _ = (input, output);
        false
    }

    /// Decides one partition without a search, if possible. By default it never applies.
    fn shortcut(&self, part: &[Operation<&Self::Input, &Self::Output>]) -> Shortcut {
        let _ = part;
        Shortcut::NotApplicable
    }
}

/// A decision without a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shortcut {
    /// Linearizable, in this order of indices into the partition.
    Linearizable(Witness),
    /// Not linearizable.
    NotLinearizable,
    /// The shortcut does not apply, so a search is needed.
    NotApplicable,
}

/// Checks all partitions of a model together, as one object.
///
/// This is slower and never more precise. Use it if the partitions turn out not to be independent,
/// or to test that they are.
#[derive(Clone, Copy, Debug, Default)]
pub struct Joined<M>(pub M);

impl<M> Model for Joined<M>
where
    M: Model,
    M::Part: Clone + Hash,
{
    type Input = M::Input;
    type Output = M::Output;
    type State = BTreeMap<M::Part, M::State>;
    type Part = ();

    fn part(&self, _: &Self::Input) {}

    fn initial(&self) -> Self::State {
        BTreeMap::new()
    }

    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
        next: &mut Vec<Self::State>,
    ) {
        let part = self.0.part(input);
        let mut nexts = Vec::new();
        match state.get(&part) {
            Some(inner) => self.0.step(inner, input, output, &mut nexts),
            None => self.0.step(&self.0.initial(), input, output, &mut nexts),
        }
        next.extend(nexts.into_iter().map(|inner| {
            let mut whole = state.clone();
            whole.insert(part.clone(), inner);
            whole
        }));
    }

    fn never_changes(&self, input: &Self::Input, output: Option<&Self::Output>) -> bool {
        self.0.never_changes(input, output)
    }
}
