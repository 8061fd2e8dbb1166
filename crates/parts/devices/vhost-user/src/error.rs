//! Why a session ends.

use std::io;
use std::path::PathBuf;

use vhost::vhost_user::Error as ProtocolError;

/// Why a session has ended, or cannot begin. A driver's mistake stops only its ring.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A message is malformed or out of place, or the connection has failed.
    #[error("the vhost-user connection has failed")]
    Protocol(#[source] ProtocolError),
    /// The front end names a ring that the device does not have.
    #[error("the device has no ring {0}: give the front end fewer queues")]
    NoSuchRing(u32),
    /// The back end does not offer these feature bits.
    #[error("the back end does not support the features {0:#x}")]
    Features(u64),
    /// A shared file ends before its region does, so an access would raise `SIGBUS`.
    #[error("the front end has shared a file that is shorter than its region")]
    ShortFile,
    /// Regions overlap, or the system refuses to map one.
    #[error("the front end's memory cannot be mapped")]
    Map(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The dirty log does not cover all memory.
    #[error(
        "the front end's dirty log is too small for its memory, so a migration would lose writes"
    )]
    LogTooSmall,
    /// The socket would replace a file that holds data.
    #[error("{} exists and is not a socket: choose another path", .0.display())]
    NotASocket(PathBuf),
    /// The socket cannot be created.
    #[error("cannot listen at {}", .0.display())]
    Listen(PathBuf, #[source] io::Error),
    /// A system call has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    /// A front end that is killed may leave half a message, or an unread reply.
    pub(crate) fn is_disconnection(&self) -> bool {
        use ProtocolError::{Disconnected, PartialMessage, SocketBroken};
        matches!(
            self,
            Self::Protocol(Disconnected | PartialMessage | SocketBroken(_))
        )
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(error: rustix::io::Errno) -> Self {
        Self::Io(error.into())
    }
}

/// `vhost` carries a handler's error as an I/O error, from which the inverse conversion takes it.
impl From<Error> for ProtocolError {
    fn from(error: Error) -> Self {
        Self::ReqHandlerError(io::Error::other(error))
    }
}

impl From<ProtocolError> for Error {
    fn from(error: ProtocolError) -> Self {
        match error {
            ProtocolError::ReqHandlerError(error) => error.downcast().unwrap_or_else(Self::Io),
            other => Self::Protocol(other),
        }
    }
}

impl From<vhost::Error> for Error {
    fn from(error: vhost::Error) -> Self {
        match error {
            vhost::Error::VhostUserProtocol(error) => error.into(),
            other => Self::Io(io::Error::other(other)),
        }
    }
}
