//! The router: a smoltcp stack with a few small services, driven by board time.

use std::collections::VecDeque;

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::{tcp, udp};
use smoltcp::time::Instant;
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpAddress, IpCidr, Ipv4Address};

use super::{UserAddresses, UserNetworkCounts, dhcp};

/// The router's network stack and services.
pub(super) struct Router {
    interface: Box<Interface>,
    sockets: SocketSet<'static>,
    services: Services,
    queues: FrameQueues,
    pub(super) counts: UserNetworkCounts,
    pub(super) next_poll: Option<u64>,
}

struct Services {
    dhcp: SocketHandle,
    dns: SocketHandle,
    udp_echo: SocketHandle,
    echo: SocketHandle,
    discard: SocketHandle,
    generator: SocketHandle,
    /// Characters generated for the present connection.
    generated: u64,
}

impl Router {
    /// Creates a router at time `now`. The restart count `start` seeds its RNG.
    pub(super) fn new(now: u64, start: u64) -> Self {
        let mut queues = FrameQueues::default();
        let mut config = Config::new(HardwareAddress::Ethernet(ROUTER_MAC));
        config.random_seed = start + 1;
        let mut interface = Box::new(Interface::new(config, &mut queues, to_smoltcp_instant(now)));
        interface.update_ip_addrs(|addresses| {
            let address = IpCidr::new(IpAddress::Ipv4(ROUTER), PREFIX);
            addresses.push(address).expect("room for one address");
        });
        let mut sockets = SocketSet::new(Vec::new());
        let services = Services {
            dhcp: sockets.add(udp_socket(67)),
            dns: sockets.add(udp_socket(53)),
            udp_echo: sockets.add(udp_socket(7)),
            echo: sockets.add(tcp_socket()),
            discard: sockets.add(tcp_socket()),
            generator: sockets.add(tcp_socket()),
            generated: 0,
        };
        Self {
            interface,
            sockets,
            services,
            queues,
            counts: UserNetworkCounts::default(),
            next_poll: Some(now),
        }
    }

    /// Accepts a frame that the guest sent.
    pub(super) fn send(&mut self, frame: &[u8], now: u64) {
        self.queues.to_router.push_back(frame.to_vec());
        self.next_poll = Some(now);
    }

    /// Takes the frames for the guest.
    pub(super) fn take_frames(&mut self, frames: &mut VecDeque<Vec<u8>>) {
        frames.append(&mut self.queues.to_guest);
    }

    /// Whether the router can be restarted safely: no connection is open and no frame is in flight.
    pub(super) fn is_idle(&mut self) -> bool {
        let Services {
            echo,
            discard,
            generator,
            ..
        } = self.services;
        let mut connections = [echo, discard, generator].into_iter();
        self.queues.to_router.is_empty()
            && self.queues.to_guest.is_empty()
            && connections.all(|handle| {
                let socket = self.sockets.get::<tcp::Socket<'_>>(handle);
                matches!(socket.state(), tcp::State::Listen | tcp::State::Closed)
            })
    }

    pub(super) fn poll(&mut self, now: u64) {
        let time = to_smoltcp_instant(now);
        // Poll repeatedly, because services may reply to data that a poll has received. The number
        // of rounds is bounded in case the guest never stops sending.
        for _ in 0..ROUNDS {
            self.interface
                .poll(time, &mut self.queues, &mut self.sockets);
            let served =
                self.serve_dhcp() | self.serve_dns() | self.serve_udp_echo() | self.serve_tcp();
            if !served && self.queues.to_router.is_empty() {
                break;
            }
        }
        self.interface
            .poll(time, &mut self.queues, &mut self.sockets);
        let delay = self.interface.poll_delay(time, &self.sockets);
        self.next_poll = delay.map(|delay| now.saturating_add(delay.total_micros().max(1) * 1_000));
    }

    fn serve_dhcp(&mut self) -> bool {
        let socket = self.sockets.get_mut::<udp::Socket<'_>>(self.services.dhcp);
        let answered = dhcp::serve_dhcp_request(socket, &UserAddresses::default());
        self.counts.leases += u64::from(answered == Some(true));
        answered.is_some()
    }

    fn serve_dns(&mut self) -> bool {
        let socket = self.sockets.get_mut::<udp::Socket<'_>>(self.services.dns);
        let Ok((question, from)) = socket.recv() else {
            return false;
        };
        let mut answer = question.to_vec();
        // RFC 1035, 4.1.1: echo the query as a response, with RA clear and RCODE 5 (refused).
        if let Some([high, low]) = answer.get_mut(2..4) {
            *high |= 0x80;
            *low = 0x05;
            self.counts.refused_names += 1;
            let _ = socket.send_slice(&answer, from.endpoint);
        }
        true
    }

    fn serve_udp_echo(&mut self) -> bool {
        let socket = self
            .sockets
            .get_mut::<udp::Socket<'_>>(self.services.udp_echo);
        let Ok((bytes, from)) = socket.recv() else {
            return false;
        };
        let bytes = bytes.to_vec();
        if socket.send_slice(&bytes, from.endpoint).is_ok() {
            self.counts.echoed += bytes.len() as u64;
        }
        true
    }

    fn serve_tcp(&mut self) -> bool {
        self.serve_tcp_echo() | self.serve_tcp_discard() | self.serve_tcp_chargen()
    }

    fn serve_tcp_echo(&mut self) -> bool {
        let socket = listening_socket(&mut self.sockets, self.services.echo, 7);
        let room = socket.send_capacity() - socket.send_queue();
        if room == 0 || !socket.can_recv() {
            return close_if_peer_closed(socket);
        }
        let received = socket.recv(|bytes| {
            let count = bytes.len().min(room);
            (count, bytes[..count].to_vec())
        });
        let bytes = received.unwrap_or_default();
        let _ = socket.send_slice(&bytes);
        self.counts.echoed += bytes.len() as u64;
        true
    }

    fn serve_tcp_discard(&mut self) -> bool {
        let socket = listening_socket(&mut self.sockets, self.services.discard, 9);
        if !socket.can_recv() {
            return close_if_peer_closed(socket);
        }
        let taken = socket.recv(|bytes| (bytes.len(), bytes.len()));
        self.counts.discarded += taken.unwrap_or(0) as u64;
        true
    }

    fn serve_tcp_chargen(&mut self) -> bool {
        let socket = listening_socket(&mut self.sockets, self.services.generator, 19);
        if !socket.may_send() || !socket.can_send() {
            if !socket.is_active() {
                self.services.generated = 0;
            }
            return false;
        }
        let left = GENERATED_MAX - self.services.generated;
        if left == 0 {
            socket.close();
            return false;
        }
        let offset = self.services.generated;
        let sent = socket.send(|buffer| {
            let room = buffer.len() as u64;
            let count = room.min(left);
            let count = usize::try_from(count).unwrap_or(0);
            for (position, byte) in (offset..).zip(&mut buffer[..count]) {
                *byte = b' ' + u8::try_from(position % 95).unwrap_or(0);
            }
            (count, count)
        });
        let sent = sent.unwrap_or(0) as u64;
        self.services.generated += sent;
        self.counts.generated += sent;
        sent > 0
    }
}

/// Returns a service's socket, and makes it listen again if its connection has ended.
fn listening_socket<'s>(
    sockets: &'s mut SocketSet<'static>,
    handle: SocketHandle,
    port: u16,
) -> &'s mut tcp::Socket<'static> {
    let socket = sockets.get_mut::<tcp::Socket<'_>>(handle);
    if !socket.is_open() || socket.state() == tcp::State::TimeWait {
        socket.abort();
        let _ = socket.listen(port);
    }
    socket
}

/// Closes our side of the connection once the guest has closed its side and no data is left.
fn close_if_peer_closed(socket: &mut tcp::Socket<'_>) -> bool {
    if socket.state() == tcp::State::CloseWait && socket.recv_queue() == 0 {
        socket.close();
    }
    false
}

pub(super) fn udp_socket(port: u16) -> udp::Socket<'static> {
    let buffer = || {
        let metadata = vec![udp::PacketMetadata::EMPTY; 16];
        udp::PacketBuffer::new(metadata, vec![0; 32 * 1024])
    };
    let mut socket = udp::Socket::new(buffer(), buffer());
    socket.bind(port).expect("a port of our own");
    socket
}

pub(super) fn tcp_socket() -> tcp::Socket<'static> {
    let buffer = || tcp::SocketBuffer::new(vec![0; TCP_BUFFER]);
    let mut socket = tcp::Socket::new(buffer(), buffer());
    socket.set_ack_delay(None);
    socket
}

pub(super) fn to_smoltcp_instant(now: u64) -> Instant {
    Instant::from_micros(i64::try_from(now / 1_000).unwrap_or(i64::MAX))
}

/// The frame queues to and from the guest, as a smoltcp device.
#[derive(Default)]
pub(super) struct FrameQueues {
    pub(super) to_router: VecDeque<Vec<u8>>,
    pub(super) to_guest: VecDeque<Vec<u8>>,
}

pub(super) struct ReceiveToken(Vec<u8>);

pub(super) struct TransmitToken<'c>(&'c mut VecDeque<Vec<u8>>);

impl Device for FrameQueues {
    type RxToken<'a> = ReceiveToken;
    type TxToken<'a> = TransmitToken<'a>;

    fn receive(&mut self, _: Instant) -> Option<(ReceiveToken, TransmitToken<'_>)> {
        let frame = self.to_router.pop_front()?;
        Some((ReceiveToken(frame), TransmitToken(&mut self.to_guest)))
    }

    fn transmit(&mut self, _: Instant) -> Option<TransmitToken<'_>> {
        (self.to_guest.len() < TX_QUEUE_MAX).then_some(TransmitToken(&mut self.to_guest))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = 1514;
        capabilities
    }
}

impl RxToken for ReceiveToken {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(&self.0)
    }
}

impl TxToken for TransmitToken<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, f: F) -> R {
        let mut frame = vec![0; length];
        let result = f(&mut frame);
        dhcp::omit_checksum_that_udhcpc_rejects(&mut frame);
        self.0.push_back(frame);
        result
    }
}

pub(super) const ROUTER_MAC: EthernetAddress = EthernetAddress([0x52, 0x55, 10, 0, 2, 2]);
pub(super) const ROUTER: Ipv4Address = Ipv4Address::new(10, 0, 2, 2);
pub(super) const GUEST: Ipv4Address = Ipv4Address::new(10, 0, 2, 15);
pub(super) const PREFIX: u8 = 24;
const TCP_BUFFER: usize = 64 * 1024 - 1;
/// Maximum number of characters generated per connection.
const GENERATED_MAX: u64 = 16 << 20;
/// Maximum number of polls per call.
const ROUNDS: usize = 64;
/// Maximum number of frames queued for the guest.
const TX_QUEUE_MAX: usize = 256;
