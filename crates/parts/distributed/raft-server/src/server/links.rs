//! Outbound connections to peers. They are opened on demand, and reopened after an error or an idle
//! timeout.
//!
//! Settings, log and handshakes may name different addresses for a peer, and none of them tells
//! which is newer. They are tried in turn, and the one at which the peer answers is kept.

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
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of addresses kept for a peer, besides the configured one.
const ENDPOINTS_MAX: usize = 2;

/// A candidate address of a peer.
#[derive(Debug, Default)]
struct Endpoint {
    is_configured: bool,
    /// Whether a server of this cluster has replied at this address. Cleared when the address
    /// triggers a reconnect.
    has_replied: bool,
    address: String,
    /// The resolved addresses, tried round-robin.
    resolved: Vec<SocketAddr>,
    next: usize,
    is_resolving: bool,
    resolve_after: Duration,
}

#[derive(Debug, Default)]
struct Link {
    /// The peer's candidate addresses; never empty. The first one is the most likely to work, and
    /// is given to clients.
    endpoints: Vec<Endpoint>,
    /// The index of the endpoint that was tried last, and the number of attempts without a reply.
    current: usize,
    attempts: usize,
    /// The connection's slot, and the time at which it was opened.
    connection: Option<(usize, Duration)>,
    reconnect_after: Duration,
    last_received: Duration,
    /// Whether the peer has replied to the handshake.
    handshake_done: bool,
    /// Whether to reconnect, because the peer has announced an address that differs from the
    /// connected one.
    must_redial: bool,
}

impl Link {
    /// Inserts `address` at index `rank` of the endpoint list, or moves it up to that index. Does
    /// nothing if it is already at that index or an earlier one.
    fn insert(&mut self, address: &str, rank: usize) {
        let known = self.endpoints.iter().position(|it| it.address == address);
        let dialed = self
            .endpoints
            .get(self.current)
            .map(|it| it.address.clone());
        let endpoint = match known {
            Some(at) if at <= rank => return,
            Some(at) => self.endpoints.remove(at),
            None => Endpoint {
                address: address.to_owned(),
                ..Endpoint::default()
            },
        };
        self.endpoints.insert(rank, endpoint);
        let mut count = 0;
        self.endpoints.retain(|it| {
            count += 1;
            count <= ENDPOINTS_MAX || it.is_configured
        });
        self.current = self
            .endpoints
            .iter()
            .position(|it| Some(&it.address) == dialed.as_ref())
            .unwrap_or(0);
        (self.attempts, self.reconnect_after) = (0, Duration::ZERO);
    }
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
            let link = links.by_node.entry(*node).or_default();
            link.insert(address, 0);
            link.endpoints[0].is_configured = true;
        }
        links.update_addresses(known);
        links
    }

    pub(super) fn set_address(&mut self, node: NodeId, address: &str) {
        let link = self.by_node.entry(node).or_default();
        link.insert(address, 0);
        // Reconnect to the announced address, because a replaced server may be answering at the old
        // one. Do so only if the announced address has worked before. Otherwise, for example behind
        // NAT, both peers would reconnect forever.
        link.must_redial = link.current > 0 && std::mem::take(&mut link.endpoints[0].has_replied);
    }

    /// Adopts the peer addresses from the log, but prefers one that is known to work.
    pub(super) fn update_addresses(&mut self, known: &[(NodeId, String)]) {
        for (node, address) in known {
            let link = self.by_node.entry(*node).or_default();
            let is_confirmed = match *node == self.id {
                true => link.endpoints.first().is_some_and(|it| it.is_configured),
                false => link.connection.is_some() && link.handshake_done,
            };
            link.insert(address, usize::from(is_confirmed));
        }
    }

    pub(super) fn address(&self, node: NodeId) -> Option<&str> {
        self.by_node
            .get(&node)
            .map(|link| link.endpoints[0].address.as_str())
    }

    pub(super) fn addresses(&self) -> Vec<(NodeId, String)> {
        let by_node = self.by_node.iter();
        by_node
            .map(|(node, link)| (*node, link.endpoints[0].address.clone()))
            .collect()
    }

    /// The other servers.
    pub(super) fn other_server_ids(&self) -> Vec<NodeId> {
        let by_node = self.by_node.keys().copied();
        by_node.filter(|node| *node != self.id).collect()
    }

    pub(super) fn record_message(&mut self, node: NodeId, now: Duration) {
        if let Some(link) = self.by_node.get_mut(&node) {
            link.last_received = now;
        }
    }

    /// Records a reply to the handshake. Returns whether the peer had already replied on this
    /// connection.
    pub(super) fn record_handshake_reply(
        &mut self,
        node: NodeId,
        now: Duration,
        is_foreign: bool,
    ) -> bool {
        let Some(link) = self.by_node.get_mut(&node) else {
            return false;
        };
        link.last_received = now;
        // Move the working address to the front. Skip this if `attempts` is 0, which means that
        // another address was learned after this connection was opened.
        if !is_foreign && link.attempts > 0 {
            link.endpoints[..=link.current].rotate_right(1);
            link.endpoints[0].has_replied = true;
            (link.current, link.attempts) = (0, 0);
        }
        std::mem::replace(&mut link.handshake_done, true) && !is_foreign
    }

    /// Whether a message from `node` was received after `since`.
    pub(super) fn received_since(&self, node: NodeId, since: Duration) -> bool {
        self.by_node
            .get(&node)
            .is_some_and(|link| link.last_received > since)
    }

    /// Records a lost connection.
    pub(super) fn record_disconnect(&mut self, node: NodeId, now: Duration) {
        if let Some(link) = self.by_node.get_mut(&node) {
            link.connection = None;
            link.reconnect_after = now + RECONNECT_BACKOFF;
        }
    }

    /// Collects finished DNS lookups. Returns their error messages.
    pub(super) fn poll_dns(&mut self, now: Duration) -> Vec<String> {
        let mut errors = Vec::new();
        while let Ok((node, address, resolved)) = self.dns_results.try_recv() {
            let Some(endpoint) = self
                .by_node
                .get_mut(&node)
                .and_then(|link| link.endpoints.iter_mut().find(|it| it.address == address))
            else {
                continue;
            };
            endpoint.is_resolving = false;
            endpoint.resolve_after = now + DNS_BACKOFF;
            endpoint.next = 0;
            match resolved {
                Ok(resolved) => endpoint.resolved = resolved,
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
        let must_redial = std::mem::take(&mut link.must_redial);
        if let Some((slot, since)) = link.connection {
            if !must_redial && now.saturating_sub(link.last_received.max(since)) < IDLE_TIMEOUT {
                return Some(slot);
            }
            sockets.close(slot);
            link.connection = None;
        }
        if now < link.reconnect_after {
            return None;
        }
        link.reconnect_after = now + RECONNECT_BACKOFF;
        link.current = link.attempts % link.endpoints.len();
        link.attempts += 1;
        let address = self.next_address(node, now)?;
        let link = self.by_node.get_mut(&node)?;
        let endpoint = &link.endpoints[link.current];
        let slot = sockets.dial(&endpoint.address, address, node)?;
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
        let hello = Hello::Introduced(greeting, self.history.clone());
        sockets.push(slot, &hello);
        Some(slot)
    }

    /// Returns the next address to try. Starts a background DNS lookup once all resolved addresses
    /// have been tried.
    fn next_address(&mut self, node: NodeId, now: Duration) -> Option<SocketAddr> {
        let link = self.by_node.get_mut(&node)?;
        let endpoint = &mut link.endpoints[link.current];
        if let Ok(literal) = endpoint.address.parse() {
            return Some(literal);
        }
        if endpoint.next >= endpoint.resolved.len() {
            endpoint.next = 0;
            if !endpoint.is_resolving && now >= endpoint.resolve_after {
                endpoint.is_resolving = true;
                let (dns_sender, waker) = (self.dns_sender.clone(), self.waker.clone());
                let address = endpoint.address.clone();
                resolve_in_background(address.clone(), move |resolved| {
                    // Ignore errors, because the server may have stopped.
                    let _gone = dns_sender.send((node, address, resolved)).is_err()
                        || waker.wake().is_err();
                });
            }
        }
        let next = endpoint.resolved.get(endpoint.next).copied();
        endpoint.next += 1;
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

#[cfg(test)]
mod tests {
    use mio::net::TcpListener;
    use mio::{Poll, Token};

    use super::*;
    use crate::incarnations::DataDirState;

    #[test]
    fn announced_address_triggers_reconnect_only_if_peer_has_replied_there() {
        let bind = || TcpListener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listeners = [bind(), bind(), bind()];
        let [own, old, new] = listeners
            .each_ref()
            .map(|it| it.local_addr().unwrap().to_string());
        let peers = [(1, own), (2, old.clone())].into();
        let settings = Settings::new(1, peers, "unused".as_ref()).unwrap();
        let history = IncarnationHistory {
            lives: vec![1],
            since: 0,
            standing: DataDirState::Whole,
            asks: false,
        };
        let local = HandshakeInfo {
            dir_id: 1,
            cluster: None,
            is_empty: true,
        };
        let poll = Poll::new().unwrap();
        let waker = Arc::new(Waker::new(poll.registry(), Token(0)).unwrap());
        let mut sockets = Sockets::new(
            bind(),
            poll.registry().try_clone().unwrap(),
            crate::Security::Loopback,
        );
        let mut links = Links::new(&settings, &[], waker, history);
        let mut count_dials = |links: &mut Links, now| {
            let slot = links.connect(2, now, local, &mut sockets).unwrap();
            links.record_handshake_reply(2, now, false);
            sockets.generation(slot)
        };
        let after = |attempts| RECONNECT_BACKOFF * attempts;

        assert_eq!(count_dials(&mut links, after(0)), 1);
        links.set_address(2, &new);
        assert_eq!(count_dials(&mut links, after(1)), 1);
        links.record_disconnect(2, after(1));
        assert_eq!(count_dials(&mut links, after(2)), 2);
        links.set_address(2, &old);
        assert_eq!(count_dials(&mut links, after(3)), 3);
        links.set_address(2, &old);
        assert_eq!(count_dials(&mut links, after(4)), 3);
    }
}
