//! One shard of the TCP connections. Sharding keeps polls cheap, since smoltcp scans all sockets of
//! a stack on each poll.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddrV4;

use smoltcp::iface::{Config, Interface, PollResult, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{self, State};
use smoltcp::time::Duration;
use smoltcp::wire::{HardwareAddress, IpAddress, IpCidr, IpListenEndpoint};

use super::super::UserAddresses;
use super::super::router::{FrameQueues, ROUTER_MAC, to_smoltcp_instant};
use super::ConnectionId;

pub(super) struct Stack {
    addresses: UserAddresses,
    interface: Box<Interface>,
    sockets: SocketSet<'static>,
    queues: FrameQueues,
    connections: BTreeMap<ConnectionId, Connection>,
    /// Sockets in TIME-WAIT whose streams the caller has yet to read to the end. They are not
    /// polled, because smoltcp discards unread data when that state expires.
    time_wait: BTreeMap<ConnectionId, Box<tcp::Socket<'static>>>,
    pub(super) next_poll: Option<u64>,
}

pub(super) struct Connection {
    socket: SocketHandle,
    /// The caller has seen the end of the guest's stream.
    pub(super) eof_reported: bool,
}

impl Stack {
    /// Creates a stack whose initial sequence numbers are seeded by `number`.
    pub(super) fn new(number: u64, addresses: UserAddresses) -> Self {
        let mut queues = FrameQueues::default();
        Self {
            addresses,
            interface: new_interface(&mut queues, number, &addresses),
            sockets: SocketSet::new(Vec::new()),
            queues,
            connections: BTreeMap::new(),
            time_wait: BTreeMap::new(),
            next_poll: None,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.connections.len()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = ConnectionId> {
        self.connections.keys().copied()
    }

    /// Queues a frame for the next poll.
    pub(super) fn receive(&mut self, frame: &[u8], now: u64) {
        self.queues.to_router.push_back(frame.to_vec());
        self.next_poll = Some(now);
    }

    /// Creates a listening socket for a guest's SYN. Returns `false` for a retransmission.
    pub(super) fn listen(&mut self, id: ConnectionId, to: SocketAddrV4, from: u16) -> bool {
        let address = IpAddress::Ipv4(*to.ip());
        let is_known = self.connections.values().any(|known| {
            let socket = self.sockets.get::<tcp::Socket<'_>>(known.socket);
            let (own, other) = (socket.local_endpoint(), socket.remote_endpoint());
            own.is_some_and(|own| own.port == to.port() && own.addr == address)
                && other.is_some_and(|other| other.port == from)
        });
        if is_known {
            return false;
        }
        let mut socket = tcp_socket();
        // Hold back the SYN-ACK until the remote peer accepts.
        socket.pause_synack(true);
        let endpoint = IpListenEndpoint {
            addr: Some(address),
            port: to.port(),
        };
        let listens = socket.listen(endpoint).is_ok();
        if listens {
            self.add(id, socket);
        }
        listens
    }

    /// Opens a connection from port `own` of the router to port `port` of the guest. Returns
    /// `false` on failure.
    pub(super) fn connect(&mut self, id: ConnectionId, port: u16, own: u16) -> bool {
        let mut socket = tcp_socket();
        let context = self.interface.context();
        let (to, from) = (
            (IpAddress::Ipv4(self.addresses.guest), port),
            (IpAddress::Ipv4(self.addresses.router), own),
        );
        let connects = socket.connect(context, to, from).is_ok();
        if connects {
            self.add(id, socket);
        }
        connects
    }

    fn add(&mut self, id: ConnectionId, socket: tcp::Socket<'static>) {
        let connection = Connection {
            socket: self.sockets.add(socket),
            eof_reported: false,
        };
        self.connections.insert(id, connection);
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&tcp::Socket<'static>> {
        let connection = self.connections.get(&id)?;
        Some(match self.time_wait.get(&id) {
            Some(socket) => socket.as_ref(),
            None => self.sockets.get(connection.socket),
        })
    }

    pub(super) fn get_mut(
        &mut self,
        id: ConnectionId,
    ) -> Option<(&mut Connection, &mut tcp::Socket<'static>)> {
        let connection = self.connections.get_mut(&id)?;
        let socket = match self.time_wait.get_mut(&id) {
            Some(socket) => socket.as_mut(),
            None => self.sockets.get_mut(connection.socket),
        };
        Some((connection, socket))
    }

    /// Runs the stack up to `now` and appends frames for the guest. Returns whether any connection
    /// may have changed.
    pub(super) fn poll(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) -> bool {
        let time = to_smoltcp_instant(now);
        let result = self
            .interface
            .poll(time, &mut self.queues, &mut self.sockets);
        frames.append(&mut self.queues.to_guest);
        let sockets = &mut self.sockets;
        self.connections.retain(|id, known| {
            let socket = sockets.get_mut(known.socket);
            let is_over = known.eof_reported && is_finished(socket);
            if is_over {
                sockets.remove(known.socket);
                self.time_wait.remove(id);
            } else if socket.state() == State::TimeWait {
                // Leave a closed socket without buffers in its place, so that the handle stays
                // valid.
                let empty = || tcp::SocketBuffer::new(Vec::new());
                let socket = std::mem::replace(socket, tcp::Socket::new(empty(), empty()));
                self.time_wait.insert(*id, Box::new(socket));
            }
            !is_over
        });
        let delay = self.interface.poll_delay(time, &self.sockets);
        // Limit the poll rate: a paused handshake always requests a poll, and a poll's cost grows
        // with the number of connections.
        let least = POLL_NS + POLL_EACH_NS * self.connections.len() as u64;
        let delay = delay.map(|delay| (delay.total_micros() * 1_000).max(least));
        self.next_poll = delay.map(|delay| now.saturating_add(delay));
        result == PollResult::SocketStateChanged
    }
}

/// Creates a router interface that accepts any destination address. It is boxed because it contains
/// a 64 KiB buffer, and copies of it would overflow the stack in unoptimized builds.
pub(super) fn new_interface(
    queues: &mut FrameQueues,
    seed: u64,
    own: &UserAddresses,
) -> Box<Interface> {
    let mut config = Config::new(HardwareAddress::Ethernet(ROUTER_MAC));
    config.random_seed = seed;
    let mut interface = Box::new(Interface::new(config, queues, to_smoltcp_instant(0)));
    interface.update_ip_addrs(|addresses| {
        let address = IpCidr::new(IpAddress::Ipv4(own.router), own.prefix());
        addresses.push(address).expect("room for one address");
    });
    interface.set_any_ip(true);
    let route = interface.routes_mut().add_default_ipv4_route(own.router);
    route.expect("room for one route");
    interface
}

fn tcp_socket() -> tcp::Socket<'static> {
    let buffer = |length| tcp::SocketBuffer::new(vec![0; length]);
    let mut socket = tcp::Socket::new(buffer(RECEIVE_BUFFER), buffer(SEND_BUFFER));
    socket.set_ack_delay(Some(ACK_DELAY));
    socket
}

/// Whether the socket can be dropped.
fn is_finished(socket: &tcp::Socket<'_>) -> bool {
    match socket.state() {
        State::Closed => socket.remote_endpoint().is_none(),
        // The guest gave up before it was connected.
        State::Listen | State::TimeWait => true,
        _ => false,
    }
}

/// The minimum polling interval.
const POLL_NS: u64 = 50_000;
const POLL_EACH_NS: u64 = 1_000;
/// The receive buffer size. Linux limits a packet to half of the window, so 64 KiB packets need
/// more than 128 KiB. This is the largest window that a scale factor of 2 allows.
const RECEIVE_BUFFER: usize = 0xffff << 2;
const SEND_BUFFER: usize = (64 << 10) - 1;
/// The ACK delay. It lets a local peer's response carry the ACK, which saves the guest an
/// interrupt.
const ACK_DELAY: Duration = Duration::from_micros(500);
