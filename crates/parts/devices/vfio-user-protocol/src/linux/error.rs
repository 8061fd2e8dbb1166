//! Why a connection ended.

use std::io;

use crate::{HeaderError, ReplyError};

/// Why a request failed, or a connection cannot continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionError {
    /// The socket failed, or the other side stopped in the middle of a message.
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// The other side disconnected before it replied.
    #[error("the other side has disconnected")]
    Disconnected,
    /// A message's header is invalid, so the next message cannot be found.
    #[error("the header of a message is invalid")]
    Header(#[from] HeaderError),
    /// The reply is an error, or does not fit the request.
    #[error("a request failed")]
    Reply(#[from] ReplyError),
    /// A reply's message ID matches no pending request.
    #[error("reply {id} has no request")]
    Unasked {
        /// The reply's message ID.
        id: u16,
    },
    /// The other side sent too many requests before it replied.
    #[error("the other side sent more than 64 requests before it replied")]
    Flooded,
    /// The device uses another version of the protocol.
    #[error("the device speaks version {major}.{minor} of the protocol")]
    Version {
        /// Major version.
        major: u16,
        /// Minor version.
        minor: u16,
    },
    /// The device is not a PCI function, or one without configuration space or interrupts.
    #[error("the device is not a complete PCI function")]
    NotPci,
}
