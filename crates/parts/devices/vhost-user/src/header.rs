//! The twelve-byte header of a message.

use zerocopy::little_endian::U32;

/// Maximum payload of a message in bytes: that of a full memory table.
pub const PAYLOAD_MAX: usize = 8 + 32 * crate::REGIONS_MAX;

/// The header before the payload. The protocol uses the host's byte order; all hosts that this
/// crate supports are little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The number of the request.
    pub code: u32,
    /// Whether the message is a reply.
    pub is_reply: bool,
    /// Whether the sender expects a reply to a request that normally has none.
    pub needs_reply: bool,
    /// Length of the payload in bytes, at most [`PAYLOAD_MAX`].
    pub size: usize,
}

/// Why a header is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The protocol version is not 1.
    #[error("protocol version {version} instead of 1")]
    Version {
        /// The version in the flags.
        version: u32,
    },
    /// The flags are unknown.
    #[error("flags {flags:#x} have undefined bits")]
    Flags {
        /// The header's flags field.
        flags: u32,
    },
    /// The payload exceeds the maximum.
    #[error("payload length {size} exceeds the maximum")]
    TooLong {
        /// The length in the header.
        size: u32,
    },
}

impl Header {
    /// Length of a header in bytes.
    pub const LENGTH: usize = 12;

    /// Decodes a header.
    ///
    /// # Errors
    ///
    /// Returns what is wrong; the start of the next message is then unknown.
    pub fn decode(bytes: [u8; Self::LENGTH]) -> Result<Self, HeaderError> {
        let words: [U32; 3] = zerocopy::transmute!(bytes);
        let [code, flags, size] = words.map(U32::get);
        if flags & VERSION_MASK != VERSION {
            let version = flags & VERSION_MASK;
            return Err(HeaderError::Version { version });
        }
        if flags & !(VERSION_MASK | REPLY | NEED_REPLY) != 0 {
            return Err(HeaderError::Flags { flags });
        }
        match usize::try_from(size) {
            Ok(bytes) if bytes <= PAYLOAD_MAX => Ok(Self {
                code,
                is_reply: flags & REPLY != 0,
                needs_reply: flags & NEED_REPLY != 0,
                size: bytes,
            }),
            _ => Err(HeaderError::TooLong { size }),
        }
    }

    /// Encodes a message with this header and `payload`, whose length replaces
    /// [`size`](Self::size).
    ///
    /// # Panics
    ///
    /// If `payload` is longer than [`PAYLOAD_MAX`].
    #[must_use]
    pub fn message(&self, payload: &[u8]) -> Vec<u8> {
        assert!(payload.len() <= PAYLOAD_MAX, "a payload fits a message");
        let size = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        let mut flags = VERSION;
        if self.is_reply {
            flags |= REPLY;
        }
        if self.needs_reply {
            flags |= NEED_REPLY;
        }
        let words = [self.code, flags, size].map(u32::to_le_bytes);
        [words.as_flattened(), payload].concat()
    }
}

const VERSION_MASK: u32 = 0b11;
const VERSION: u32 = 1;
const REPLY: u32 = 1 << 2;
const NEED_REPLY: u32 = 1 << 3;
