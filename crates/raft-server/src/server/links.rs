//! Outbound connections to peers. They are opened on demand, and reopened after an error or an idle
//! timeout.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use mio::Waker;
use raft_log::NodeId;

use super::Settings;
use super::sockets::Sockets;
use crate::identity::{ClusterId, DataDirId, Greeting};
use crate::incarnations::IncarnationHistory;
use crate::names::resolve_in_background;
use crate::protocol::Hello;

/// Minimum delay between connection attempts.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(20);
/// Minimum delay between DNS lookups for a peer.
const DNS_BACKOFF: Duration = Duration::from_secs(1);
/// A connection is replaced if the peer is silent for this long, because it may be half-open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Link {
    address: String,
    /// The resolved addresses, tried round-robin.
    resolved: Vec<SocketAddr>,
    next: usize,
    is_resolving: bool,
    resolve_after: Duration,
    /// The connection's slot, and the time at which it was opened.
    connection: Option<(usize, Duration)>,
    reconnect_after: Duration,
    last_received: Duration,
    /// Whether the peer has replied to the handshake.
    handshake_done: bool,
    /// Whether the next attempt uses the handshake of older releases.
    use_legacy_handshake: bool,
}

/// A peer, its configured address, and the result of resolving that address.
type DnsResult = (NodeId, String, io::Result<Vec<SocketAddr>>);

/// The handshake fields that depend on this server's stored state.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandshakeInfo {
    pub(super) dir_id: DataDirId,
    pub(super) cluster: Option<ClusterId>,
    pub(super) is_empty: bool,
}

#[derive(Debug)]
pub(super) struct Links {
    id: NodeId,
    cluster: String,
    address: String,
    by_node: BTreeMap<NodeId, Link>,
    dns_sender: Sender<DnsResult>,
    dns_results: Receiver<DnsResult>,
    waker: Arc<Waker>,
    /// This server's incarnation history, sent in each handshake.
    history: IncarnationHistory,
}

impl Links {
    pub(super) fn new(
        settings: &Settings,
        known: &[(NodeId, String)],
        waker: Arc<Waker>,
        history: IncarnationHistory,
    ) -> Self {
        let own_address = settings.peers.get(&settings.id);
        let (dns_sender, dns_results) = mpsc::channel();
        let mut links = Self {
            id: settings.id,
            cluster: settings.cluster.clone(),
            address: own_address.map_or_else(|| settings.listen.to_string(), Clone::clone),
            by_node: BTreeMap::new(),
            dns_sender,
            dns_results,
            waker,
            history,
        };
        for (node, address) in &settings.peers {
            links.set_address(*node, address);
        }
        links.update_addresses(known);
        links
    }

    pub(super) fn set_address(&mut self, node: NodeId, address: &str) {
        let link = self.by_node.entry(node).or_default();
        if link.address != address {
            address.clone_into(&mut link.address);
            link.reconnect_after = Duration::ZERO;
            link.resolve_after = Duration::ZERO;
            link.is_resolving = false;
            link.resolved.clear();
            link.next = 0;
        }
    }

    /// Adopts the peer addresses that were replicated through the log.
    pub(super) fn update_addresses(&mut self, known: &[(NodeId, String)]) {
        for (node, address) in known {
            self.set_address(*node, address);
        }
    }

    pub(super) fn address(&self, node: NodeId) -> Option<&str> {
        self.by_node.get(&node).map(|link| link.address.as_str())
    }

    pub(super) fn addresses(&self) -> Vec<(NodeId, String)> {
        let by_node = self.by_node.iter();
        by_node
            .map(|(node, link)| (*node, link.address.clone()))
            .collect()
    }

    /// The other servers.
    pub(super) fn others(&self) -> Vec<NodeId> {
        let by_node = self.by_node.keys().copied();
        by_node.filter(|node| *node != self.id).collect()
    }

    pub(super) fn record_message(&mut self, node: NodeId, now: Duration) {
        if let Some(link) = self.by_node.get_mut(&node) {
            link.last_received = now;
        }
    }

    /// Records that a peer has replied to the handshake.
    pub(super) fn record_handshake_reply(&mut self, node: NodeId, now: Duration) {
        if let Some(link) = self.by_node.get_mut(&node) {
            (link.last_received, link.handshake_done) = (now, true);
        }
    }

    /// Whether a message from `node` was received after `since`.
    pub(super) fn received_since(&self, node: NodeId, since: Duration) -> bool {
        self.by_node
            .get(&node)
            .is_some_and(|link| link.last_received > since)
    }

    /// Records a lost connection. `hung_up` is true if the peer closed it.
    pub(super) fn record_disconnect(&mut self, node: NodeId, now: Duration, hung_up: bool) {
        if let Some(link) = self.by_node.get_mut(&node) {
            link.connection = None;
            // An older peer hangs up on a handshake that it cannot decode. A hangup can have other
            // causes, so alternate between both versions.
            link.use_legacy_handshake =
                hung_up && !link.handshake_done && !link.use_legacy_handshake;
            link.reconnect_after = now + RECONNECT_BACKOFF;
        }
    }

    /// Collects finished DNS lookups. Returns their error messages.
    pub(super) fn poll_dns(&mut self, now: Duration) -> Vec<String> {
        let mut errors = Vec::new();
        while let Ok((node, address, resolved)) = self.dns_results.try_recv() {
            let Some(link) = self
                .by_node
                .get_mut(&node)
                .filter(|it| it.address == address)
            else {
                continue;
            };
            link.is_resolving = false;
            link.resolve_after = now + DNS_BACKOFF;
            link.next = 0;
            match resolved {
                Ok(resolved) => link.resolved = resolved,
                Err(error) => errors.push(error.to_string()),
            }
        }
        errors
    }

    /// Returns the slot of the connection to `node`. Connects first if necessary, unless the
    /// backoff is still running.
    pub(super) fn connect(
        &mut self,
        node: NodeId,
        now: Duration,
        local: HandshakeInfo,
        sockets: &mut Sockets,
    ) -> Option<usize> {
        let link = self.by_node.get_mut(&node)?;
        if let Some((slot, since)) = link.connection {
            if now.saturating_sub(link.last_received.max(since)) < IDLE_TIMEOUT {
                return Some(slot);
            }
            sockets.close(slot);
            link.connection = None;
        }
        if now < link.reconnect_after {
            return None;
        }
        link.reconnect_after = now + RECONNECT_BACKOFF;
        let address = self.next_address(node, now)?;
        let link = self.by_node.get_mut(&node)?;
        let slot = sockets.dial(&link.address, address, node)?;
        link.connection = Some((slot, now));
        link.handshake_done = false;
        let greeting = Greeting {
            cluster: self.cluster.clone(),
            from: self.id,
            to: node,
            address: self.address.clone(),
            folder: local.dir_id,
            cluster_id: local.cluster,
            is_empty: local.is_empty,
        };
        let hello = match link.use_legacy_handshake {
            true => Hello::Server(greeting),
            false => Hello::Introduced(greeting, self.history.clone()),
        };
        sockets.push(slot, &hello);
        Some(slot)
    }

    /// Returns the next address to try. Starts a background DNS lookup once all resolved addresses
    /// have been tried.
    fn next_address(&mut self, node: NodeId, now: Duration) -> Option<SocketAddr> {
        let link = self.by_node.get_mut(&node)?;
        if let Ok(literal) = link.address.parse() {
            return Some(literal);
        }
        if link.next >= link.resolved.len() {
            link.next = 0;
            if !link.is_resolving && now >= link.resolve_after {
                link.is_resolving = true;
                let (dns_sender, waker) = (self.dns_sender.clone(), self.waker.clone());
                let address = link.address.clone();
                resolve_in_background(address.clone(), move |resolved| {
                    // The server may have stopped.
                    let _gone = dns_sender.send((node, address, resolved)).is_err()
                        || waker.wake().is_err();
                });
            }
        }
        let next = link.resolved.get(link.next).copied();
        link.next += 1;
        next
    }

    /// Replaces the incarnation history, and reconnects to send it to all peers.
    pub(super) fn announce_history(&mut self, history: IncarnationHistory, sockets: &mut Sockets) {
        self.history = history;
        self.reconnect_all(sockets);
    }

    /// Closes all outbound connections to force new handshakes. Unflushed messages are dropped.
    pub(super) fn reconnect_all(&mut self, sockets: &mut Sockets) {
        for link in self.by_node.values_mut() {
            if let Some((slot, _)) = link.connection.take() {
                sockets.close(slot);
                link.reconnect_after = Duration::ZERO;
            }
        }
    }
}
