//! A sans-I/O NAT router. The caller relays the guest's connections, usually to host sockets.

mod datagrams;
mod stack;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::SocketAddrV4;

use pc_chipset::{Section, StateError};
use smoltcp::iface::{Interface, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{self, RecvError, State};
use smoltcp::socket::udp;
use smoltcp::wire::{
    ArpOperation, ArpPacket, EthernetAddress, EthernetFrame, EthernetProtocol, IpProtocol,
    Ipv4Packet, TcpPacket, UdpPacket,
};

use self::stack::{Connection, Stack};
use super::router::{FrameQueues, ROUTER, ROUTER_MAC, to_smoltcp_instant, udp_socket};
use super::{UserAddresses, dhcp};
use crate::devices::Wire;

/// Identifies one of the guest's TCP connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// An outbound request from the guest.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NatRequest {
    /// A connection attempt. Complete it with [`Nat::connected`] or [`Nat::reset`].
    Connect {
        /// The new connection.
        id: ConnectionId,
        /// The destination.
        to: SocketAddrV4,
    },
    /// An outbound UDP datagram. Pass replies to [`Nat::deliver`].
    Datagram {
        /// The guest's port.
        from: u16,
        /// The destination.
        to: SocketAddrV4,
        /// The payload.
        bytes: Vec<u8>,
    },
}

/// The result of [`Nat::take`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FromGuest {
    /// The number of bytes consumed.
    Bytes(usize),
    /// The guest has sent nothing more yet.
    Nothing,
    /// The guest has shut down its sending side.
    End,
    /// The connection is closed on both sides, or the guest has reset it.
    Gone,
}

/// A NAT network backend. The router at 10.0.2.2 represents the host and leases 10.0.2.15 to the
/// guest; see [`with_addresses`](Self::with_addresses) to change that. The caller owns the sockets
/// and the clock, and receives the traffic for every destination.
pub struct Nat {
    addresses: UserAddresses,
    /// Handles all traffic that belongs to no TCP connection.
    interface: Box<Interface>,
    sockets: SocketSet<'static>,
    queues: FrameQueues,
    dhcp: SocketHandle,
    /// The TCP stacks, keyed by [`stack_index_for_ports`].
    stacks: BTreeMap<u64, Stack>,
    next: u64,
    requests: VecDeque<NatRequest>,
    changed: BTreeSet<ConnectionId>,
    guest: EthernetAddress,
    /// The IP identification of the last datagram sent to the guest.
    datagrams: u16,
    now: u64,
    next_poll: Option<u64>,
}

impl Default for Nat {
    fn default() -> Self {
        Self::new()
    }
}

impl Nat {
    /// Maximum number of concurrent connections; further ones are refused.
    pub const CONNECTIONS_MAX: usize = 4096;
    /// The address at which the guest reaches the host.
    pub const HOST: std::net::Ipv4Addr = ROUTER;

    /// Creates a network at time zero.
    #[must_use]
    pub fn new() -> Self {
        Self::with_addresses(UserAddresses::default())
    }

    /// Like [`new`](Self::new), with custom addresses.
    #[must_use]
    pub fn with_addresses(addresses: UserAddresses) -> Self {
        let mut queues = FrameQueues::default();
        let interface = stack::new_interface(&mut queues, 0, &addresses);
        let mut sockets = SocketSet::new(Vec::new());
        let dhcp = sockets.add(udp_socket(67));
        Self {
            addresses,
            interface,
            sockets,
            queues,
            dhcp,
            stacks: BTreeMap::new(),
            next: 0,
            requests: VecDeque::new(),
            changed: BTreeSet::new(),
            guest: EthernetAddress::BROADCAST,
            datagrams: 0,
            now: 0,
            next_poll: Some(0),
        }
    }

    /// The network's addresses.
    #[must_use]
    pub fn addresses(&self) -> &UserAddresses {
        &self.addresses
    }

    /// Takes the guest's requests since the last call.
    pub fn requests(&mut self) -> impl Iterator<Item = NatRequest> {
        std::mem::take(&mut self.requests).into_iter()
    }

    /// Whether no connection is open, or being opened.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.count() == 0
    }

    /// Takes the connections that may have become readable or writable since the last call.
    pub fn changed(&mut self) -> impl Iterator<Item = ConnectionId> {
        std::mem::take(&mut self.changed).into_iter()
    }

    fn count(&self) -> usize {
        self.stacks.values().map(Stack::count).sum()
    }

    /// Completes the guest's handshake after the remote peer has accepted the connection.
    pub fn connected(&mut self, id: ConnectionId) {
        if let Some((_, socket)) = self.socket(id) {
            socket.pause_synack(false);
        }
    }

    /// Sends the guest a TCP reset, because the outbound connection failed or was aborted.
    pub fn reset(&mut self, id: ConnectionId) {
        if let Some((connection, socket)) = self.socket(id) {
            socket.abort();
            connection.eof_reported = true;
        }
    }

    /// Opens a connection to a guest port. Returns `None` if there are too many connections.
    pub fn open(&mut self, port: u16) -> Option<ConnectionId> {
        if self.count() >= Self::CONNECTIONS_MAX {
            return None;
        }
        // Cycle through the ephemeral ports, so that each is reused as late as possible.
        let own = EPHEMERAL + u16::try_from(self.next % u64::from(u16::MAX - EPHEMERAL)).ok()?;
        let (id, stack) = self.allocate_connection(port, own);
        stack.connect(id, port, own).then_some(id)
    }

    /// Passes data from the guest to `take`, which returns the number of bytes it consumed.
    pub fn take(&mut self, id: ConnectionId, take: impl FnOnce(&[u8]) -> usize) -> FromGuest {
        let now = self.now;
        let Some(stack) = self.stacks.get_mut(&(id.0 % STACKS)) else {
            return FromGuest::Gone;
        };
        let Some((connection, socket)) = stack.get_mut(id) else {
            return FromGuest::Gone;
        };
        if matches!(socket.state(), State::SynSent | State::SynReceived) {
            return FromGuest::Nothing;
        }
        let taken = socket.recv(|bytes| {
            let taken = if bytes.is_empty() { 0 } else { take(bytes) };
            (taken, taken)
        });
        let (found, has_work) = match taken {
            Ok(0) => (FromGuest::Nothing, false),
            Ok(count) => (FromGuest::Bytes(count), true),
            Err(end) => {
                let is_new = !std::mem::replace(&mut connection.eof_reported, true);
                let found = match end {
                    RecvError::Finished => FromGuest::End,
                    RecvError::InvalidState => FromGuest::Gone,
                };
                (found, is_new)
            }
        };
        if has_work {
            stack.next_poll = Some(now);
        }
        found
    }

    /// The free space in the send buffer towards the guest.
    #[must_use]
    pub fn room(&self, id: ConnectionId) -> usize {
        let stack = self.stacks.get(&(id.0 % STACKS));
        let socket = stack.and_then(|stack| stack.get(id));
        socket.map_or(0, |socket| match socket.may_send() {
            true => socket.send_capacity() - socket.send_queue(),
            false => 0,
        })
    }

    /// Sends data to the guest. Returns the number of bytes that [fit](Self::room).
    pub fn give(&mut self, id: ConnectionId, bytes: &[u8]) -> usize {
        let socket = self.socket(id);
        socket.map_or(0, |(_, socket)| socket.send_slice(bytes).unwrap_or(0))
    }

    /// Sends the guest a FIN after all queued data.
    pub fn finish(&mut self, id: ConnectionId) {
        if let Some((_, socket)) = self.socket(id) {
            // Disable delayed ACKs, because a socket in TIME-WAIT is dropped immediately and could
            // not send a pending one.
            socket.set_ack_delay(None);
            socket.close();
        }
    }

    /// Borrows a connection's socket and schedules a poll of its stack.
    fn socket(&mut self, id: ConnectionId) -> Option<(&mut Connection, &mut tcp::Socket<'static>)> {
        let stack = self.stacks.get_mut(&(id.0 % STACKS))?;
        stack.next_poll = Some(self.now);
        stack.get_mut(id)
    }

    /// Selects the stack for a new connection, and allocates an ID that encodes the stack's index.
    fn allocate_connection(&mut self, one: u16, other: u16) -> (ConnectionId, &mut Stack) {
        let number = stack_index_for_ports(one, other);
        let id = ConnectionId(self.next * STACKS + number);
        self.next += 1;
        let stack = self
            .stacks
            .entry(number)
            .or_insert_with(|| Stack::new(id.0, self.addresses));
        stack.next_poll = Some(self.now);
        (id, stack)
    }

    /// Dispatches a guest frame, turning outbound traffic into requests. Returns whether the
    /// router's own interface should receive it.
    fn dispatch_guest_frame(&mut self, bytes: &[u8]) -> bool {
        let Ok(frame) = EthernetFrame::new_checked(bytes) else {
            return false;
        };
        self.guest = frame.src_addr();
        if frame.ethertype() != EthernetProtocol::Ipv4 {
            if ArpPacket::new_checked(frame.payload())
                .is_ok_and(|packet| packet.operation() == ArpOperation::Reply)
            {
                // Each stack has its own ARP cache.
                for stack in self.stacks.values_mut() {
                    stack.receive(bytes, self.now);
                }
            }
            return true;
        }
        let Ok(packet) = Ipv4Packet::new_checked(frame.payload()) else {
            return false;
        };
        let (to, payload) = (packet.dst_addr(), packet.payload());
        match packet.next_header() {
            IpProtocol::Tcp => match TcpPacket::new_checked(payload) {
                Ok(segment) => {
                    let to = SocketAddrV4::new(to, segment.dst_port());
                    let begins = segment.syn() && !segment.ack();
                    !self.dispatch_tcp_segment(bytes, begins, to, segment.src_port())
                }
                Err(_) => false,
            },
            IpProtocol::Udp if packet.more_frags() || packet.frag_offset() > 0 => false,
            IpProtocol::Udp => match UdpPacket::new_checked(payload) {
                Ok(datagram) if datagram.dst_port() == 67 => true,
                Ok(datagram) if !to.is_broadcast() && !to.is_multicast() => {
                    if self.requests.len() < REQUESTS_MAX {
                        self.requests.push_back(NatRequest::Datagram {
                            from: datagram.src_port(),
                            to: SocketAddrV4::new(to, datagram.dst_port()),
                            bytes: datagram.payload().to_vec(),
                        });
                    }
                    false
                }
                _ => false,
            },
            // Other protocols, such as ICMP, are not forwarded.
            _ => to == self.addresses.router,
        }
    }

    /// Passes a TCP segment to the stack of its connection, and creates the connection if the
    /// segment is a SYN. Returns whether a stack accepted the segment.
    fn dispatch_tcp_segment(
        &mut self,
        frame: &[u8],
        begins: bool,
        to: SocketAddrV4,
        from: u16,
    ) -> bool {
        let mut is_new = false;
        if begins && self.count() < Self::CONNECTIONS_MAX {
            let (id, stack) = self.allocate_connection(to.port(), from);
            is_new = stack.listen(id, to, from);
            if is_new {
                self.requests.push_back(NatRequest::Connect { id, to });
            }
        }
        let number = stack_index_for_ports(to.port(), from);
        let Some(stack) = self.stacks.get_mut(&number) else {
            return false;
        };
        stack.receive(frame, self.now);
        // Poll now, so that the SYN binds to its own listening socket. Other segments are batched.
        if is_new {
            self.poll_stack(number);
        }
        true
    }

    fn poll_stack(&mut self, number: u64) {
        if let Some(stack) = self.stacks.get_mut(&number)
            && stack.poll(self.now, &mut self.queues.to_guest)
        {
            self.changed.extend(stack.ids());
        }
    }

    fn poll(&mut self) {
        let now = self.now;
        let is_due = |at: Option<u64>| at.is_some_and(|at| at <= now);
        if is_due(self.next_poll) {
            let time = to_smoltcp_instant(now);
            self.interface
                .poll(time, &mut self.queues, &mut self.sockets);
            let dhcp = self.sockets.get_mut::<udp::Socket<'_>>(self.dhcp);
            if dhcp::serve_dhcp_request(dhcp, &self.addresses).is_some() {
                self.interface
                    .poll(time, &mut self.queues, &mut self.sockets);
            }
            let delay = self.interface.poll_delay(time, &self.sockets);
            self.next_poll = delay.map(|delay| now + (delay.total_micros() * 1_000).max(POLL_NS));
        }
        let due = self
            .stacks
            .iter()
            .filter(|(_, stack)| is_due(stack.next_poll));
        let due: Vec<_> = due.map(|(&number, _)| number).collect();
        for number in due {
            self.poll_stack(number);
        }
    }
}

/// The stack index for a pair of ports, in either order.
fn stack_index_for_ports(one: u16, other: u16) -> u64 {
    (u64::from(one) + u64::from(other)) % STACKS
}

impl Wire for Nat {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.now = now;
        if self.dispatch_guest_frame(frame) {
            self.queues.to_router.push_back(frame.to_vec());
            self.next_poll = Some(now);
        }
    }

    fn accepts_large_tcp(&self) -> bool {
        true
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        self.now = now;
        self.poll();
        frames.append(&mut self.queues.to_guest);
    }

    fn next_deadline(&self) -> Option<u64> {
        let stacks = self.stacks.values().map(|stack| stack.next_poll);
        stacks.chain([self.next_poll]).flatten().min()
    }

    /// Succeeds only without open connections, when there is no state to save.
    fn save(&self) -> Result<Section, StateError> {
        if self.is_quiet() {
            return Ok(Section::new(1, &()));
        }
        Err(StateError::busy(
            "the guest has connections to the outside; save it when they are closed",
        ))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let () = saved.get(1)?;
        *self = Self::with_addresses(self.addresses);
        Ok(())
    }
}

impl fmt::Debug for Nat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nat")
            .field("connections", &self.count())
            .finish_non_exhaustive()
    }
}

/// The first source port for connections to the guest.
const EPHEMERAL: u16 = 32_768;
/// The minimum polling interval.
const POLL_NS: u64 = 50_000;
/// The number of TCP stacks. With 1,000 connections, each holds about 15.
const STACKS: u64 = 64;
/// Maximum number of queued requests; further datagrams are dropped.
const REQUESTS_MAX: usize = 8192;
