//! Messages with file descriptors over a stream socket.

use std::io::{self, ErrorKind, Read};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::ConnectionError;
use crate::Header;

/// One side of a connection.
#[derive(Debug)]
pub(super) struct Socket(UnixStream);

/// A received message.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) header: Header,
    pub(super) payload: Vec<u8>,
    pub(super) descriptors: Vec<OwnedFd>,
}

impl Socket {
    /// Wraps a stream. If the rest of a message does not arrive within [`MESSAGE_TIMEOUT`], the
    /// connection is unusable.
    pub(super) fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_read_timeout(Some(MESSAGE_TIMEOUT))?;
        stream.set_write_timeout(Some(MESSAGE_TIMEOUT))?;
        Ok(Self(stream))
    }

    pub(super) fn send(
        &mut self,
        message: &[u8],
        descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        scm_rights::send(&self.0, message, descriptors)
    }

    /// Returns the next message, or `None` if the other side has disconnected. Waits until the
    /// message is complete.
    pub(super) fn receive(&mut self) -> Result<Option<Received>, ConnectionError> {
        let mut bytes = [0; Header::LENGTH];
        let descriptors = match scm_rights::receive_exact(&self.0, &mut bytes) {
            Ok(Some(descriptors)) => descriptors,
            Ok(None) => return Ok(None),
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let header = Header::decode(bytes)?;
        let mut payload = vec![0; header.size];
        self.0.read_exact(&mut payload)?;
        Ok(Some(Received {
            header,
            payload,
            descriptors,
        }))
    }

    /// Waits until the socket is readable, or until `limit` has elapsed if it is set. Returns
    /// whether the socket is readable.
    pub(super) fn wait(&self, limit: Option<Duration>) -> io::Result<bool> {
        let limit = limit.map(|limit| Timespec {
            tv_sec: i64::try_from(limit.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: limit.subsec_nanos().into(),
        });
        let mut polled = [PollFd::new(&self.0, PollFlags::IN)];
        match poll(&mut polled, limit.as_ref()) {
            Ok(ready) => Ok(ready > 0),
            Err(rustix::io::Errno::INTR) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Time limit for the rest of a message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
