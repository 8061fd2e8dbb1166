//! A connection on which both sides can send requests.

use std::collections::VecDeque;
use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use super::ConnectionError;
use super::socket::{Received, Socket};
use crate::{Kind, Reply, Request};

type Result<T> = std::result::Result<T, ConnectionError>;

/// One side of a connection, with the messages that arrived while it waited for a reply.
#[derive(Debug)]
pub(super) struct Link {
    socket: Socket,
    next_id: u16,
    waiting: VecDeque<Received>,
}

impl Link {
    pub(super) fn new(socket: Socket) -> Self {
        Self {
            socket,
            next_id: 0,
            waiting: VecDeque::new(),
        }
    }

    /// Sends a request and waits for its reply. Commands that arrive in the meantime are passed to
    /// `serve`, and any command that `serve` hands back is queued.
    pub(super) fn call(
        &mut self,
        request: &Request,
        descriptors: &[BorrowedFd<'_>],
        mut serve: impl FnMut(&mut Socket, Received) -> Result<Option<Received>>,
    ) -> Result<Reply> {
        self.next_id = self.next_id.wrapping_add(1);
        let id = self.next_id;
        self.socket.send(&request.encode(id, true), descriptors)?;
        loop {
            let Some(message) = self.socket.receive()? else {
                return Err(ConnectionError::Disconnected);
            };
            if let Kind::Reply { .. } = message.header.kind {
                let answered = message.header.id;
                if answered != id {
                    return Err(ConnectionError::Unasked { id: answered });
                }
                return Ok(Reply::decode(request, &message.header, &message.payload)?);
            }
            if let Some(message) = serve(&mut self.socket, message)? {
                if self.waiting.len() == WAITING_MAX {
                    return Err(ConnectionError::Flooded);
                }
                self.waiting.push_back(message);
            }
        }
    }

    /// Returns the next message that is not a reply, or `None` if the other side has disconnected.
    pub(super) fn next(&mut self) -> Result<Option<Received>> {
        match self.waiting.pop_front() {
            Some(message) => Ok(Some(message)),
            None => self.socket.receive(),
        }
    }

    /// Waits for a message, for at most `limit` if there is one. Returns whether there is a
    /// message.
    pub(super) fn wait(&self, limit: Option<Duration>) -> io::Result<bool> {
        if !self.waiting.is_empty() {
            return Ok(true);
        }
        self.socket.wait(limit)
    }

    pub(super) fn socket(&mut self) -> &mut Socket {
        &mut self.socket
    }
}

/// Maximum number of queued commands.
const WAITING_MAX: usize = 64;
