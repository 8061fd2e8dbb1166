//! The stored position in a log.
//!
//! It is the offset in 8 little-endian bytes, then the up to 256 bytes before that offset, and then
//! the [`Origin`] in postcard. It may end after each of these parts.

use serde::{Deserialize, Serialize};

use super::checked::{Position, fingerprint, fingerprint_length};
use super::place::Place;
use crate::TaskError;
use crate::body::message::to_bytes;

#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// The beginning of the next line.
    pub(super) position: Position,
    /// `None` until a log that may be rotated has been opened.
    pub(super) origin: Option<Origin>,
}

/// How the file that is being read relates to the other files of its log.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) place: Place,
    /// The first bytes that were read from the file, at most [`Origin::HEAD_BYTES`].
    pub(super) head: Vec<u8>,
    /// The position in the file that was read before.
    pub(super) previous: Option<Position>,
}

impl Origin {
    pub(super) const HEAD_BYTES: usize = 256;

    /// Takes note of the next bytes that were read from the file.
    pub(super) fn extend_head(&mut self, bytes: &[u8]) {
        let room = Self::HEAD_BYTES.saturating_sub(self.head.len());
        self.head.extend(bytes.iter().take(room));
    }
}

impl Cursor {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let offset = self.position.offset.to_le_bytes();
        let origin = self.origin.as_ref().map(to_bytes).unwrap_or_default();
        [&offset, fingerprint(&self.position.tail), &origin].concat()
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Result<Self, TaskError> {
        let (offset, rest) = bytes.split_first_chunk().ok_or(TaskError::Snapshot)?;
        let offset = u64::from_le_bytes(*offset);
        let (tail, origin) = rest.split_at(fingerprint_length(offset).min(rest.len()));
        let origin = match origin {
            [] => None,
            origin => Some(postcard::from_bytes(origin).map_err(|_| TaskError::Snapshot)?),
        };
        let tail = tail.to_vec();
        Ok(Self {
            position: Position { offset, tail },
            origin,
        })
    }
}
