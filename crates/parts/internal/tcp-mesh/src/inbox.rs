//! Splits the bytes of a connection into messages.

use std::io::{self, ErrorKind, Read};

const INITIAL_BYTES: usize = 64 << 10;

/// The bytes that have arrived on a connection. The buffer grows with the bytes received, and
/// not with the length that a frame's header claims.
///
/// The methods take a function `decode`, such as [`frame::decode`](crate::frame::decode). It
/// returns the first message in the bytes and its length, or `None` if the message is incomplete.
/// It must refuse messages that are too long.
#[derive(Debug, Default)]
pub struct Inbox {
    bytes: Vec<u8>,
    consumed: usize,
    filled: usize,
}

impl Inbox {
    /// Returns the bytes that have arrived and are not decoded yet.
    pub fn unread(&self) -> &[u8] {
        &self.bytes[self.consumed..self.filled]
    }

    /// Reads from `stream` once, and returns whether that has used all free space, so that more
    /// bytes may be ready. The end of the stream is an `UnexpectedEof`.
    pub fn fill(&mut self, mut stream: impl Read) -> io::Result<bool> {
        if self.consumed > 0 {
            self.bytes.copy_within(self.consumed..self.filled, 0);
            self.filled -= self.consumed;
            self.consumed = 0;
        }
        if self.bytes.is_empty() {
            self.bytes = vec![0; INITIAL_BYTES];
        } else if self.filled == self.bytes.len() {
            self.bytes.resize(2 * self.filled, 0);
        }
        let count = stream.read(&mut self.bytes[self.filled..])?;
        if count == 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "it was closed"));
        }
        self.filled += count;
        Ok(self.filled == self.bytes.len())
    }

    /// Removes the next message, if all of it has arrived.
    pub fn take<T>(
        &mut self,
        decode: impl Fn(&[u8]) -> io::Result<Option<(T, usize)>>,
    ) -> io::Result<Option<T>> {
        let Some((message, length)) = decode(self.unread())? else {
            return Ok(None);
        };
        self.consumed += length;
        Ok(Some(message))
    }

    /// Reads until the next message is complete. After `WouldBlock`, the next call continues it.
    pub fn receive<T>(
        &mut self,
        mut stream: impl Read,
        decode: impl Fn(&[u8]) -> io::Result<Option<(T, usize)>>,
    ) -> io::Result<T> {
        loop {
            if let Some(message) = self.take(&decode)? {
                return Ok(message);
            }
            match self.fill(&mut stream) {
                Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
    }
}
