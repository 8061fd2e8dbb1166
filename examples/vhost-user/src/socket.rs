//! One side of a connection, with the method signatures of earlier releases.
#![deprecated = "use `vhost_user::linux::socket`"]

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use anyhow::Result;
use vhost_user::linux::socket;
use vhost_user::{Reply, Request};

pub use socket::{Message, Received};

/// One side of a connection.
#[derive(Debug)]
pub struct Socket(socket::Socket);

impl Socket {
    /// Uses an existing connection.
    #[must_use]
    pub fn new(stream: UnixStream) -> Self {
        Self(socket::Socket::new(stream))
    }

    /// Returns the next request, or `None` if the front end has disconnected.
    ///
    /// # Errors
    ///
    /// If the message does not follow the protocol.
    pub fn receive(&mut self) -> Result<Option<Received>> {
        Ok(self.0.receive()?)
    }

    /// Returns the next message of any kind, or `None` if the other side has disconnected.
    ///
    /// # Errors
    ///
    /// If the message does not follow the protocol.
    pub fn message(&mut self) -> Result<Option<Message>> {
        Ok(self.0.message()?)
    }

    /// Sends bytes with file descriptors.
    ///
    /// # Errors
    ///
    /// If the other side has disconnected.
    pub fn send(&mut self, message: &[u8], descriptors: &[BorrowedFd<'_>]) -> Result<()> {
        Ok(self.0.send(message, descriptors)?)
    }

    /// Sends a request, and waits for the reply if there is one.
    ///
    /// # Errors
    ///
    /// If the other side has disconnected or sends another reply.
    pub fn ask(&mut self, request: &Request, descriptors: &[BorrowedFd<'_>]) -> Result<Reply> {
        Ok(self.0.ask(request, descriptors)?)
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl From<Socket> for socket::Socket {
    fn from(socket: Socket) -> Self {
        socket.0
    }
}
