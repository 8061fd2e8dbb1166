//! Access to the device configuration space over vhost-user. This module handles the two
//! configuration requests and their protocol feature before other messages reach the session.

use super::ConnectionError;
use super::socket::Message;
use crate::Header;

/// `VHOST_USER_GET_CONFIG`.
pub const GET_CONFIG: u32 = 24;
/// `VHOST_USER_SET_CONFIG`.
pub const SET_CONFIG: u32 = 25;
/// `VHOST_USER_PROTOCOL_F_CONFIG`.
pub const CONFIG: u64 = 1 << 9;

/// The part of the configuration space that a message refers to. The payload contains offset, size
/// and flags, followed by the bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The offset in the configuration space.
    pub offset: u32,
    /// The configuration bytes at the offset.
    pub bytes: Vec<u8>,
}

impl Part {
    /// Parses the payload of either request, or of a reply.
    ///
    /// # Errors
    ///
    /// If the number of bytes differs from the size field.
    pub fn decode(payload: &[u8]) -> Result<Self, ConnectionError> {
        let (words, bytes) = payload.split_at_checked(FIELDS).unwrap_or_default();
        let [[a, b, c, d], size, _] = words.as_chunks().0 else {
            return Err(ConnectionError::Part {
                bytes: payload.len(),
            });
        };
        let size = u32::from_le_bytes(*size);
        if usize::try_from(size) != Ok(bytes.len()) {
            return Err(ConnectionError::Part {
                bytes: payload.len(),
            });
        }
        Ok(Self {
            offset: u32::from_le_bytes([*a, *b, *c, *d]),
            bytes: bytes.to_vec(),
        })
    }

    /// The message for this part.
    #[must_use]
    pub fn message(&self, code: u32, is_reply: bool) -> Vec<u8> {
        let size = u32::try_from(self.bytes.len()).unwrap_or(u32::MAX);
        let fields = [self.offset, size, 0].map(u32::to_le_bytes);
        let header = Header {
            code,
            is_reply,
            needs_reply: false,
            size: 0,
        };
        header.message(&[fields.as_flattened(), &self.bytes].concat())
    }
}

/// Removes the `CONFIG` protocol feature from those that the front end enables, because the session
/// does not know it.
pub fn hide(message: &mut Message) {
    if message.header.code == SET_PROTOCOL_FEATURES
        && let Some(word) = message.payload.first_chunk_mut::<8>()
    {
        *word = (u64::from_le_bytes(*word) & !CONFIG).to_le_bytes();
    }
}

/// Adds the `CONFIG` protocol feature to the session's reply, a 64-bit value after the header.
pub fn offer(code: u32, answer: &mut [u8]) {
    if code == PROTOCOL_FEATURES
        && let Some(word) = answer.last_chunk_mut::<8>()
    {
        *word = (u64::from_le_bytes(*word) | CONFIG).to_le_bytes();
    }
}

/// Number of bytes before the contents.
const FIELDS: usize = 12;
const PROTOCOL_FEATURES: u32 = 15;
const SET_PROTOCOL_FEATURES: u32 = 16;
