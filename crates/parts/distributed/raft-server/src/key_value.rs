//! The key-value state machine and its write operations.

use serde::{Deserialize, Serialize};

use crate::program::{Outcome, Program, Values};
use crate::protocol::{KEY_MAX, VALUE_MAX};
use crate::store::StoreError;

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation<'a> {
    /// Sets a value.
    Put {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        /// The value.
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
    /// Removes a value.
    Delete {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
    },
    /// Adds to the end of a value.
    Append {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        /// The bytes to append.
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
    /// Sets a value if the present one is as expected.
    CompareAndSet {
        /// The key.
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        /// The expected value; `None` if the key must be absent.
        #[serde(borrow, with = "serde_bytes")]
        expected: Option<&'a [u8]>,
        /// The value.
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
}

impl Operation<'_> {
    /// Whether the operation's key and value are within the size limits.
    pub fn fits(&self) -> bool {
        let (key, value) = match self {
            Self::Put { key, value } | Self::Append { key, value } => (key, value.len()),
            Self::CompareAndSet {
                key,
                expected,
                value,
            } => (key, value.len().max(expected.map_or(0, <[u8]>::len))),
            Self::Delete { key } => (key, 0),
        };
        key.len() <= KEY_MAX && value <= VALUE_MAX
    }
}

/// The [`Program`] that `raft-kv` runs, which stores one value per key and logs to standard error.
/// To use a different name or log destination, implement your own [`Program`] that calls
/// [`KeyValue::run`]. It serves the clients of its own name, and those of `raft-kv`.
#[derive(Clone, Copy, Debug)]
pub struct KeyValue;

impl Program for KeyValue {
    type Operation<'a> = Operation<'a>;

    const NAME: &'static str = "raft-kv";
    const CLIENTS: &'static str = "`raft-kv get`, `put` and the others";

    fn fits(operation: &Operation<'_>) -> bool {
        operation.fits()
    }

    fn frees_space(operation: &Operation<'_>) -> bool {
        matches!(operation, Operation::Delete { .. })
    }

    fn run(operation: &Operation<'_>, values: &mut Values<'_>) -> Result<Outcome, StoreError> {
        match *operation {
            Operation::Put { key, value } => values.insert(key, value)?,
            Operation::Delete { key } => values.remove(key)?,
            Operation::Append { key, value } => {
                let before = values.get(key)?.unwrap_or_default();
                if before.len() + value.len() > VALUE_MAX {
                    return Ok(Outcome::TooLong);
                }
                values.insert(key, &[&before, value].concat())?;
            }
            Operation::CompareAndSet {
                key,
                expected,
                value,
            } => {
                let is_expected = values.get(key)?.as_deref() == expected;
                if is_expected {
                    values.insert(key, value)?;
                }
                return Ok(Outcome::Swapped(is_expected));
            }
        }
        Ok(Outcome::Done)
    }

    fn report(server: u64, message: &str) {
        log::info!(target: "progress", "server {server}: {message}");
    }
}
