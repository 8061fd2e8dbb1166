//! Messages between tasks: batches of records whose type both ends of the channel know, and
//! watermarks.

use std::any::Any;
use std::sync::Arc;
use std::{fmt, io};

use chandy_lamport::state::StateError;
use schema_codec::SchemaError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::time::IDLE;
use crate::{TaskError, Time};

/// A type that can flow through a stream. Records can be sent between threads and serialized into
/// snapshots.
pub trait Record: Clone + Send + Sync + Serialize + DeserializeOwned + 'static {}

impl<T: Clone + Send + Sync + Serialize + DeserializeOwned + 'static> Record for T {}

/// A message on a channel between tasks.
#[derive(Clone)]
pub enum Message {
    /// A batch of records.
    Batch(Arc<dyn Batch>),
    /// A promise that no record with an earlier event time will follow on this channel. The special
    /// value `Time::MAX - 1` marks the channel as idle, so that receivers do not wait for it until
    /// its next watermark.
    Watermark(Time),
}

/// A type-erased batch of records.
pub trait Batch: Send + Sync {
    /// Returns the number of records.
    fn len(&self) -> usize;
    /// Returns whether the batch has no records.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Encodes the batch with postcard, without a schema.
    fn to_bytes(&self) -> Vec<u8>;
    /// Encodes the records with [`schema_codec::to_bytes`]. Returns `None` if the batch does not
    /// support this encoding.
    fn to_bytes_with_schema(&self) -> Option<Result<Vec<u8>, SchemaError>> {
        None
    }
    /// Converts the batch to the vector of records.
    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
}

impl<T: Record> Batch for Vec<T> {
    fn len(&self) -> usize {
        self.as_slice().len()
    }

    fn to_bytes(&self) -> Vec<u8> {
        to_bytes(self)
    }

    fn to_bytes_with_schema(&self) -> Option<Result<Vec<u8>, SchemaError>> {
        Some(schema_codec::to_bytes(self))
    }

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }
}

impl Message {
    /// Creates a message that holds a batch of records.
    #[must_use]
    pub fn of<T: Record>(records: Vec<T>) -> Self {
        Self::Batch(Arc::new(records))
    }

    /// Returns whether this message is a watermark beyond the latest time that the clock permits.
    pub(crate) fn is_ahead(&self, latest: Time) -> bool {
        matches!(self, Self::Watermark(time) if *time > latest && *time < IDLE)
    }

    /// Encodes the message. A watermark is the tag `0` followed by its time, and a batch is the tag
    /// `1` followed by its encoded records.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Watermark(time) => [&[0][..], &time.to_le_bytes()].concat(),
            Self::Batch(batch) => [&[1][..], &batch.to_bytes()].concat(),
        }
    }

    /// Like [`to_bytes`](Self::to_bytes), but encodes a batch with its schema, under the tag `2`.
    /// Snapshots and network connections use this form.
    ///
    /// # Errors
    ///
    /// Fails if the records cannot be serialized, or cannot be deserialized again.
    pub fn encode(&self) -> Result<Vec<u8>, TaskError> {
        if let Self::Batch(batch) = self
            && let Some(bytes) = batch.to_bytes_with_schema()
        {
            let failed = |error| TaskError::io("encoding records")(io::Error::other(error));
            return Ok([&[2][..], &bytes.map_err(failed)?].concat());
        }
        Ok(self.to_bytes())
    }

    /// Decodes a message of a channel with records of type `T`.
    ///
    /// # Errors
    ///
    /// Fails on bytes that are not an encoded message of this type.
    pub fn from_bytes<T: Record>(bytes: &[u8]) -> Result<Self, TaskError> {
        Self::decode::<T>(bytes).map_err(|_| TaskError::Snapshot)
    }

    /// Divides a batch into about `parts` batches. Any other message stays whole.
    pub(crate) fn divide<T: Record>(self, parts: usize) -> Result<Vec<Self>, TaskError> {
        let Self::Batch(batch) = self else {
            return Ok(vec![self]);
        };
        let mut rest = records::<T>(batch)?.into_iter();
        let length = rest.len().div_ceil(parts);
        let mut messages = Vec::new();
        while rest.len() > 0 {
            messages.push(Self::of(Vec::from_iter(rest.by_ref().take(length))));
        }
        Ok(messages)
    }

    pub(crate) fn decode<T: Record>(bytes: &[u8]) -> Result<Self, SchemaError> {
        let message = match bytes.split_first() {
            Some((0, time)) => time
                .try_into()
                .ok()
                .map(Time::from_le_bytes)
                .map(Self::Watermark),
            Some((1, records)) => from_bytes(records).ok().map(Self::of::<T>),
            Some((2, records)) => Some(Self::of::<T>(schema_codec::from_bytes(records)?)),
            _ => None,
        };
        Ok(message.ok_or(StateError::Form)?)
    }
}

/// Downcasts a batch to its records. They are copied only if the batch is shared.
pub(crate) fn records<T: Record>(batch: Arc<dyn Batch>) -> Result<Vec<T>, TaskError> {
    let records = batch.into_any().downcast::<Vec<T>>();
    let records = records.map_err(|_| TaskError::Type)?;
    Ok(Arc::try_unwrap(records).unwrap_or_else(|shared| shared.to_vec()))
}

pub(crate) fn to_bytes<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("a type that serde can write without names")
}

pub(crate) fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TaskError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|_| TaskError::Snapshot)?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(TaskError::Snapshot)
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Batch(batch) => write!(f, "{} records", batch.len()),
            Self::Watermark(time) => write!(f, "watermark {time}"),
        }
    }
}
