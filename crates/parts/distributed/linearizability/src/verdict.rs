//! Verdicts, certificates and budgets.

use crate::{History, Operation};

/// How much a check may cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Maximum model steps across all engines, including shrinking the counterexample.
    pub steps: u64,
    /// Maximum configurations per engine and partition. Each takes tens of bytes, excluding states.
    pub configurations: usize,
}

impl Default for Budget {
    /// Allows 100 million steps (a few seconds) and 4 million configurations (a few hundred
    /// megabytes).
    fn default() -> Self {
        Self {
            steps: 100_000_000,
            configurations: 4_000_000,
        }
    }
}

/// The result of a linearizability check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Linearizable, in this order.
    Linearizable(Witness),
    /// Not linearizable, as these operations show.
    NotLinearizable(Counterexample),
    /// Undecided within the budget.
    Unknown(Reason),
}

/// An order of operations that explains every response; [`verify`](crate::verify) checks it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Witness {
    /// Indices into the history's operations. Pending operations that need not take effect are
    /// omitted.
    pub order: Vec<usize>,
}

/// A part of a history that is not linearizable by itself.
///
/// The operations in `answered` keep their times and responses. Those in `unanswered` may have
/// taken effect at any time after they were invoked, or never. This weakened history has no
/// linearization, so the full history has none either.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    /// Indexes of the operations whose responses contradict each other, ascending.
    pub answered: Vec<usize>,
    /// Indices of the other operations that could affect them, ascending.
    pub unanswered: Vec<usize>,
    /// Whether every one of `answered` is needed: without any single one, the rest is linearizable.
    ///
    /// False if the budget ended before that was known.
    pub minimal: bool,
}

impl Counterexample {
    /// The weakened history, for rendering or independent checking.
    ///
    /// # Panics
    ///
    /// If `history` is not the one that was checked.
    pub fn history<I: Clone, O: Clone>(&self, history: &History<I, O>) -> History<I, O> {
        let of = |&index: &usize| history.operations()[index].clone();
        let forget = |operation| Operation {
            response: None,
            ..operation
        };
        let unanswered = self.unanswered.iter().map(of).map(forget);
        let operations = self.answered.iter().map(of).chain(unanswered).collect();
        History::new(operations).expect("the times are those of a history")
    }
}

/// Why a check is undecided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// The check has used up [`Budget::steps`].
    #[error("the budget of steps was used up")]
    Steps,
    /// Every engine reached [`Budget::configurations`] on some partition.
    #[error("the budget of configurations was used up")]
    Configurations,
}
