//! A Kafka message that a sink sends.

use std::borrow::Cow;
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

/// A message that a sink checks or sends. It borrows from the sink's buffer, to spare two copies.
#[derive(Default)]
pub(super) struct Outgoing<'a> {
    pub(super) key: Option<Cow<'a, [u8]>>,
    pub(super) value: Option<Cow<'a, [u8]>>,
    pub(super) headers: Vec<(String, Option<Vec<u8>>)>,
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
        let headers = headers.map(|header| (header.key.into(), header.value.map(Vec::from)));
        Self {
            key: message.key().map(Vec::from),
            value: message.payload().map(Vec::from),
            headers: headers.collect(),
        }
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
        postcard::to_extend(&stored, bytes).expect("a vector takes any bytes");
    }
}

impl<'a> Outgoing<'a> {
    /// Removes the first encoded message from `bytes`.
    pub(super) fn decode(bytes: &mut &'a [u8]) -> io::Result<Self> {
        let (stored, rest) = postcard::take_from_bytes::<Stored<'a>>(bytes).map_err(|_| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot holds no Kafka messages",
            )
        })?;
        *bytes = rest;
        let (key, value, headers) = stored;
        let headers = headers.into_iter();
        let headers = headers.map(|(name, value)| (name.into(), value.map(|bytes| bytes.to_vec())));
        Ok(Self {
            key: key.map(|bytes| Cow::Borrowed(&**bytes)),
            value: value.map(|bytes| Cow::Borrowed(&**bytes)),
            headers: headers.collect(),
        })
    }

    /// Returns an upper bound for the size of a record batch that holds only this message.
    pub(super) fn batch_bytes(&self) -> u64 {
        let length = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        let mut bytes =
            BATCH_OVERHEAD + length(self.key.as_deref()) + length(self.value.as_deref());
        for (name, value) in &self.headers {
            bytes += HEADER_OVERHEAD + name.len() + length(value.as_deref());
        }
        bytes as u64
    }

    pub(super) fn into_message(self) -> KafkaMessage {
        KafkaMessage {
            key: self.key.map(Cow::into_owned),
            value: self.value.map(Cow::into_owned),
            headers: self.headers,
        }
    }

    pub(super) fn from_message(message: KafkaMessage) -> Self {
        Self {
            key: message.key.map(Cow::Owned),
            value: message.value.map(Cow::Owned),
            headers: message.headers,
        }
    }
}

/// The 61 bytes of a batch's header, and the longest form of a record's own fields.
const BATCH_OVERHEAD: usize = 61 + 36;
/// The longest form of the two lengths in a header.
const HEADER_OVERHEAD: usize = 10;
