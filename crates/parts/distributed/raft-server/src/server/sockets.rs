//! The connection table, with limits on the number of connections and their buffer memory.

use mio::net::TcpListener;
use mio::{Registry, Token};
use raft_log::NodeId;
use serde::Serialize;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use super::connection::{Connection, Remote};
use super::resources;
use crate::Security;
use crate::stream::Stream;

/// Maximum number of connections.
const CONNECTIONS_MAX: usize = 16_384;
/// A quarter of the slots, up to this many, is reserved for peers and pending handshakes.
const RESERVED_SLOTS_MAX: usize = 512;
/// Idle time after which an evictable connection may be closed.
const EVICT_AFTER: Duration = Duration::from_secs(1);
/// Maximum memory for incomplete requests and unread replies of all clients.
const CLIENT_BUFFER_BYTES_MAX: usize = 512 << 20;
/// The token of slot 0. Lower tokens belong to the listener and the waker.
const FIRST_TOKEN: usize = 2;

#[derive(Debug)]
pub(super) struct Sockets {
    listener: TcpListener,
    registry: Registry,
    security: Security,
    slots: Vec<Option<Connection>>,
    free: Vec<usize>,
    generation: u64,
    /// Maximum number of connections.
    capacity: usize,
    clients: usize,
    /// The total buffer capacity of all clients.
    buffer_bytes: usize,
    /// Whether `accept` ran out of slots or file descriptors and must be retried.
    accept_pending: bool,
    /// Slots with data to read.
    readable: BTreeSet<usize>,
    /// Slots to flush.
    dirty: Vec<usize>,
    scratch: Vec<u8>,
}

impl Sockets {
    pub(super) fn new(listener: TcpListener, registry: Registry, security: Security) -> Self {
        Self {
            listener,
            registry,
            security,
            slots: Vec::new(),
            free: Vec::new(),
            generation: 0,
            capacity: resources::connections_max().min(CONNECTIONS_MAX),
            clients: 0,
            buffer_bytes: 0,
            accept_pending: false,
            readable: BTreeSet::new(),
            dirty: Vec::new(),
            scratch: vec![0; 64 << 10],
        }
    }

    /// Accepts new connections. If the table is full, evicts idle connections that are unidentified
    /// or rejected.
    pub(super) fn accept(&mut self, now: Duration) {
        self.accept_pending = false;
        loop {
            if self.len() >= self.capacity {
                let Some(slot) = self.eviction_candidate(now) else {
                    self.accept_pending = true;
                    return;
                };
                self.close(slot);
            }
            match self.listener.accept() {
                Ok((socket, _)) => {
                    let accepted = Stream::accept(socket, &self.security).ok();
                    let slot = accepted.and_then(|stream| self.add(stream, Remote::Unknown));
                    if let Some(connection) = slot.and_then(|slot| self.get_mut(slot)) {
                        connection.last_received = now;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // Readiness is edge-triggered: no new event will arrive for the backlog.
                Err(error) if resources::is_exhaustion(&error) => {
                    self.accept_pending = true;
                    return;
                }
                // Ignore other errors, which mean that the remote end has already closed the
                // connection.
                Err(_) => {}
            }
        }
    }

    /// Whether `accept` must be retried without waiting for an event.
    pub(super) fn accept_pending(&self) -> bool {
        self.accept_pending
    }

    fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns the slot of the oldest connection that is evictable and idle. Only idle connections
    /// qualify, so that a new connection has time to send its handshake.
    fn eviction_candidate(&self, now: Duration) -> Option<usize> {
        let all = self.slots.iter().enumerate();
        let occupied = all.filter_map(|(slot, connection)| Some((slot, connection.as_ref()?)));
        let evictable = occupied.filter(|(_, connection)| {
            let is_idle = now.saturating_sub(connection.last_received) >= EVICT_AFTER;
            connection.remote.is_evictable() && is_idle
        });
        let oldest = evictable.min_by_key(|(_, connection)| connection.generation);
        oldest.map(|(slot, _)| slot)
    }

    /// Maximum number of clients.
    pub(super) fn clients_max(&self) -> usize {
        self.capacity - (self.capacity / 4).min(RESERVED_SLOTS_MAX)
    }

    /// Classifies a new client as within or over the connection limit.
    pub(super) fn classify_client(&self) -> Remote {
        match self.clients < self.clients_max() {
            true => Remote::Client,
            false => Remote::ExcessClient,
        }
    }

    /// Sets a connection's endpoint kind, and updates the client count.
    pub(super) fn set_remote(&mut self, slot: usize, remote: Remote) {
        if let Some(connection) = self.slots.get_mut(slot).and_then(Option::as_mut) {
            self.clients += usize::from(remote == Remote::Client);
            self.clients -= usize::from(connection.remote == Remote::Client);
            connection.remote = remote;
        }
    }

    /// Starts connecting to a peer. Returns the connection's slot.
    pub(super) fn dial(&mut self, name: &str, address: SocketAddr, peer: NodeId) -> Option<usize> {
        let stream = Stream::connect(name, address, &self.security).ok()?;
        self.add(stream, Remote::OutboundPeer(peer))
    }

    fn add(&mut self, mut stream: Stream, remote: Remote) -> Option<usize> {
        if self.len() >= self.capacity {
            return None;
        }
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        let token = Token(slot + FIRST_TOKEN);
        if stream.register(&self.registry, token).is_err() {
            self.free.push(slot);
            return None;
        }
        self.generation += 1;
        self.slots[slot] = Some(Connection {
            stream,
            remote,
            generation: self.generation,
            last_received: Duration::ZERO,
            buffer_bytes: 0,
            has_announced: false,
            release: None,
            is_of_other_service: false,
            keepalive_after: Duration::ZERO,
            closing: false,
        });
        Some(slot)
    }

    pub(super) fn handle_event(&mut self, token: Token, readable: bool) {
        let slot = token.0 - FIRST_TOKEN;
        if readable {
            self.readable.insert(slot);
        }
        self.dirty.push(slot);
    }

    pub(super) fn has_unread(&self) -> bool {
        !self.readable.is_empty()
    }

    /// Takes the readable slots. New connections come last, so that clients that have just
    /// disconnected no longer count against the limit.
    pub(super) fn take_readable(&mut self) -> Vec<usize> {
        let mut all: Vec<_> = std::mem::take(&mut self.readable).into_iter().collect();
        all.sort_by_key(|slot| {
            let connection = self.slots.get(*slot).and_then(Option::as_ref);
            connection.is_some_and(|connection| connection.remote == Remote::Unknown)
        });
        all
    }

    /// Reads from the socket and takes the connection's input buffer. Returns `None` if the slot is
    /// empty.
    ///
    /// # Errors
    ///
    /// If the input violates TLS.
    pub(super) fn read(&mut self, slot: usize) -> io::Result<Option<(Remote, Vec<u8>)>> {
        let Some(connection) = self.slots.get_mut(slot).and_then(Option::as_mut) else {
            return Ok(None);
        };
        let stream = &mut connection.stream;
        match stream.fill(&mut self.scratch) {
            Ok(true) if stream.unread => {
                self.readable.insert(slot);
            }
            Ok(true) => {}
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                // Try to deliver the TLS alert.
                let _gone = stream.flush().is_err();
                return Err(error);
            }
            _ => connection.closing = true,
        }
        Ok(Some((connection.remote, std::mem::take(&mut stream.input))))
    }

    /// Puts unconsumed input back, and closes the connection if it is marked as closing. Returns
    /// the peer if that closed an outbound connection.
    pub(super) fn return_input(&mut self, slot: usize, rest: Vec<u8>) -> Option<NodeId> {
        let connection = self.slots.get_mut(slot)?.as_mut()?;
        connection.stream.input = rest;
        self.enforce_memory_limit(slot);
        if self.get_mut(slot)?.closing {
            return self.close(slot);
        }
        None
    }

    /// Updates a client's memory accounting. If the total is over the limit and the client uses
    /// more than its share, marks it for closing.
    fn enforce_memory_limit(&mut self, slot: usize) {
        let Some(connection) = self.slots.get_mut(slot).and_then(Option::as_mut) else {
            return;
        };
        if connection.remote.is_client() {
            if self.buffer_bytes > CLIENT_BUFFER_BYTES_MAX / 4 {
                connection.stream.shrink();
            }
            let buffer_bytes = connection.stream.held();
            self.buffer_bytes = self.buffer_bytes - connection.buffer_bytes + buffer_bytes;
            connection.buffer_bytes = buffer_bytes;
            connection.closing |= self.buffer_bytes > CLIENT_BUFFER_BYTES_MAX
                && buffer_bytes > CLIENT_BUFFER_BYTES_MAX / self.clients.max(1);
        }
    }

    pub(super) fn get_mut(&mut self, slot: usize) -> Option<&mut Connection> {
        self.slots.get_mut(slot)?.as_mut()
    }

    pub(super) fn get(&self, slot: usize) -> Option<&Connection> {
        self.slots.get(slot)?.as_ref()
    }

    pub(super) fn generation(&self, slot: usize) -> u64 {
        let connection = self.slots.get(slot).and_then(Option::as_ref);
        connection.map_or(0, |connection| connection.generation)
    }

    /// Queues a frame. If the buffer is full, a client is disconnected; a message to a peer is
    /// dropped, which Raft tolerates.
    pub(super) fn push<T: Serialize>(&mut self, slot: usize, value: &T) {
        if let Some(connection) = self.slots.get_mut(slot).and_then(Option::as_mut) {
            if !connection.stream.push(value) {
                connection.closing = connection.remote == Remote::Client;
            }
            self.dirty.push(slot);
        }
    }

    /// Queues unframed text for an HTTP or Redis client.
    pub(super) fn push_text(&mut self, slot: usize, text: &str) {
        if let Some(connection) = self.get_mut(slot) {
            connection.stream.push_text(text);
            self.dirty.push(slot);
        }
    }

    /// Flushes queued output. Returns the peers whose outbound connections failed.
    pub(super) fn flush(&mut self) -> Vec<NodeId> {
        let mut disconnected = Vec::new();
        for slot in std::mem::take(&mut self.dirty) {
            let Some(connection) = self.slots.get_mut(slot).and_then(Option::as_mut) else {
                continue;
            };
            let flushed = connection.stream.flush();
            self.enforce_memory_limit(slot);
            if flushed.is_err() || self.get_mut(slot).is_some_and(|it| it.closing) {
                disconnected.extend(self.close(slot));
            }
        }
        disconnected
    }

    /// Closes a connection. Returns the peer if it was an outbound one.
    pub(super) fn close(&mut self, slot: usize) -> Option<NodeId> {
        let mut connection = self.slots.get_mut(slot)?.take()?;
        self.readable.remove(&slot);
        self.free.push(slot);
        self.clients -= usize::from(connection.remote == Remote::Client);
        self.buffer_bytes -= connection.buffer_bytes;
        // Ignore errors, because dropping the connection closes the socket in any case.
        let _gone = connection.stream.deregister(&self.registry).is_err();
        match connection.remote {
            Remote::OutboundPeer(peer) => Some(peer),
            _ => None,
        }
    }
}
