//! The state machine: one value for each key.

use std::io;

use raft_node::{Context, DiskMap, GroupId, Rows, Service};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// The store is one group.
pub const GROUP: GroupId = 1;
/// Maximum length of a key in bytes.
pub const KEY_MAX: usize = 4 << 10;
/// Maximum length of a value in bytes.
pub const VALUE_MAX: usize = 1 << 20;

/// A change of one key. The logs of `raft-server` have these variants and fields in this order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields' names say all")]
pub enum Operation {
    /// Sets a value.
    Put { key: ByteBuf, value: ByteBuf },
    /// Removes a value.
    Delete { key: ByteBuf },
    /// Adds to the end of a value.
    Append { key: ByteBuf, value: ByteBuf },
    /// Sets a value if the present one is as expected. `None` expects no value.
    CompareAndSet {
        key: ByteBuf,
        expected: Option<ByteBuf>,
        value: ByteBuf,
    },
}

impl Operation {
    /// Returns the operation that sets a value.
    pub fn put(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        Self::Put {
            key: ByteBuf::from(key),
            value: ByteBuf::from(value),
        }
    }

    fn fits(&self) -> bool {
        match self {
            Self::Put { key, value }
            | Self::Append { key, value }
            | Self::CompareAndSet { key, value, .. } => {
                key.len() <= KEY_MAX && value.len() <= VALUE_MAX
            }
            Self::Delete { key } => key.len() <= KEY_MAX,
        }
    }
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// It was applied.
    Done,
    /// Whether the value was as expected, and so has been replaced.
    Swapped(bool),
    /// Nothing has changed, because the key or the value would be too long.
    TooLong,
}

/// The commands and queries of the store.
#[derive(Debug)]
pub struct KeyValue;

/// The state machine of the store.
pub type Store = DiskMap<KeyValue>;

pub(crate) fn apply(rows: &mut Rows<'_>, operation: Operation) -> io::Result<Effect> {
    if !operation.fits() {
        return Ok(Effect::TooLong);
    }
    match operation {
        Operation::Put { key, value } => rows.insert(key, value)?,
        Operation::Delete { key } => _ = rows.remove(key)?,
        Operation::Append { key, value } => {
            let before = rows.get(&key)?.unwrap_or_default();
            if before.len() + value.len() > VALUE_MAX {
                return Ok(Effect::TooLong);
            }
            rows.insert(key, [before, value.into_vec()].concat())?;
        }
        Operation::CompareAndSet {
            key,
            expected,
            value,
        } => {
            let is_expected = rows.get(&key)? == expected.map(ByteBuf::into_vec);
            if is_expected {
                rows.insert(key, value)?;
            }
            return Ok(Effect::Swapped(is_expected));
        }
    }
    Ok(Effect::Done)
}

impl Service for KeyValue {
    type Command = Operation;
    type Reply = Effect;
    type Query = ByteBuf;
    type Answer = Option<ByteBuf>;

    fn apply(rows: &mut Rows<'_>, operation: Operation, _: &Context) -> io::Result<Effect> {
        apply(rows, operation)
    }

    fn query(rows: &Rows<'_>, key: ByteBuf, _: &Context) -> io::Result<Option<ByteBuf>> {
        Ok(rows.get(key)?.map(ByteBuf::from))
    }

    fn frees_space(operation: &Operation) -> bool {
        matches!(operation, Operation::Delete { .. })
    }
}
