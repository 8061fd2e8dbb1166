//! A string key-value store with get, put and append.

use crate::unique_appends::unique_pieces;
use crate::{Model, Operation, Shortcut};

/// A map from keys to initially empty strings, partitioned by key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyValue;

/// A request for one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyValueInput {
    /// The key.
    pub key: String,
    /// The operation on a key's value.
    pub request: KeyValueRequest,
}

/// The operation on a key's value.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyValueRequest {
    /// Reads the value.
    Get,
    /// Replaces the value.
    Put(String),
    /// Appends to the value.
    Append(String),
}

/// A key-value store's response.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyValueOutput {
    /// The value that a get returned.
    Value(String),
    /// A put or append completed.
    Done,
}

impl Model for KeyValue {
    type Input = KeyValueInput;
    type Output = KeyValueOutput;
    type State = String;
    type Part = String;

    fn part(&self, input: &Self::Input) -> String {
        input.key.clone()
    }

    fn initial(&self) -> String {
        String::new()
    }

    fn step(
        &self,
        state: &String,
        input: &Self::Input,
        output: Option<&Self::Output>,
        next: &mut Vec<String>,
    ) {
        match (&input.request, output) {
            (KeyValueRequest::Get, Some(KeyValueOutput::Value(value))) if value != state => {}
            (KeyValueRequest::Get, Some(KeyValueOutput::Value(_)) | None) => {
                next.push(state.clone());
            }
            (KeyValueRequest::Put(value), Some(KeyValueOutput::Done) | None) => {
                next.push(value.clone());
            }
            (KeyValueRequest::Append(value), Some(KeyValueOutput::Done) | None) => {
                next.push([state, value.as_str()].concat());
            }
            // The response does not match the request type.
            _ => {}
        }
    }

    fn never_changes(&self, input: &Self::Input, _: Option<&Self::Output>) -> bool {
        input.request == KeyValueRequest::Get
    }

    fn shortcut(&self, part: &[Operation<&Self::Input, &Self::Output>]) -> Shortcut {
        unique_pieces(part)
    }
}
