//! Finds the peers among all that connect to a node.

use std::io;
use std::io::ErrorKind::{ConnectionAborted, ConnectionReset, WouldBlock};

/// Maximum number of connections whose greeting is incomplete. It leaves a process half of its
/// descriptors under the lowest common limit, which is 256 on macOS.
const WAITING_MAX: usize = 128;
/// A lack of descriptors does not lower that maximum below this.
const WAITING_MIN: usize = 16;
/// Maximum number of new connections in one call. It lets the caller check its deadline during a
/// flood, and gives a greeting several calls to arrive before its connection is the oldest.
const NEW_MAX: usize = 32;

/// A source of connections.
pub trait Listener {
    /// One connection.
    type Stream;

    /// Returns a new connection that does not block, or `WouldBlock` if there is none.
    fn accept_nonblocking(&self) -> io::Result<Self::Stream>;
}

/// A listener, and its connections that have not completed their greeting. Each of them has a
/// `Progress`, which holds what has arrived so far.
#[derive(Debug)]
pub struct Acceptor<L: Listener, Progress> {
    listener: L,
    /// The oldest connection is first.
    waiting: Vec<(L::Stream, Progress)>,
    /// It is lowered if the process runs out of descriptors.
    waiting_max: usize,
}

impl<L: Listener, Progress: Default> Acceptor<L, Progress> {
    /// Creates an acceptor. Dropping it closes the listener and the connections that wait.
    pub fn new(listener: L) -> Self {
        Self {
            listener,
            waiting: Vec::new(),
            waiting_max: WAITING_MAX,
        }
    }

    /// Calls `greet` for each connection, and returns the oldest one for which it succeeds. Its
    /// stream still does not block.
    ///
    /// If `greet` fails with `WouldBlock`, a later call continues that greeting. Any other error
    /// closes the connection. To report a peer with wrong settings, `greet` must therefore succeed,
    /// and leave the check to the caller.
    ///
    /// # Errors
    ///
    /// `WouldBlock` if no greeting is complete, or the listener's error. Call again after either.
    pub fn try_accept<T>(
        &mut self,
        mut greet: impl FnMut(&mut L::Stream, &mut Progress) -> io::Result<T>,
    ) -> io::Result<(L::Stream, Progress, T)> {
        let mut position = 0;
        for _ in 0..self.waiting.len() + NEW_MAX {
            if position == self.waiting.len() {
                self.admit()?;
                position = self.waiting.len() - 1;
            }
            let (stream, progress) = &mut self.waiting[position];
            match greet(stream, progress) {
                Ok(greeting) => {
                    let (stream, progress) = self.waiting.remove(position);
                    return Ok((stream, progress, greeting));
                }
                Err(error) if error.kind() == WouldBlock => position += 1,
                Err(_) => drop(self.waiting.remove(position)),
            }
        }
        Err(WouldBlock.into())
    }

    /// Adds a new connection at the end of `waiting`.
    fn admit(&mut self) -> io::Result<()> {
        let accepted = self.listener.accept_nonblocking();
        let kept = match accepted.as_ref().map_err(io::Error::kind) {
            Ok(_) => self.waiting_max - 1,
            Err(WouldBlock | ConnectionAborted | ConnectionReset) => self.waiting_max,
            // Other errors mean a lack of descriptors or memory, which silent connections may hold.
            // The node needs some for its own files and connections too.
            Err(_) => {
                let half = self.waiting.len() / 2;
                self.waiting_max = half.max(WAITING_MIN);
                half
            }
        };
        let excess = self.waiting.len().saturating_sub(kept);
        self.waiting.drain(..excess);
        self.waiting.push((accepted?, Progress::default()));
        Ok(())
    }
}
