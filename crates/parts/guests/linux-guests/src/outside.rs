//! User networking: connects a guest to the host's network through unprivileged sockets.

mod datagrams;
mod dns;
pub mod links;
mod ports;
mod services;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use machine::devices::{Section, StateError};
use machine::network::{ConnectionId, Nat, NatRequest, UserAddresses, Wire};
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};

use crate::share;
use datagrams::Datagrams;
use links::Links;
use ports::PortRequest;
pub use ports::Ports;
use services::Services;

/// A host loopback port that is forwarded to a guest port.
#[derive(Debug)]
struct ForwardedPort {
    listener: TcpListener,
    to: u16,
    /// The listen backlog may not be empty, for example because file descriptors ran out. Accepting
    /// is retried on each poll.
    has_waiting: bool,
}

/// A NAT backend on host sockets. 10.0.2.2 is the host. DNS queries to it or to 10.0.2.3 are
/// forwarded to the host's name servers.
///
/// Dropping it waits up to 10 s for peers to accept the data that the guest has already sent.
#[derive(Debug)]
pub struct Outside {
    nat: Nat,
    poll: Poll,
    events: Events,
    links: Links,
    datagrams: Datagrams,
    /// Forwarded ports, keyed by host address.
    ports: BTreeMap<SocketAddr, ForwardedPort>,
    commands: (Sender<PortRequest>, Receiver<PortRequest>),
    services: Services,
    allows_outbound: bool,
    allows_host: bool,
    dns: dns::Forwarder,
    next_poll: u64,
    /// When the guest last sent a frame.
    sent_at: u64,
}

impl Outside {
    /// Creates a network with outbound connections disabled.
    ///
    /// # Errors
    ///
    /// If the poll instance cannot be created.
    pub fn new() -> io::Result<Self> {
        share::raise_file_limit();
        Ok(Self {
            nat: Nat::new(),
            poll: Poll::new()?,
            events: Events::with_capacity(1024),
            links: Links::default(),
            datagrams: Datagrams::default(),
            ports: BTreeMap::new(),
            commands: mpsc::channel(),
            services: Services::default(),
            allows_outbound: false,
            allows_host: true,
            dns: dns::Forwarder::new(
                &std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
            ),
            next_poll: 0,
            sent_at: 0,
        })
    }

    /// Gives the router, the guest and the name server these addresses.
    #[must_use]
    pub fn with_addresses(mut self, addresses: UserAddresses) -> Self {
        self.nat = Nat::with_addresses(addresses);
        self
    }

    /// Lets the guest connect to any address that this process can reach, including the host's own
    /// services.
    #[must_use]
    pub fn allow_outbound(mut self) -> Self {
        self.allows_outbound = true;
        self
    }

    /// Excludes the host's loopback interface, its other addresses and link-local addresses from
    /// [`allow_outbound`](Self::allow_outbound). Names are still resolved.
    #[must_use]
    pub fn deny_host(mut self) -> Self {
        self.allows_host = false;
        self
    }

    /// Resolves a name to the address at which the guest reaches this host.
    pub(crate) fn with_host_name(mut self, name: &'static str) -> Self {
        self.dns.add_name(name, self.nat.addresses().router());
        self
    }

    /// Runs a shell command on the host for each TCP connection of the guest to this address, with
    /// the connection as its standard input and output.
    #[must_use]
    pub fn with_service(mut self, at: SocketAddrV4, command: &str) -> Self {
        self.services.add(at, command);
        self
    }

    /// Forwards a host loopback port to the guest port `to`, and returns the host port. Port 0
    /// picks a free one.
    ///
    /// # Errors
    ///
    /// If the port is in use or privileged.
    pub fn forward(&mut self, port: u16, to: u16) -> io::Result<u16> {
        self.listen((Ipv4Addr::LOCALHOST, port).into(), to)
    }

    fn listen(&mut self, address: SocketAddr, to: u16) -> io::Result<u16> {
        let mut listener = TcpListener::bind(address)?;
        let address = listener.local_addr()?;
        let port = address.port();
        let token = Token(LISTENERS + usize::from(port));
        let registry = self.poll.registry();
        registry.register(&mut listener, token, Interest::READABLE)?;
        let forwarded = ForwardedPort {
            listener,
            to,
            has_waiting: false,
        };
        self.ports.insert(address, forwarded);
        Ok(port)
    }

    /// Returns a handle through which other threads reach the guest's ports while it runs.
    #[must_use]
    pub fn ports(&self) -> Ports {
        Ports::new(self.commands.0.clone())
    }

    fn handle_request(&mut self, request: PortRequest) {
        match request {
            PortRequest::Forward { address, to, reply } => {
                drop(reply.send(self.listen(address, to)));
            }
            PortRequest::Close { address, reply } => {
                self.ports.remove(&address);
                let _ = reply.send(());
            }
            PortRequest::Connect { socket, to } => self.open(unix_to_tcp_stream(socket), to),
        }
    }

    /// Connects a client to a port of the guest. If there are too many, the socket is closed.
    fn open(&mut self, socket: TcpStream, to: u16) {
        if let Some(id) = self.nat.open(to)
            && !self.links.add(id, socket, true, self.poll.registry())
        {
            self.nat.reset(id);
        }
    }

    /// Accepts the clients of a port.
    fn accept(&mut self, address: SocketAddr) {
        while let Some(port) = self.ports.get_mut(&address) {
            let to = port.to;
            match port.listener.accept() {
                Ok((socket, _)) => self.open(socket, to),
                // The client has already disconnected.
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    port.has_waiting = error.kind() != ErrorKind::WouldBlock;
                    return;
                }
            }
        }
    }

    /// Translates a guest's destination into a host address; `None` if it is not allowed.
    fn host_address(&self, to: SocketAddrV4) -> Option<SocketAddr> {
        let addresses = self.nat.addresses();
        let is_host = *to.ip() == addresses.router();
        // Also accept QEMU's default DNS address, which images may hard-code instead of using DHCP.
        let usual = UserAddresses::of_network(addresses.router(), addresses.prefix());
        let usual = usual.map(|usual| usual.names());
        let is_names = *to.ip() == addresses.names() || Ok(*to.ip()) == usual;
        match to.port() {
            _ if !self.allows_outbound => None,
            dns::PORT if is_host || is_names => Some(self.dns.tcp_server),
            _ if !self.allows_host && (is_host || is_local(*to.ip())) => None,
            port if is_host => Some((Ipv4Addr::LOCALHOST, port).into()),
            _ if is_names => None,
            _ => Some(to.into()),
        }
    }

    /// Whether this is the network's own name server, rather than one that the guest has chosen.
    fn is_name_server(&self, to: SocketAddrV4) -> bool {
        to.port() == dns::PORT
            && self
                .host_address(to)
                .is_some_and(|place| place != to.into() || *to.ip() == self.nat.addresses().names())
    }

    /// Connects the guest to a service or a host socket, or resets the connection.
    fn connect(&mut self, id: ConnectionId, to: SocketAddrV4) {
        let service = self.services.start(to);
        let is_open = service.is_some();
        let socket = match service {
            Some(started) => started.ok().map(unix_to_tcp_stream),
            None => self
                .host_address(to)
                .and_then(|to| TcpStream::connect(to).ok()),
        };
        let registry = self.poll.registry();
        if !socket.is_some_and(|socket| self.links.add(id, socket, is_open, registry)) {
            self.nat.reset(id);
        } else if is_open {
            self.nat.connected(id);
        }
    }

    /// Polls the sockets and relays all pending traffic.
    fn poll_sockets(&mut self, now: u64) {
        // Ignore errors, such as an interruption by a signal. There are then no events to handle.
        let _ = self.poll.poll(&mut self.events, Some(Duration::ZERO));
        let mut has_dns_event = false;
        for event in &self.events {
            match event.token().0 {
                DNS => has_dns_event = true,
                token @ LISTENERS.. => {
                    for (address, port) in &mut self.ports {
                        port.has_waiting |= usize::from(address.port()) == token - LISTENERS;
                    }
                }
                token @ DATAGRAMS.. => self.datagrams.receive(token - DATAGRAMS, &mut self.nat),
                _ => self.links.note(event),
            }
        }
        let waiting = self.ports.iter().filter(|(_, port)| port.has_waiting);
        for port in waiting.map(|(port, _)| *port).collect::<Vec<_>>() {
            self.accept(port);
        }
        while let Ok(request) = self.commands.1.try_recv() {
            self.handle_request(request);
        }
        let requests: Vec<_> = self.nat.requests().collect();
        for request in requests {
            match request {
                NatRequest::Connect { id, to } => self.connect(id, to),
                NatRequest::Datagram { from, to, bytes } if self.is_name_server(to) => {
                    self.dns.submit((to, from), bytes);
                }
                NatRequest::Datagram { from, to, bytes } => {
                    if let Some(place) = self.host_address(to) {
                        let registry = self.poll.registry();
                        self.datagrams.send(from, (to, place), &bytes, registry);
                    }
                }
                _ => {}
            }
        }
        for ((server, port), response) in self.dns.advance(now, has_dns_event, self.poll.registry())
        {
            self.nat.deliver(server, port, &response);
        }
        self.links.pass(&mut self.nat);
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        if !self.links.flush(&mut self.nat, FLUSH_TIMEOUT) {
            log::warn!("reset a TCP connection whose peer did not read the guest's last data");
        }
    }
}

impl Wire for Outside {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.sent_at = now;
        self.nat.send(frame, now);
    }

    fn accepts_large_tcp(&self) -> bool {
        self.nat.accepts_large_tcp()
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        self.nat.advance(now, frames);
        self.poll_sockets(now);
        self.nat.advance(now, frames);
        let has_sockets =
            self.links.count() > 0 || !self.datagrams.is_empty() || !self.dns.is_idle();
        let is_busy = has_sockets && now.saturating_sub(self.sent_at) < IDLE_AFTER_NS;
        let next = if is_busy { BUSY_NS } else { QUIET_NS };
        self.next_poll = now + next;
    }

    fn next_deadline(&self) -> Option<u64> {
        let nat = self.nat.next_deadline();
        Some(nat.map_or(self.next_poll, |nat| nat.min(self.next_poll)))
    }

    fn resume(&mut self, now: u64) {
        self.next_poll = now;
    }

    fn save(&self) -> Result<Section, StateError> {
        self.nat.save()
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        self.links = Links::default();
        self.nat.restore(saved)
    }
}

/// Whether the address belongs to the host. This is tested by binding it, which succeeds only for
/// the host's own, broadcast and multicast addresses.
fn is_local(address: Ipv4Addr) -> bool {
    let is_remote = |error: io::Error| error.kind() == ErrorKind::AddrNotAvailable;
    address.is_loopback()
        || address.is_link_local()
        || !UdpSocket::bind((address, 0)).is_err_and(is_remote)
}

/// Wraps a Unix socket as a `TcpStream`. This works because links only read, write and shut down
/// their socket.
fn unix_to_tcp_stream(socket: UnixStream) -> TcpStream {
    TcpStream::from_std(OwnedFd::from(socket).into())
}

/// Poll token ranges. TCP connections use the tokens below these.
const DATAGRAMS: usize = 1 << 48;
const LISTENERS: usize = 1 << 49;
const DNS: usize = 1 << 50;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// The polling intervals for a busy and an idle network.
const BUSY_NS: u64 = 200_000;
const QUIET_NS: u64 = 2_000_000;
/// The inactivity after which polling slows down, even with open connections.
const IDLE_AFTER_NS: u64 = 2_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_is_served_at_both_addresses() {
        let outside = Outside::new().unwrap().allow_outbound();
        let host_address =
            |outside: &Outside, address: &str| outside.host_address(address.parse().unwrap());
        let resolver = Some(outside.dns.tcp_server);
        assert_eq!(host_address(&outside, "10.0.2.2:53"), resolver);
        assert_eq!(host_address(&outside, "10.0.2.3:53"), resolver);
        assert_eq!(host_address(&outside, "10.0.2.3:80"), None);
        assert_eq!(
            host_address(&outside, "10.0.2.2:80"),
            Some("127.0.0.1:80".parse().unwrap())
        );
        let own = UserAddresses::of_network([10, 9, 0, 0].into(), 16).unwrap();
        let own = own.with_names([10, 9, 0, 7].into()).unwrap();
        let outside = Outside::new().unwrap().with_addresses(own).allow_outbound();
        assert_eq!(host_address(&outside, "10.9.0.7:53"), resolver);
        assert_eq!(host_address(&outside, "10.9.2.3:53"), resolver);
        assert!(
            host_address(&outside, "10.0.2.3:53").is_some(),
            "somebody outside"
        );
    }
}
