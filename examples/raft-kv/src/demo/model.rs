//! The store's sequential specification for the checker: an independent string per key.

use linearizability::Model;

/// An operation on one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct KeyOperation {
    pub(crate) key: String,
    pub(crate) kind: OperationKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum OperationKind {
    Get,
    Put(String),
    Append(String),
    Delete,
    Cas(Option<String>, String),
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OperationResult {
    Value(Option<String>),
    Done,
    Swapped(bool),
}

/// The model, in which all keys are initially absent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyValueModel;

impl Model for KeyValueModel {
    type Input = KeyOperation;
    type Output = OperationResult;
    type State = Option<String>;
    type Part = String;

    fn part(&self, request: &KeyOperation) -> String {
        request.key.clone()
    }

    fn initial(&self) -> Option<String> {
        None
    }

    fn step(
        &self,
        state: &Option<String>,
        request: &KeyOperation,
        answer: Option<&OperationResult>,
        next: &mut Vec<Option<String>>,
    ) {
        let (after, result) = match &request.kind {
            OperationKind::Get => (state.clone(), OperationResult::Value(state.clone())),
            OperationKind::Put(value) => (Some(value.clone()), OperationResult::Done),
            OperationKind::Append(value) => {
                let before = state.as_deref().unwrap_or("");
                (Some([before, value].concat()), OperationResult::Done)
            }
            OperationKind::Delete => (None, OperationResult::Done),
            OperationKind::Cas(expected, new) if state == expected => {
                (Some(new.clone()), OperationResult::Swapped(true))
            }
            OperationKind::Cas(..) => (state.clone(), OperationResult::Swapped(false)),
        };
        if answer.is_none_or(|answer| *answer == result) {
            next.push(after);
        }
    }

    fn never_changes(&self, request: &KeyOperation, answer: Option<&OperationResult>) -> bool {
        request.kind == OperationKind::Get || answer == Some(&OperationResult::Swapped(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use linearizability::{Budget, Outcome, Recorder, check};

    fn request(kind: OperationKind) -> KeyOperation {
        let key = "k".to_owned();
        KeyOperation { key, kind }
    }

    #[test]
    fn stale_read_is_detected_despite_pending_write() {
        for (read, right) in [(Some("1".to_owned()), true), (None, false)] {
            let mut clients = Recorder::default();
            clients
                .invoke(1, request(OperationKind::Put("1".to_owned())))
                .unwrap();
            clients.respond(1, OperationResult::Done).unwrap();
            clients
                .invoke(2, request(OperationKind::Append("2".to_owned())))
                .unwrap();
            clients.abandon(2).unwrap();
            clients.invoke(1, request(OperationKind::Get)).unwrap();
            clients.respond(1, OperationResult::Value(read)).unwrap();
            let outcome = check(&KeyValueModel, &clients.finish(), Budget::default());
            assert_eq!(matches!(outcome, Outcome::Linearizable(_)), right);
        }
    }
}
