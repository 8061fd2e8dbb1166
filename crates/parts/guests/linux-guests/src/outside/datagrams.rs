//! The UDP relay. Each guest source port gets an unconnected socket, so that any peer can reply.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use machine::network::Nat;
use mio::net::UdpSocket;
use mio::{Interest, Registry, Token};

use super::DATAGRAMS;

#[derive(Debug, Default)]
pub(super) struct Datagrams {
    /// Keyed by the guest's port.
    sockets: BTreeMap<u16, Port>,
    sent: u64,
}

#[derive(Debug)]
struct Port {
    socket: UdpSocket,
    /// Maps translated peer addresses back to the addresses that the guest used.
    seen: BTreeMap<SocketAddr, SocketAddrV4>,
    /// The send counter at the last use, for LRU eviction.
    used: u64,
}

impl Datagrams {
    pub(super) fn is_empty(&self) -> bool {
        self.sockets.is_empty()
    }

    /// Sends to `peer`, which the guest addressed as `to`. Drops the datagram on errors.
    pub(super) fn send(
        &mut self,
        from: u16,
        (to, peer): (SocketAddrV4, SocketAddr),
        bytes: &[u8],
        registry: &Registry,
    ) {
        self.sent += 1;
        if !self.sockets.contains_key(&from) {
            self.evict_lru();
            let Some(port) = open(from, registry) else {
                return;
            };
            self.sockets.insert(from, port);
        }
        if let Some(port) = self.sockets.get_mut(&from) {
            port.used = self.sent;
            if peer != SocketAddr::V4(to) && port.seen.len() < SEEN_MAX {
                port.seen.insert(peer, to);
            }
            let _ = port.socket.send_to(bytes, peer);
        }
    }

    /// Delivers a socket's datagrams to the guest. `token` is relative to `DATAGRAMS`.
    pub(super) fn receive(&mut self, token: usize, nat: &mut Nat) {
        let port = u16::try_from(token).unwrap_or_default();
        let Some(known) = self.sockets.get(&port) else {
            return;
        };
        let mut bytes = [0; PAYLOAD_MAX];
        while let Ok((count, from)) = known.socket.recv_from(&mut bytes) {
            let seen = known.seen.get(&from).copied();
            let seen = seen.or(match from {
                SocketAddr::V4(own) => Some(own),
                SocketAddr::V6(_) => None,
            });
            if let Some(from) = seen {
                nat.deliver(from, port, &bytes[..count]);
            }
        }
    }

    /// Closes the least recently used socket if the limit is reached.
    fn evict_lru(&mut self) {
        if self.sockets.len() < SOCKETS_MAX {
            return;
        }
        let oldest = self.sockets.iter().min_by_key(|(_, port)| port.used);
        if let Some(key) = oldest.map(|(&key, _)| key) {
            self.sockets.remove(&key);
        }
    }
}

fn open(port: u16, registry: &Registry) -> Option<Port> {
    let mut socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0).into()).ok()?;
    let token = Token(DATAGRAMS + usize::from(port));
    let watched = registry.register(&mut socket, token, Interest::READABLE);
    watched.ok()?;
    Some(Port {
        socket,
        seen: BTreeMap::new(),
        used: 0,
    })
}

const SOCKETS_MAX: usize = 256;
const SEEN_MAX: usize = 256;
/// The maximum UDP payload.
const PAYLOAD_MAX: usize = 65_507;
