//! smoltcp's stack over the adapter, shared by all threads.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use core::task::Waker;

use smoltcp::iface::{Config, Interface, PollIngressSingleResult, SocketHandle, SocketSet};
use smoltcp::socket::dhcpv4;
use smoltcp::socket::tcp::{self, State};
use smoltcp::time::Instant as Time;
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpCidr, Ipv4Cidr};

use super::Error;
use super::link::Link;
use crate::command_line;
use crate::scheduler::{park, wake_at};
use crate::shared::Shared;
use crate::thread::waker;
use crate::time::{Duration, Instant};
use crate::virtio::network::Adapter;

pub(crate) struct Stack {
    interface: Interface,
    sockets: SocketSet<'static>,
    link: Link,
    listeners: Vec<Listener>,
    /// Locally closed connections, each with the time after which further data causes a reset.
    closing: Vec<(SocketHandle, Instant)>,
    /// Connections whose write side is shut down. Once a socket reaches TIME-WAIT, it moves here
    /// from `sockets`, because smoltcp discards unread data when that state expires.
    #[cfg(feature = "linux")]
    half_closed: Vec<(SocketHandle, Option<tcp::Socket<'static>>)>,
    next_port: u16,
}

/// The state of a port that accepts connections.
struct Listener {
    port: u16,
    /// The listening socket for the next connection. This is `None` while there is no memory for a
    /// socket, and connections are then refused.
    next: Option<SocketHandle>,
    /// Connections that have not been accepted yet. Some may still be in the handshake.
    backlog: VecDeque<SocketHandle>,
    waiter: Option<Waker>,
}

static STACK: Shared<Option<Stack>> = Shared::new(None);

/// Calls `f` with the network stack. The stack is initialized on first use.
pub(crate) fn with<R>(f: impl FnOnce(&mut Stack) -> Result<R, Error>) -> Result<R, Error> {
    if !STACK.with(|stack| stack.is_some()) {
        init_stack()?;
    }
    STACK.with(|stack| f(stack.as_mut().ok_or(Error::Closed)?))
}

/// Processes received frames, which may wake threads. Replies are sent together with the threads'
/// data: see [`send`].
pub(crate) fn receive() {
    STACK.with(|stack| {
        if let Some(stack) = stack {
            stack.receive();
        }
    });
}

/// Transmits the data that threads have written, and the stack's own packets. Returns the time at
/// which this function must be called again if no frame arrives earlier.
pub(crate) fn send() -> Option<Instant> {
    STACK.with(|stack| stack.as_mut()?.send())
}

/// Arms the adapter's receive interrupt, and returns whether the CPU may sleep. Returns `false` if
/// a frame has already arrived.
pub(crate) fn may_sleep() -> bool {
    STACK.with(|stack| {
        stack
            .as_mut()
            .is_none_or(|stack| stack.link.arm_interrupt())
    })
}

fn init_stack() -> Result<(), Error> {
    let adapter = match Adapter::find() {
        Ok(adapter) => Some(adapter),
        // Continue without an adapter, because Linux programs can still use the loopback network.
        Err(_) if cfg!(feature = "linux") => None,
        Err(error) => return Err(Error::Adapter(error)),
    };
    let has_adapter = adapter.is_some();
    let mut link = Link::new(adapter);
    let address = HardwareAddress::Ethernet(EthernetAddress(link.mac()));
    let mut config = Config::new(address);
    config.random_seed = Instant::now().as_nanos();
    let interface = Interface::new(config, &mut link, to_smoltcp_time(Instant::now()));
    let mut stack = Stack {
        interface,
        sockets: SocketSet::new(Vec::new()),
        link,
        listeners: Vec::new(),
        closing: Vec::new(),
        #[cfg(feature = "linux")]
        half_closed: Vec::new(),
        next_port: FIRST_EPHEMERAL_PORT,
    };
    stack.set_addresses(None, None);
    STACK.with(|slot| *slot = Some(stack));
    if !has_adapter {
        return Ok(());
    }
    let addressed = address_from_command_line().unwrap_or_else(configure_with_dhcp);
    addressed.inspect_err(|_| STACK.with(|stack| *stack = None))
}

/// Applies the `ip=` and `gateway=` options. Returns `None` if the command line has no `ip=`.
fn address_from_command_line() -> Option<Result<(), Error>> {
    let option = |name| {
        command_line()
            .split_whitespace()
            .find_map(|word| word.strip_prefix(name))
    };
    let address = option("ip=")?.parse::<Ipv4Cidr>();
    let gateway = option("gateway=").map(str::parse::<Ipv4Addr>).transpose();
    Some(match (address, gateway) {
        (Ok(address), Ok(gateway)) => with(|stack| {
            stack.set_addresses(Some(address), gateway);
            Ok(())
        }),
        _ => Err(Error::InvalidAddress),
    })
}

fn configure_with_dhcp() -> Result<(), Error> {
    let handle = with(|stack| Ok(stack.sockets.add(dhcpv4::Socket::new())))?;
    let until = Instant::now() + DHCP_TIMEOUT;
    while Instant::now() < until {
        let configured = with(|stack| {
            let socket = stack.sockets.get_mut::<dhcpv4::Socket<'_>>(handle);
            socket.register_waker(&waker());
            let Some(dhcpv4::Event::Configured(config)) = socket.poll() else {
                return Ok(false);
            };
            let (address, gateway) = (config.address, config.router);
            stack.set_addresses(Some(address), gateway);
            Ok(true)
        })?;
        if configured {
            return Ok(());
        }
        wake_at(until);
        park();
    }
    Err(Error::NoAddress)
}

impl Stack {
    fn receive(&mut self) {
        let at = to_smoltcp_time(Instant::now());
        self.interface.poll_maintenance(at);
        if self
            .listeners
            .iter()
            .any(|listener| listener.next.is_none())
        {
            self.refill_listeners();
        }
        for _ in 0..RX_BATCH_SIZE {
            let (link, sockets) = (&mut self.link, &mut self.sockets);
            match self.interface.poll_ingress_single(at, link, sockets) {
                PollIngressSingleResult::None => break,
                PollIngressSingleResult::PacketProcessed => {}
                // A listening socket may have become a connection. Replace it now, because the next
                // frame may open another connection.
                PollIngressSingleResult::SocketStateChanged => self.refill_listeners(),
            }
        }
    }

    fn send(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let at = to_smoltcp_time(now);
        self.interface
            .poll_egress(at, &mut self.link, &mut self.sockets);
        self.link.publish();
        #[cfg(feature = "linux")]
        self.detach_time_wait();
        if !self.closing.is_empty() {
            self.reap_closed();
        }
        let delay = self.interface.poll_delay(at, &self.sockets)?;
        Some(now + Duration::from_micros(delay.total_micros()))
    }

    /// Moves the half-closed connections that have reached TIME-WAIT out of the socket set, so that
    /// smoltcp no longer polls them.
    #[cfg(feature = "linux")]
    fn detach_time_wait(&mut self) {
        for (handle, detached) in &mut self.half_closed {
            let socket = self.sockets.get_mut::<tcp::Socket<'_>>(*handle);
            if socket.state() == State::TimeWait {
                // Leave a closed socket without buffers in the set, so that the handle stays valid.
                let empty = || tcp::SocketBuffer::new(Vec::new());
                let closed = tcp::Socket::new(empty(), empty());
                *detached = Some(core::mem::replace(socket, closed));
            }
        }
    }

    /// Frees closed sockets. Until their linger time ends, incoming data is discarded, because a
    /// peer may read the reply only after it has sent its entire request.
    fn reap_closed(&mut self) {
        let (sockets, now) = (&mut self.sockets, Instant::now());
        self.closing.retain(|&(handle, until)| {
            let socket = sockets.get_mut::<tcp::Socket<'_>>(handle);
            if socket.can_recv() {
                // Discard the received data. This cannot fail, because the socket is readable.
                let _ = socket.recv(|bytes| (bytes.len(), ()));
                if now > until {
                    socket.abort();
                }
            }
            // Treat TIME-WAIT as closed, because the peer has closed its end too.
            let is_closed = matches!(socket.state(), State::Closed | State::TimeWait);
            if is_closed {
                sockets.remove(handle);
            }
            !is_closed
        });
    }

    /// Assigns the interface its own address, if any, and the loopback address. Also sets the
    /// default route.
    fn set_addresses(&mut self, own: Option<Ipv4Cidr>, gateway: Option<Ipv4Addr>) {
        self.interface.update_ip_addrs(|addresses| {
            addresses.clear();
            let loopback = Ipv4Cidr::new(Ipv4Addr::LOCALHOST, 8);
            // Both addresses fit, because the interface has capacity for two.
            addresses.extend(own.into_iter().chain([loopback]).map(IpCidr::Ipv4));
        });
        if let Some(own) = own {
            self.link.set_address(own.address());
        }
        if let Some(gateway) = gateway {
            let _ = self.interface.routes_mut().add_default_ipv4_route(gateway);
        }
    }

    /// Returns the machine's own address, falling back to the loopback address.
    pub(crate) fn address(&self) -> Ipv4Addr {
        self.interface.ipv4_addr().unwrap_or(Ipv4Addr::UNSPECIFIED)
    }

    pub(crate) fn socket(&mut self, handle: SocketHandle) -> &mut tcp::Socket<'static> {
        #[cfg(feature = "linux")]
        if let Some((_, Some(detached))) = self.half_closed.iter_mut().find(|it| it.0 == handle) {
            return detached;
        }
        self.sockets.get_mut(handle)
    }

    /// Returns whether a listener uses the port.
    pub(crate) fn is_listening(&self, port: u16) -> bool {
        self.listeners.iter().any(|listener| listener.port == port)
    }

    /// Returns the next ephemeral port that has no listener.
    pub(crate) fn free_port(&mut self) -> u16 {
        loop {
            let port = self.next_port;
            self.next_port = port.checked_add(1).unwrap_or(FIRST_EPHEMERAL_PORT);
            // Skip ports that have a listener. The loop terminates because there are more ports
            // than sockets.
            if !self.is_listening(port) {
                return port;
            }
        }
    }

    /// Listens on `port`, or on a free port if `port` is 0. Returns the port used.
    pub(crate) fn listen(&mut self, port: u16) -> Result<u16, Error> {
        let port = match port {
            0 => self.free_port(),
            port if self.is_listening(port) => return Err(Error::Port),
            port => port,
        };
        let next = Some(new_listening_socket(&mut self.sockets, port).ok_or(Error::Memory)?);
        self.listeners.push(Listener {
            port,
            next,
            backlog: VecDeque::new(),
            waiter: None,
        });
        Ok(port)
    }

    /// Replaces each listening socket that a client has connected to, and wakes the threads blocked
    /// in `accept`.
    fn refill_listeners(&mut self) {
        let sockets = &mut self.sockets;
        for listener in &mut self.listeners {
            let is_taken =
                |next: &mut SocketHandle| !sockets.get::<tcp::Socket<'_>>(*next).is_listening();
            // A listening smoltcp socket turns into the connection, so each client needs a new
            // listening socket.
            if listener.backlog.len() < BACKLOG {
                let taken = listener.next.take_if(is_taken);
                listener.backlog.extend(taken);
                listener.next = listener
                    .next
                    .or_else(|| new_listening_socket(sockets, listener.port));
            }
            let mut backlog = listener.backlog.iter();
            if backlog
                .any(|&handle| sockets.get::<tcp::Socket<'_>>(handle).state() != State::SynReceived)
                && let Some(waiter) = listener.waiter.take()
            {
                waiter.wake();
            }
        }
    }

    /// Takes an established connection. If there is none, arranges for the current thread to be
    /// woken when a connection arrives.
    pub(crate) fn accept(&mut self, port: u16) -> Option<(SocketHandle, SocketAddr)> {
        let connection = self.take_established(port);
        if connection.is_none() {
            self.register_accept_waker(port, waker());
        }
        connection
    }

    /// Registers `waker` to be woken when the next connection arrives.
    pub(crate) fn register_accept_waker(&mut self, port: u16, waker: Waker) {
        let mut listeners = self.listeners.iter_mut();
        if let Some(listener) = listeners.find(|listener| listener.port == port) {
            listener.waiter = Some(waker);
        }
    }

    /// Returns whether the backlog has a connection that is past the handshake.
    #[cfg(feature = "linux")]
    pub(crate) fn has_pending(&self, port: u16) -> bool {
        let mut listeners = self.listeners.iter();
        let listener = listeners.find(|listener| listener.port == port);
        listener.is_some_and(|listener| {
            listener.backlog.iter().any(|&handle| {
                self.sockets.get::<tcp::Socket<'_>>(handle).state() != State::SynReceived
            })
        })
    }

    /// Takes the oldest established connection.
    pub(crate) fn take_established(&mut self, port: u16) -> Option<(SocketHandle, SocketAddr)> {
        let sockets = &mut self.sockets;
        let mut listeners = self.listeners.iter_mut();
        let listener = listeners.find(|listener| listener.port == port)?;
        let mut index = 0;
        while index < listener.backlog.len() {
            let socket = sockets.get::<tcp::Socket<'_>>(listener.backlog[index]);
            match (socket.state(), socket.remote_endpoint()) {
                (State::SynReceived, _) => index += 1,
                (State::Established | State::CloseWait, Some(from)) => {
                    let handle = listener.backlog.remove(index)?;
                    return Some((handle, SocketAddr::new(IpAddr::from(from.addr), from.port)));
                }
                // Drop a connection that was closed before it was accepted.
                _ => {
                    let gone = listener.backlog.remove(index);
                    self.closing
                        .extend(gone.map(|handle| (handle, Instant::now())));
                }
            }
        }
        None
    }

    pub(crate) fn stop_listening(&mut self, port: u16) {
        let mut listeners = self.listeners.iter();
        if let Some(index) = listeners.position(|listener| listener.port == port) {
            let Listener { next, backlog, .. } = self.listeners.swap_remove(index);
            for handle in backlog.into_iter().chain(next) {
                self.socket(handle).abort();
                self.closing.push((handle, Instant::now()));
            }
        }
    }

    pub(crate) fn connect(&mut self, address: SocketAddrV4) -> Result<SocketHandle, Error> {
        let mut socket = new_socket().ok_or(Error::Memory)?;
        let port = self.free_port();
        let connected = socket.connect(self.interface.context(), address, port);
        connected.map_err(|_| Error::Refused)?;
        Ok(self.sockets.add(socket))
    }

    /// Sends the remaining data and a FIN. The connection stays readable.
    #[cfg(feature = "linux")]
    pub(crate) fn shutdown_write(&mut self, handle: SocketHandle) {
        self.socket(handle).close();
        if self.half_closed.iter().all(|it| it.0 != handle) {
            self.half_closed.push((handle, None));
        }
    }

    /// Sends the remaining data, and closes the connection.
    pub(crate) fn close(&mut self, handle: SocketHandle) {
        #[cfg(feature = "linux")]
        self.half_closed.retain(|it| it.0 != handle);
        let socket = self.socket(handle);
        socket.close();
        // Set a timeout, in case the peer has disappeared without closing the connection.
        socket.set_timeout(Some(smoltcp::time::Duration::from_secs(60)));
        self.closing.push((handle, Instant::now() + LINGER_TIME));
    }
}

fn new_listening_socket(sockets: &mut SocketSet<'static>, port: u16) -> Option<SocketHandle> {
    let mut socket = new_socket()?;
    socket.listen(port).expect("a port, and a new socket");
    Some(sockets.add(socket))
}

/// Creates a socket, unless its buffers would leave too little memory for the rest of the system.
/// Remote clients must not be able to exhaust the heap.
fn new_socket() -> Option<tcp::Socket<'static>> {
    Vec::<u8>::new()
        .try_reserve_exact(RX_BUFFER_SIZE + TX_BUFFER_SIZE + HEAP_RESERVE)
        .ok()?;
    let buffer = |bytes| {
        let mut buffer = Vec::new();
        buffer.try_reserve_exact(bytes).ok()?;
        buffer.resize(bytes, 0);
        Some(tcp::SocketBuffer::new(buffer))
    };
    let mut socket = tcp::Socket::new(buffer(RX_BUFFER_SIZE)?, buffer(TX_BUFFER_SIZE)?);
    // Delayed ACKs gain nothing: the scheduler runs threads before it transmits, so ACKs already go
    // out with the replies.
    socket.set_ack_delay(None);
    Some(socket)
}

fn to_smoltcp_time(at: Instant) -> Time {
    Time::from_micros((at.as_nanos() / 1000).cast_signed())
}

/// Maximum number of connections that wait to be accepted.
const BACKLOG: usize = 128;
/// Maximum number of frames to receive before outgoing data gets a turn.
const RX_BATCH_SIZE: usize = 64;
/// The sizes of a connection's buffers. The receive buffer holds unread data, and the transmit
/// buffer holds unacknowledged data.
const RX_BUFFER_SIZE: usize = 8 << 10;
const TX_BUFFER_SIZE: usize = 16 << 10;
/// The amount of memory that must stay free when a connection is created.
const HEAP_RESERVE: usize = 64 << 10;
/// How long the peer may keep sending to a connection that was closed here.
const LINGER_TIME: Duration = Duration::from_secs(10);
/// How long to wait for an address.
const DHCP_TIMEOUT: Duration = Duration::from_secs(10);
/// Ports for outgoing connections. RFC 6335, 6.
const FIRST_EPHEMERAL_PORT: u16 = 49_152;
