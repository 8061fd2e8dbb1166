//! A register that counts its changes, as a key of etcd does.

use std::hash::Hash;

use crate::{Model, Register, RegisterInput, RegisterOutput};

/// A register whose version starts at 0 and increases with each write and successful
/// compare-and-set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VersionedRegister<V> {
    /// The value before the first write.
    pub initial: Option<V>,
}

/// A [`VersionedRegister`]'s response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Versioned<V> {
    /// The version after the operation, if reported.
    pub version: Option<u64>,
    /// The operation's result.
    pub answer: RegisterOutput<V>,
}

impl<V: Clone + Eq + Hash> Model for VersionedRegister<V> {
    type Input = RegisterInput<V>;
    type Output = Versioned<V>;
    type State = (u64, Option<V>);
    type Part = ();

    fn part(&self, _: &Self::Input) {}

    fn initial(&self) -> Self::State {
        (0, self.initial.clone())
    }

    fn step(
        &self,
        (version, value): &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
        next: &mut Vec<Self::State>,
    ) {
        let changes = match input {
            RegisterInput::Read => false,
            RegisterInput::Write(_) => true,
            RegisterInput::CompareAndSet { expected, .. } => value.as_ref() == Some(expected),
        };
        let version = version + u64::from(changes);
        let told = output.and_then(|output| output.version);
        if told.is_some_and(|told| told != version) {
            return;
        }
        let mut values = Vec::new();
        let answer = output.map(|output| &output.answer);
        Register { initial: None }.step(value, input, answer, &mut values);
        next.extend(values.into_iter().map(|value| (version, value)));
    }

    fn never_changes(&self, input: &Self::Input, output: Option<&Self::Output>) -> bool {
        Register { initial: None }.never_changes(input, output.map(|output| &output.answer))
    }
}
