//! Messages with file descriptors over a stream socket.

use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use super::ConnectionError;
use crate::{Header, Reply, Request};

/// One side of a connection.
#[derive(Debug)]
pub struct Socket(UnixStream);

/// A received message.
#[derive(Debug)]
pub struct Message {
    /// The message header.
    pub header: Header,
    /// The bytes after the header.
    pub payload: Vec<u8>,
    /// The file descriptors sent with the message.
    pub descriptors: Vec<OwnedFd>,
}

/// A received request.
#[derive(Debug)]
pub struct Received {
    /// The decoded request.
    pub request: Request,
    /// Whether a reply is requested in any case.
    pub needs_reply: bool,
    /// The file descriptors sent with the request.
    pub descriptors: Vec<OwnedFd>,
}

impl Socket {
    /// Uses an existing connection.
    #[must_use]
    pub fn new(stream: UnixStream) -> Self {
        Self(stream)
    }

    /// Returns the next request, or `None` if the front end has disconnected. Waits until the
    /// request is complete.
    ///
    /// # Errors
    ///
    /// If the message does not follow the protocol.
    pub fn receive(&mut self) -> Result<Option<Received>, ConnectionError> {
        let message = self.message()?;
        message.map(Message::decode).transpose()
    }

    /// Returns the next message of any kind, or `None` if the other side has disconnected. Waits
    /// until the message is complete.
    ///
    /// # Errors
    ///
    /// If the message does not follow the protocol.
    pub fn message(&mut self) -> Result<Option<Message>, ConnectionError> {
        let Some((header, descriptors)) = self.header()? else {
            return Ok(None);
        };
        Ok(Some(Message {
            header,
            payload: self.payload(&header)?,
            descriptors,
        }))
    }

    /// Sends bytes with file descriptors.
    ///
    /// # Errors
    ///
    /// If the other side has disconnected.
    pub fn send(
        &mut self,
        message: &[u8],
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(), ConnectionError> {
        Ok(scm_rights::send(&self.0, message, descriptors)?)
    }

    /// Sends a request, and waits for the reply if there is one.
    ///
    /// # Errors
    ///
    /// If the other side has disconnected or sends another reply.
    pub fn ask(
        &mut self,
        request: &Request,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<Reply, ConnectionError> {
        self.send(&request.encode(false), descriptors)?;
        if !request.has_answer() {
            return Ok(Reply::Number(0));
        }
        let Some((header, _)) = self.header()? else {
            return Err(ConnectionError::Disconnected);
        };
        let payload = self.payload(&header)?;
        Ok(Reply::decode(request.code(), &header, &payload)?)
    }

    /// Receives a header, with the file descriptors that arrive with its first byte.
    fn header(&mut self) -> Result<Option<(Header, Vec<OwnedFd>)>, ConnectionError> {
        let mut bytes = [0; Header::LENGTH];
        let Some(descriptors) = scm_rights::receive_exact(&self.0, &mut bytes)? else {
            return Ok(None);
        };
        Ok(Some((Header::decode(bytes)?, descriptors)))
    }

    fn payload(&mut self, header: &Header) -> io::Result<Vec<u8>> {
        let mut payload = vec![0; header.size];
        self.0.read_exact(&mut payload)?;
        Ok(payload)
    }
}

impl Message {
    /// Parses the message as a request.
    ///
    /// # Errors
    ///
    /// If the message is not a request.
    pub fn decode(self) -> Result<Received, ConnectionError> {
        let request = Request::decode(&self.header, &self.payload, self.descriptors.len())?;
        Ok(Received {
            request,
            needs_reply: self.header.needs_reply,
            descriptors: self.descriptors,
        })
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
