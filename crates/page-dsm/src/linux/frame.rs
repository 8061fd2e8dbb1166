//! Wire framing: a little-endian `u32` length, followed by a postcard-encoded value.

use std::io;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::release::ReleaseMessage;
use crate::{Config, Message};

/// The first message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) magic: [u8; 8],
    pub(super) node: u8,
    pub(super) sequential: Config,
    pub(super) release: Config,
    pub(super) parts: u8,
    /// The number of the snapshot from which the region is restored, or 0 for none.
    pub(super) snapshot: u64,
}

/// Identifies this version of the protocol.
pub(super) const MAGIC: [u8; 8] = *b"pagedsm2";

/// A message after the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Packet {
    /// A message about pages with sequential consistency.
    Sequential(Message<ByteBuf>),
    /// A message about pages with release consistency.
    Release(ReleaseMessage<ByteBuf>),
    /// A Chandy-Lamport marker. The sender has recorded its state for the snapshot with this
    /// number.
    Marker(u64),
}

/// Appends a frame.
pub(super) fn write(value: &impl Serialize, out: &mut Vec<u8>) -> io::Result<()> {
    let start = out.len();
    out.extend([0; 4]);
    postcard::to_io(value, &mut *out).map_err(io::Error::other)?;
    let length = u32::try_from(out.len() - start - 4).map_err(io::Error::other)?;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    Ok(())
}

/// A receive buffer that splits the byte stream into frames of bounded length.
#[derive(Debug)]
pub(super) struct Inbox {
    bytes: Vec<u8>,
    read: usize,
    filled: usize,
    limit: usize,
}

impl Inbox {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            bytes: vec![0; 1 << 16],
            read: 0,
            filled: 0,
            limit,
        }
    }

    /// Returns free buffer space to read into. Call [`mark_filled`](Self::mark_filled) afterwards
    /// with the number of bytes read. The buffer grows only as data arrives, regardless of the
    /// length that a frame header claims.
    pub(super) fn spare_capacity(&mut self) -> &mut [u8] {
        if self.read > 0 {
            self.bytes.copy_within(self.read..self.filled, 0);
            self.filled -= self.read;
            self.read = 0;
        }
        if self.filled == self.bytes.len() {
            self.bytes.resize(2 * self.filled, 0);
        }
        &mut self.bytes[self.filled..]
    }

    pub(super) fn mark_filled(&mut self, count: usize) {
        self.filled += count;
    }

    /// Decodes the next frame, or returns `None` if it has not fully arrived.
    pub(super) fn next<T: for<'a> Deserialize<'a>>(&mut self) -> io::Result<Option<T>> {
        let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
        let waiting = &self.bytes[self.read..self.filled];
        let Some((length, rest)) = waiting.split_first_chunk() else {
            return Ok(None);
        };
        let length = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
        if length > self.limit {
            let limit = self.limit;
            return Err(invalid(format!(
                "a message of {length} bytes; at most {limit} are allowed"
            )));
        }
        let Some(frame) = rest.get(..length) else {
            return Ok(None);
        };
        let (value, left) = postcard::take_from_bytes(frame)
            .map_err(|error| invalid(format!("a message that cannot be read: {error}")))?;
        if !left.is_empty() {
            return Err(invalid(format!(
                "a message with {} bytes too many",
                left.len()
            )));
        }
        self.read += 4 + length;
        Ok(Some(value))
    }
}
