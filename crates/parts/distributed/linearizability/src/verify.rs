//! Verifies a witness by replaying it, independently of the search.

use std::collections::{BTreeMap, HashSet};

use crate::{History, Model, Witness};

/// Checks that `witness` is a linearization of `history`: it contains each completed operation once
/// and each pending one at most once, respects real-time order, and is legal under `model`.
///
/// # Errors
///
/// The first violated condition.
pub fn verify<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
    witness: &Witness,
) -> Result<(), WitnessError> {
    let operations = history.operations();
    let mut used = vec![false; operations.len()];
    let mut parts = BTreeMap::new();
    let mut latest_invoked = 0;
    for &index in &witness.order {
        let operation = operations
            .get(index)
            .ok_or(WitnessError::NoSuchOperation { index })?;
        if std::mem::replace(&mut used[index], true) {
            return Err(WitnessError::Repeated { index });
        }
        latest_invoked = operation.invoked.max(latest_invoked);
        if operation
            .returned()
            .is_some_and(|returned| returned < latest_invoked)
        {
            return Err(WitnessError::TooLate { index });
        }
        let states = parts
            .entry(model.part(&operation.input))
            .or_insert_with(|| HashSet::from([model.initial()]));
        let mut next = Vec::new();
        for state in states.iter() {
            model.step(state, &operation.input, operation.output(), &mut next);
        }
        if next.is_empty() {
            return Err(WitnessError::WrongAnswer { index });
        }
        *states = next.into_iter().collect();
    }
    let missing = |index: &usize| !used[*index] && operations[*index].response.is_some();
    match (0..operations.len()).find(missing) {
        Some(index) => Err(WitnessError::Missing { index }),
        None => Ok(()),
    }
}

/// Why a witness is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WitnessError {
    /// The history has no such operation.
    #[error("there is no operation {index}")]
    NoSuchOperation {
        /// The operation's index in the history.
        index: usize,
    },
    /// An operation appears twice.
    #[error("operation {index} happens twice")]
    Repeated {
        /// The operation's index in the history.
        index: usize,
    },
    /// The order violates real time: this operation returned before one that precedes it in the
    /// order was invoked.
    #[error("operation {index} had returned before one ahead of it was invoked")]
    TooLate {
        /// The operation's index in the history.
        index: usize,
    },
    /// The model forbids the operation's output at this position.
    #[error("the model forbids the answer of operation {index} at this place")]
    WrongAnswer {
        /// The operation's index in the history.
        index: usize,
    },
    /// A completed operation is missing from the order.
    #[error("operation {index} was answered but is left out")]
    Missing {
        /// The operation's index in the history.
        index: usize,
    },
}
