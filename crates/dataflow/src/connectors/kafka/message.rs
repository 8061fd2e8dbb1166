//! A Kafka message that a sink sends.

use std::io;

use rdkafka::message::{BorrowedMessage, Headers, Message};
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;

/// The key, value and headers of a Kafka message. It can also be a record of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KafkaMessage {
    /// The key, whose hash selects the partition.
    pub key: Option<Vec<u8>>,
    /// The value. A message without one deletes its key from a compacted topic.
    pub value: Option<Vec<u8>>,
    /// The names and values of the headers, in order.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
}

/// The fields of a message in a snapshot. This format must not change with the public type.
type Stored<'a> = (
    Option<&'a Bytes>,
    Option<&'a Bytes>,
    Vec<(&'a str, Option<&'a Bytes>)>,
);

impl KafkaMessage {
    /// Creates a message with a value, and without a key or headers.
    pub fn new(value: impl Into<Vec<u8>>) -> Self {
        Self {
            value: Some(value.into()),
            ..Self::default()
        }
    }

    /// Copies a received message. Pass this function to a source to keep its messages whole.
    ///
    /// # Panics
    ///
    /// `rdkafka` panics if the name of a header is not UTF-8, which the protocol forbids.
    #[must_use]
    pub fn copy_of(message: &BorrowedMessage<'_>) -> Self {
        let headers = message.headers().into_iter().flat_map(Headers::iter);
        let headers = headers.map(|header| (header.key, header.value.map(Bytes::new)));
        let [key, value] = [message.key(), message.payload()].map(|bytes| bytes.map(Bytes::new));
        Self::from_stored((key, value, headers.collect()))
    }

    /// Sets the key.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Appends a header.
    #[must_use]
    pub fn with_header(mut self, name: &str, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push((name.into(), Some(value.into())));
        self
    }

    fn from_stored((key, value, headers): Stored<'_>) -> Self {
        let headers = headers.into_iter();
        Self {
            key: key.map(|bytes| bytes.to_vec()),
            value: value.map(|bytes| bytes.to_vec()),
            headers: headers
                .map(|(name, value)| (name.into(), value.map(|bytes| bytes.to_vec())))
                .collect(),
        }
    }

    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        let headers = self
            .headers
            .iter()
            .map(|(name, value)| (&name[..], value.as_deref().map(Bytes::new)));
        let stored: Stored<'_> = (
            self.key.as_deref().map(Bytes::new),
            self.value.as_deref().map(Bytes::new),
            headers.collect(),
        );
        postcard::to_io(&stored, bytes).expect("a vector takes any bytes");
    }

    /// Removes the first encoded message from `bytes`.
    pub(super) fn decode(bytes: &mut &[u8]) -> io::Result<Self> {
        let (stored, rest) = postcard::take_from_bytes(bytes).map_err(|_| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot holds no Kafka messages",
            )
        })?;
        *bytes = rest;
        Ok(Self::from_stored(stored))
    }

    /// Returns an upper bound for the size of a record batch that holds only this message.
    pub(super) fn batch_bytes(&self) -> u64 {
        let length = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter();
        let headers = headers.map(|(name, value)| HEADER_OVERHEAD + name.len() + length(value));
        (BATCH_OVERHEAD + length(&self.key) + length(&self.value) + headers.sum::<usize>()) as u64
    }
}

/// The 61 bytes of a batch's header, and the longest form of a record's own fields.
const BATCH_OVERHEAD: usize = 61 + 36;
/// The longest form of the two lengths in a header.
const HEADER_OVERHEAD: usize = 10;
