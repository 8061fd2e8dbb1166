//! The sixteen-byte header of a message.

use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, transmute};

use crate::DATA_MAX;

/// Maximum payload of a message in bytes: the maximum amount of data, plus the 16 bytes that give
/// its location and length.
pub const PAYLOAD_MAX: usize = DATA_MAX + 16;

/// The header before the payload. The protocol uses the host's byte order; all hosts that this
/// crate supports are little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// An id chosen by the sender; the reply has the same.
    pub id: u16,
    /// The number of the command.
    pub command: u16,
    /// Whether this is a command or a reply.
    pub kind: Kind,
    /// Length of the payload in bytes, at most [`PAYLOAD_MAX`].
    pub size: usize,
}

/// The kind of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A command, as opposed to a reply.
    Command {
        /// Whether the sender expects a reply.
        wants_reply: bool,
    },
    /// A reply to a command.
    Reply {
        /// A Linux error number, if the command failed.
        error: Option<u32>,
    },
}

/// Why a header is invalid. The start of the next message is then unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The length of the message is less than that of its header.
    #[error("message length {size} is less than that of its header")]
    TooShort {
        /// The length in the header.
        size: u32,
    },
    /// The payload exceeds the maximum.
    #[error("message length {size} exceeds the maximum")]
    TooLong {
        /// The length in the header.
        size: u32,
    },
    /// The flags are unknown, or an invalid combination.
    #[error("flags {flags:#x} are not defined")]
    Flags {
        /// The header's whole flags field.
        flags: u32,
    },
}

/// The wire format of a [`Header`].
#[derive(FromBytes, Immutable, IntoBytes)]
#[repr(C)]
struct RawHeader {
    id: U16,
    command: U16,
    total_size: U32,
    flags: U32,
    error: U32,
}

impl Header {
    /// Length of a header in bytes.
    pub const LENGTH: usize = 16;

    /// Decodes a header.
    ///
    /// # Errors
    ///
    /// Returns why the header is invalid.
    pub fn decode(bytes: [u8; Self::LENGTH]) -> Result<Self, HeaderError> {
        let raw: RawHeader = transmute!(bytes);
        let (total, flags, error) = (raw.total_size.get(), raw.flags.get(), raw.error.get());
        let kind = match (flags & TYPE, flags & !TYPE) {
            (COMMAND, 0) => Kind::Command { wants_reply: true },
            (COMMAND, NO_REPLY) => Kind::Command { wants_reply: false },
            (REPLY, 0) => Kind::Reply { error: None },
            (REPLY, ERROR) => Kind::Reply { error: Some(error) },
            _ => return Err(HeaderError::Flags { flags }),
        };
        let size = usize::try_from(total).unwrap_or(usize::MAX);
        let Some(size) = size.checked_sub(Self::LENGTH) else {
            return Err(HeaderError::TooShort { size: total });
        };
        if size > PAYLOAD_MAX {
            return Err(HeaderError::TooLong { size: total });
        }
        Ok(Self {
            id: raw.id.get(),
            command: raw.command.get(),
            kind,
            size,
        })
    }

    /// Returns whether the sender expects a reply.
    #[must_use]
    pub fn wants_reply(&self) -> bool {
        self.kind == Kind::Command { wants_reply: true }
    }

    /// Encodes a reply to this command with a Linux error number.
    #[must_use]
    pub fn refuse(&self, error: u32) -> Vec<u8> {
        let error = Some(error);
        let header = Self {
            kind: Kind::Reply { error },
            ..*self
        };
        header.message(&[])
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
        let size = u32::try_from(Self::LENGTH + payload.len()).unwrap_or(u32::MAX);
        let (flags, error) = match self.kind {
            Kind::Command { wants_reply: true } => (COMMAND, 0),
            Kind::Command { wants_reply: false } => (COMMAND | NO_REPLY, 0),
            Kind::Reply { error: None } => (REPLY, 0),
            Kind::Reply { error: Some(error) } => (REPLY | ERROR, error),
        };
        let raw = RawHeader {
            id: self.id.into(),
            command: self.command.into(),
            total_size: size.into(),
            flags: flags.into(),
            error: error.into(),
        };
        [raw.as_bytes(), payload].concat()
    }
}

const TYPE: u32 = 0xf;
const COMMAND: u32 = 0;
const REPLY: u32 = 1;
const NO_REPLY: u32 = 1 << 4;
const ERROR: u32 = 1 << 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips() {
        for kind in [
            Kind::Command { wants_reply: true },
            Kind::Command { wants_reply: false },
            Kind::Reply { error: None },
            Kind::Reply { error: Some(22) },
        ] {
            let header = Header {
                id: 0x1234,
                command: 9,
                kind,
                size: 3,
            };
            let message = header.message(b"abc");
            let bytes = *message.first_chunk().unwrap();
            assert_eq!(Header::decode(bytes), Ok(header));
            assert_eq!(&message[Header::LENGTH..], b"abc");
        }
    }

    #[test]
    fn invalid_message_sizes_are_rejected() {
        let sized = |size: u32| {
            let mut bytes = [0; Header::LENGTH];
            bytes[4..8].copy_from_slice(&size.to_le_bytes());
            Header::decode(bytes)
        };
        assert_eq!(sized(15), Err(HeaderError::TooShort { size: 15 }));
        assert_eq!(sized(16).unwrap().size, 0);
        let most = u32::try_from(16 + PAYLOAD_MAX).unwrap();
        assert_eq!(sized(most).unwrap().size, PAYLOAD_MAX);
        assert_eq!(
            sized(most + 1),
            Err(HeaderError::TooLong { size: most + 1 })
        );
        assert_eq!(
            sized(u32::MAX),
            Err(HeaderError::TooLong { size: u32::MAX })
        );
    }

    #[test]
    fn flags_that_contradict_each_other_are_refused() {
        for flags in [2u32, 0x20, 0x11, 0x40] {
            let mut bytes = [0; Header::LENGTH];
            bytes[4] = 16;
            bytes[8..12].copy_from_slice(&flags.to_le_bytes());
            assert_eq!(Header::decode(bytes), Err(HeaderError::Flags { flags }));
        }
    }
}
