//! How a snapshot describes the operators of its job.

use serde::{Deserialize, Serialize};

/// The description of an operator in the notes of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Operator {
    pub(crate) name: String,
    /// The operator's index among the operators with this name.
    number: u32,
    /// The index of the source operator that feeds this operator. A source stores its own index.
    source: u32,
    /// Whether the operator has keyed state.
    pub(crate) is_stateful: bool,
    /// Whether the operator is a sink.
    pub(crate) is_sink: bool,
}

impl Operator {
    /// Creates the description of the next operator in a job. `before` lists the preceding
    /// operators.
    pub(crate) fn next(
        before: &[Self],
        name: &str,
        source: usize,
        (is_stateful, is_sink): (bool, bool),
    ) -> Self {
        let same = before.iter().filter(|operator| operator.name == name);
        Self {
            name: name.into(),
            number: u32::try_from(same.count()).unwrap_or(u32::MAX),
            source: u32::try_from(source).unwrap_or(u32::MAX),
            is_stateful,
            is_sink,
        }
    }

    pub(crate) fn full_name(&self) -> OperatorName {
        OperatorName(self.name.clone(), self.number)
    }

    pub(crate) fn set_full_name(&mut self, name: OperatorName) {
        OperatorName(self.name, self.number) = name;
    }

    pub(crate) fn source_index(&self) -> usize {
        operator_index(self.source)
    }

    pub(crate) fn sink_name(&self) -> Option<OperatorName> {
        self.is_sink.then(|| self.full_name())
    }

    pub(crate) fn has_same_name(&self, other: &Self) -> bool {
        (&self.name, self.number) == (&other.name, other.number)
    }

    /// Returns the source operator in `all` that feeds this operator.
    fn find_source<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        all.get(self.source_index())
    }

    pub(crate) fn is_source(&self, all: &[Self]) -> bool {
        self.find_source(all)
            .is_some_and(|source| source.has_same_name(self))
    }

    /// Only a source that lists splits has keyed state.
    pub(crate) fn lists_splits(&self, all: &[Self]) -> bool {
        self.is_source(all) && self.is_stateful
    }

    pub(crate) fn has_same_source(&self, all: &[Self], other: &Self, others: &[Self]) -> bool {
        let sources = self.find_source(all).zip(other.find_source(others));
        sources.is_some_and(|(own, other)| own.has_same_name(other))
    }
}

/// An operator's name, and its index among the operators that share this name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct OperatorName(pub(crate) String, pub(crate) u32);

pub(crate) fn operator_index(operator: u32) -> usize {
    usize::try_from(operator).unwrap_or(usize::MAX)
}
