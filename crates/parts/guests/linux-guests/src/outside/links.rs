//! The TCP relay between guest connections and host sockets, with backpressure.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::thread;
use std::time::{Duration, Instant};

use machine::network::{ConnectionId, FromGuest, Nat};
use mio::event::Event;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use rustix::net::sockopt::set_socket_linger;

/// The connections of one guest.
#[derive(Debug, Default)]
pub struct Links {
    all: BTreeMap<ConnectionId, Link>,
    /// A connection's poll token is this base plus its ID.
    tokens_from: usize,
    /// Connections that are new or have a pending socket event.
    due: BTreeSet<ConnectionId>,
    buffer: Vec<u8>,
}

#[derive(Debug)]
struct Link {
    socket: TcpStream,
    is_open: bool,
    can_read: bool,
    can_write: bool,
    /// The peer has closed or failed, so keep reading until EOF.
    peer_closed: bool,
    /// The peer's EOF was forwarded to the guest.
    sent_eof_to_guest: bool,
    /// The guest's EOF was forwarded to the peer.
    sent_eof_to_peer: bool,
}

/// A connection's state after relaying.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    Active,
    Closed,
    /// The guest reset the connection. The peer must see a reset too, not a clean EOF.
    ResetByGuest,
    ResetByPeer,
}

impl Links {
    /// Uses the 2^40 tokens from `first`, so that several guests can share a `Poll`.
    #[must_use]
    pub fn with_tokens_from(first: Token) -> Self {
        Self {
            tokens_from: first.0,
            ..Self::default()
        }
    }

    /// The number of connections.
    #[must_use]
    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// Adds a connected or connecting socket. Returns `false` if it cannot be registered.
    #[must_use]
    pub fn add(
        &mut self,
        id: ConnectionId,
        mut socket: TcpStream,
        is_open: bool,
        registry: &Registry,
    ) -> bool {
        let number = usize::try_from(id.0).unwrap_or(usize::MAX).min(TOKENS - 1);
        let token = Token(self.tokens_from + number);
        let both = Interest::READABLE | Interest::WRITABLE;
        if registry.register(&mut socket, token, both).is_err() {
            return false;
        }
        let _ = socket.set_nodelay(true);
        let link = Link {
            socket,
            is_open,
            can_read: false,
            can_write: false,
            peer_closed: false,
            sent_eof_to_guest: false,
            sent_eof_to_peer: false,
        };
        self.all.insert(id, link);
        self.due.insert(id);
        true
    }

    /// Records a socket readiness event.
    pub fn note(&mut self, event: &Event) {
        let id = ConnectionId((event.token().0 - self.tokens_from) as u64);
        if let Some(link) = self.all.get_mut(&id) {
            self.due.insert(id);
            link.peer_closed |= event.is_read_closed() || event.is_error();
            link.can_read |= event.is_readable() || link.peer_closed;
            link.can_write |= event.is_writable() || event.is_write_closed() || event.is_error();
        }
    }

    /// Relays data on all connections with activity at either end.
    pub fn pass(&mut self, nat: &mut Nat) {
        self.buffer.resize(BUFFER, 0);
        let mut due = std::mem::take(&mut self.due);
        due.extend(nat.changed());
        for id in due {
            let Some(link) = self.all.get_mut(&id) else {
                continue;
            };
            let state = match link.connect(id, nat) {
                LinkState::Active if link.is_open => link.relay_data(id, nat, &mut self.buffer),
                state => state,
            };
            match state {
                LinkState::Active => continue,
                LinkState::Closed => {}
                LinkState::ResetByGuest => {
                    let _ = set_socket_linger(&link.socket, Some(Duration::ZERO));
                }
                LinkState::ResetByPeer => nat.reset(id),
            }
            self.all.remove(&id);
        }
    }

    /// Closes all connections, after relaying the data that the NAT has acknowledged to the guest.
    /// Returns `false` if a peer has not accepted its data in time.
    pub(super) fn flush(&mut self, nat: &mut Nat, timeout: Duration) -> bool {
        let started = Instant::now();
        self.buffer.resize(BUFFER, 0);
        loop {
            self.all.retain(|&id, link| {
                let was_blocked = !std::mem::replace(&mut link.can_write, true);
                let is_active =
                    link.is_open && link.relay_data(id, nat, &mut self.buffer) == LinkState::Active;
                let is_blocked = is_active && !link.can_write;
                // Reset the connection if the peer was slow. The guest may have had more data to
                // send, so a clean EOF would hide the truncation.
                let is_truncated = (was_blocked || is_blocked) && !link.sent_eof_to_peer;
                let _ = set_socket_linger(&link.socket, is_truncated.then_some(Duration::ZERO));
                is_blocked
            });
            if self.all.is_empty() || started.elapsed() >= timeout {
                return std::mem::take(&mut self.all).is_empty();
            }
            thread::sleep(FLUSH_INTERVAL);
        }
    }
}

impl Link {
    /// Checks whether a non-blocking connect has completed.
    fn connect(&mut self, id: ConnectionId, nat: &mut Nat) -> LinkState {
        if self.is_open || !self.can_write {
            return LinkState::Active;
        }
        let has_failed = !matches!(self.socket.take_error(), Ok(None));
        if has_failed || self.socket.peer_addr().is_err() {
            return LinkState::ResetByPeer;
        }
        self.is_open = true;
        nat.connected(id);
        LinkState::Active
    }

    fn relay_data(&mut self, id: ConnectionId, nat: &mut Nat, buffer: &mut [u8]) -> LinkState {
        loop {
            let mut is_broken = false;
            let taken = nat.take(id, |bytes| match self.can_write {
                false => 0,
                true => match self.socket.write(bytes) {
                    Ok(count) => count,
                    Err(error) => {
                        self.can_write = false;
                        is_broken = error.kind() != ErrorKind::WouldBlock;
                        0
                    }
                },
            });
            match taken {
                _ if is_broken => return LinkState::ResetByPeer,
                FromGuest::Bytes(_) => {}
                FromGuest::Nothing => break,
                FromGuest::End => {
                    if !std::mem::replace(&mut self.sent_eof_to_peer, true) {
                        let _ = self.socket.shutdown(Shutdown::Write);
                    }
                    break;
                }
                FromGuest::Gone => return LinkState::ResetByGuest,
            }
        }
        while self.can_read && !self.sent_eof_to_guest {
            let room = nat.room(id).min(buffer.len());
            if room == 0 {
                break;
            }
            match self.socket.read(&mut buffer[..room]) {
                Ok(0) => {
                    nat.finish(id);
                    self.sent_eof_to_guest = true;
                }
                Ok(count) => {
                    nat.give(id, &buffer[..count]);
                    // A short read drained the socket. New data raises another event.
                    self.can_read = count == room || self.peer_closed;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.can_read = false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return LinkState::ResetByPeer,
            }
        }
        match self.sent_eof_to_guest && self.sent_eof_to_peer {
            true => LinkState::Closed,
            false => LinkState::Active,
        }
    }
}

const FLUSH_INTERVAL: Duration = Duration::from_millis(10);
const BUFFER: usize = 64 << 10;
/// The number of poll tokens per guest.
const TOKENS: usize = 1 << 40;
