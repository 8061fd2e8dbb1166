//! One register with read, write and compare-and-set.

use std::hash::Hash;

use crate::unique::unique_writes_after;
use crate::{Model, Operation, Shortcut};

/// A single register, which may start empty. See [`KeyValue`](crate::KeyValue) for an example of
/// partitioning by key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Register<V> {
    /// The value before the first write.
    pub initial: Option<V>,
}

/// A register operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RegisterInput<V> {
    /// Reads the value.
    Read,
    /// Replaces the value.
    Write(V),
    /// Replaces the value if it equals `expected`.
    CompareAndSet {
        /// The value to compare with.
        expected: V,
        /// The value to store.
        new: V,
    },
}

/// A register's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RegisterOutput<V> {
    /// The value that a read returned, if any.
    Value(Option<V>),
    /// A write completed.
    Written,
    /// Whether a compare-and-set succeeded.
    Swapped(bool),
}

impl<V: Clone + Eq + Hash> Model for Register<V> {
    type Input = RegisterInput<V>;
    type Output = RegisterOutput<V>;
    type State = Option<V>;
    type Part = ();

    fn part(&self, _: &Self::Input) {}

    fn initial(&self) -> Self::State {
        self.initial.clone()
    }

    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
        next: &mut Vec<Self::State>,
    ) {
        let (answer, after) = match input {
            RegisterInput::Read => (RegisterOutput::Value(state.clone()), state.clone()),
            RegisterInput::Write(value) => (RegisterOutput::Written, Some(value.clone())),
            RegisterInput::CompareAndSet { expected, new } => {
                let equal = state.as_ref() == Some(expected);
                let after = if equal {
                    Some(new.clone())
                } else {
                    state.clone()
                };
                (RegisterOutput::Swapped(equal), after)
            }
        };
        if output.is_none_or(|output| *output == answer) {
            next.push(after);
        }
    }

    fn never_changes(&self, input: &Self::Input, output: Option<&Self::Output>) -> bool {
        *input == RegisterInput::Read || output == Some(&RegisterOutput::Swapped(false))
    }

    fn shortcut(&self, part: &[Operation<&Self::Input, &Self::Output>]) -> Shortcut {
        unique_writes_after(self.initial.as_ref(), part)
    }
}
