//! Serde types as rows.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::io;
use std::ops::Deref;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::row::access::{Sink, Source};
use crate::row::encoding::{Decoder, push_bytes};
use crate::row::schema::{Enclosing, Schema};
use crate::row::sort_key::SortKey;
use crate::row::value::{Result, RowError};
use crate::row::{Row, allocation_bytes};

/// Makes another crate's serde type a [`Row`]. It dereferences to the value.
///
/// The value passes through serde when it is wrapped, and cannot be changed afterwards. So anything
/// that serde drops, such as a field with `#[serde(skip)]`, is dropped at once and in every run.
/// This takes microseconds for each value, so derive `Row` for types of your own.
///
/// In JSON it is any value, and in CSV and Parquet it is text that contains JSON.
///
/// ```
/// use rdd::Serde;
/// use serde_json::{Value, json};
///
/// #[derive(Clone, rdd::Row)]
/// struct Event {
///     id: u64,
///     details: Serde<Value>,
/// }
///
/// let event = Event { id: 1, details: Serde::new(&json!({"clicks": 3}))? };
/// assert_eq!(event.details["clicks"], 3);
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone)]
pub struct Serde<T> {
    /// What `bytes` decode to.
    value: T,
    /// The value with its schema, so that a checkpoint survives changes of `T`.
    bytes: Box<[u8]>,
}

impl<T: Serialize + DeserializeOwned> Serde<T> {
    /// Serializes `value`, and wraps what that deserializes to.
    ///
    /// # Errors
    ///
    /// If either step fails.
    pub fn new(value: &T) -> io::Result<Self> {
        let bytes = schema_codec::to_canonical_bytes(std::slice::from_ref(value));
        let wrapped = bytes.and_then(|bytes| Self::of_bytes(&bytes));
        wrapped.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))
    }

    pub(crate) fn of_bytes(bytes: &[u8]) -> Result<Self, schema_codec::SchemaError> {
        let value = schema_codec::from_bytes(bytes)?.pop();
        Ok(Self {
            value: value.ok_or(schema_codec::FormatError::Form)?,
            bytes: bytes.into(),
        })
    }
}

impl<T> Serde<T> {
    /// Returns the value.
    pub fn into_inner(self) -> T {
        self.value
    }
}

impl<T: Serialize + DeserializeOwned + Clone + Send + Sync + 'static> Row for Serde<T> {
    const ALLOCATES: bool = true;

    fn describe(_: &mut Enclosing) -> Schema {
        Schema::Foreign
    }

    fn encode(&self, out: &mut Vec<u8>) {
        push_bytes(&self.bytes, out);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        match input.is_from_serde {
            true => Self::new(&schema_codec::take_positional(&mut input.rest).ok()?).ok(),
            false => Self::of_bytes(input.bytes()?).ok(),
        }
    }

    /// Serde does not reveal the value's memory. It is taken to be thrice that of its bytes.
    fn heap_bytes(&self) -> usize {
        allocation_bytes(4 * self.bytes.len())
    }

    fn read<S: Source>(source: &mut S) -> Result<Self> {
        Self::new(&source.foreign()?).map_err(RowError::value)
    }

    fn write<S: Sink>(&self, sink: &mut S) -> Result<()> {
        sink.foreign(&self.value)
    }
}

impl<T> Deref for Serde<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: fmt::Debug> fmt::Debug for Serde<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}

impl<T: PartialEq> PartialEq for Serde<T> {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl<T: Eq> Eq for Serde<T> {}

impl<T: Hash> Hash for Serde<T> {
    fn hash<H: Hasher>(&self, to: &mut H) {
        self.value.hash(to);
    }
}

impl<T: Ord> PartialOrd for Serde<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T: Ord> Ord for Serde<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.value.cmp(other)
    }
}

impl<T: Ord> SortKey for Serde<T>
where
    Self: Row,
{
    fn compare(&self, other: &Self) -> Ordering {
        self.cmp(other)
    }
}
