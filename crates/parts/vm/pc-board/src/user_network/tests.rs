mod leases;

use smoltcp::wire::{
    EthernetFrame, EthernetProtocol, EthernetRepr, IpProtocol, Ipv4Packet, Ipv4Repr, UdpPacket,
    UdpRepr,
};

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::socket::{AnySocket, tcp, udp};
use smoltcp::time::Instant;
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpAddress, IpCidr, IpEndpoint, Ipv4Address};

use super::router::{
    FrameQueues, GUEST, PREFIX, ROUTER, tcp_socket, to_smoltcp_instant, udp_socket,
};
use super::*;

const GUEST_MAC: EthernetAddress = EthernetAddress([0x52, 0x54, 0, 0x12, 0x34, 0x56]);

/// A simulated guest network stack connected to the backend under test.
pub(super) struct Guest<N = UserNetwork> {
    pub(super) network: N,
    interface: Interface,
    sockets: SocketSet<'static>,
    queues: FrameQueues,
    now: u64,
}

impl Guest {
    fn new() -> Self {
        Self::attached_to(UserNetwork::new())
    }
}

impl<N: Wire> Guest<N> {
    pub(super) fn attached_to(network: N) -> Self {
        let mut queues = FrameQueues::default();
        let config = Config::new(HardwareAddress::Ethernet(GUEST_MAC));
        let mut interface = Interface::new(config, &mut queues, Instant::ZERO);
        interface.update_ip_addrs(|addresses| {
            let address = IpCidr::new(IpAddress::Ipv4(GUEST), PREFIX);
            addresses.push(address).expect("room for one address");
        });
        Self {
            network,
            interface,
            sockets: SocketSet::new(Vec::new()),
            queues,
            now: 0,
        }
    }

    /// Runs both stacks for a millisecond. Returns the bytes sent in each direction.
    pub(super) fn step(&mut self) -> [usize; 2] {
        self.now += 1_000_000;
        let time = to_smoltcp_instant(self.now);
        self.interface
            .poll(time, &mut self.queues, &mut self.sockets);
        let mut passed = [0; 2];
        // The queues are named from the router's side, so `to_guest` holds the guest's output here.
        for frame in std::mem::take(&mut self.queues.to_guest) {
            passed[0] += frame.len();
            self.network.send(&frame, self.now);
        }
        let mut frames = VecDeque::new();
        self.network.advance(self.now, &mut frames);
        passed[1] += frames.iter().map(Vec::len).sum::<usize>();
        self.queues.to_router.append(&mut frames);
        passed
    }

    fn connect(&mut self, port: u16) -> SocketHandle {
        self.connect_to(ROUTER, port, 50_000)
    }

    pub(super) fn connect_to(&mut self, to: Ipv4Address, port: u16, from: u16) -> SocketHandle {
        let handle = self.add(tcp_socket());
        let socket = self.sockets.get_mut::<tcp::Socket<'_>>(handle);
        let to = IpEndpoint::new(IpAddress::Ipv4(to), port);
        let connected = socket.connect(self.interface.context(), to, from);
        connected.expect("a connection can be begun");
        handle
    }

    pub(super) fn add(&mut self, socket: impl AnySocket<'static>) -> SocketHandle {
        self.sockets.add(socket)
    }

    pub(super) fn route_by_router(&mut self) {
        let routes = self.interface.routes_mut();
        routes.add_default_ipv4_route(ROUTER).expect("room for it");
    }

    pub(super) fn datagrams(&mut self, handle: SocketHandle) -> &mut udp::Socket<'static> {
        self.sockets.get_mut::<udp::Socket<'_>>(handle)
    }

    pub(super) fn socket(&mut self, handle: SocketHandle) -> &mut tcp::Socket<'static> {
        self.sockets.get_mut::<tcp::Socket<'_>>(handle)
    }

    /// Sends `length` bytes to `port`, and returns all data received until the peer closes.
    fn talk(&mut self, port: u16, length: usize) -> Vec<u8> {
        let handle = self.connect(port);
        let bytes: Vec<u8> = (0..=255).cycle().take(length).collect();
        let (mut sent, mut back) = (0, Vec::new());
        for _ in 0..60_000 {
            self.step();
            let socket = self.socket(handle);
            if sent < length && socket.can_send() {
                sent += socket.send_slice(&bytes[sent..]).unwrap();
            } else if sent == length && socket.state() == tcp::State::Established {
                socket.close();
            }
            while self.socket(handle).can_recv() {
                let received = self.socket(handle).recv(|b| (b.len(), b.to_vec()));
                back.extend(received.unwrap());
            }
            if !self.socket(handle).is_active() {
                return back;
            }
        }
        panic!(
            "the connection never ended: {}",
            self.socket(handle).state()
        );
    }
}

#[test]
fn tcp_echo_returns_input() {
    let mut guest = Guest::new();
    let expected: Vec<u8> = (0..=255).cycle().take(300_000).collect();
    assert_eq!(guest.talk(7, 300_000), expected);
    assert_eq!(guest.network.counts().echoed, 300_000);
}

#[test]
fn service_accepts_sequential_connections() {
    let mut guest = Guest::new();
    for _ in 0..3 {
        assert!(guest.talk(9, 10_000).is_empty());
    }
    assert_eq!(guest.network.counts().discarded, 30_000);
}

#[test]
fn network_is_deterministic() {
    let run = || {
        let mut guest = Guest::new();
        let handle = guest.connect(19);
        let passed: Vec<_> = (0..300).map(|_| guest.step()).collect();
        (
            passed,
            guest.network.counts(),
            guest.socket(handle).recv_queue(),
        )
    };
    let first = run();
    assert!(first.1.generated > 0);
    assert_eq!(first, run());
}

/// Builds the frame of a UDP datagram, as the guest's driver would send it. `ports` holds the
/// source and destination port.
fn datagram(from: Ipv4Address, to: Ipv4Address, ports: [u16; 2], payload: &[u8]) -> Vec<u8> {
    let udp = UdpRepr {
        src_port: ports[0],
        dst_port: ports[1],
    };
    let ip = Ipv4Repr {
        src_addr: from,
        dst_addr: to,
        next_header: IpProtocol::Udp,
        payload_len: udp.header_len() + payload.len(),
        hop_limit: 64,
    };
    let ethernet = EthernetRepr {
        src_addr: GUEST_MAC,
        dst_addr: EthernetAddress::BROADCAST,
        ethertype: EthernetProtocol::Ipv4,
    };
    let mut frame = vec![0; 14 + ip.buffer_len() + ip.payload_len];
    ethernet.emit(&mut EthernetFrame::new_unchecked(&mut frame));
    let checksums = smoltcp::phy::ChecksumCapabilities::default();
    ip.emit(&mut Ipv4Packet::new_unchecked(&mut frame[14..]), &checksums);
    udp.emit(
        &mut UdpPacket::new_unchecked(&mut frame[34..]),
        &from.into(),
        &to.into(),
        payload.len(),
        |bytes| bytes.copy_from_slice(payload),
        &checksums,
    );
    frame
}

/// Sends `frame`, and returns the payload of the single datagram that the network replies with.
fn exchange_datagram(network: &mut UserNetwork, frame: &[u8], now: u64) -> Option<Vec<u8>> {
    network.send(frame, now);
    let mut frames = VecDeque::new();
    network.advance(now, &mut frames);
    let bytes = frames.pop_back()?;
    let frame = EthernetFrame::new_checked(&bytes[..]).ok()?;
    let ip = Ipv4Packet::new_checked(frame.payload()).ok()?;
    let udp = UdpPacket::new_checked(ip.payload()).ok()?;
    Some(udp.payload().to_vec())
}

#[test]
fn dns_queries_are_refused() {
    let mut guest = Guest::new();
    // An ARP exchange first, so that the router knows the guest.
    let handle = guest.connect(9);
    for _ in 0..10 {
        guest.step();
    }
    guest.socket(handle).abort();
    let question = [
        0x12, 0x34, 0x01, 0x00, 0, 1, 0, 0, 0, 0, 0, 0, 1, b'a', 0, 0, 1, 0, 1,
    ];
    let frame = datagram(GUEST, ROUTER, [4000, 53], &question);
    let bytes = exchange_datagram(&mut guest.network, &frame, 20_000_000).expect("an answer");
    assert_eq!(bytes[..4], [0x12, 0x34, 0x81, 0x05]);
    assert_eq!(guest.network.counts().refused_names, 1);
}

#[test]
fn garbage_frames_do_not_panic() {
    let mut network = UserNetwork::new();
    let mut frames = VecDeque::new();
    for length in 0..200 {
        network.send(&vec![0xff; length], 1);
        network.send(&datagram(GUEST, ROUTER, [67, 67], &vec![0xff; length]), 1);
        network.send(&datagram(GUEST, ROUTER, [53, 53], &vec![0xff; length]), 1);
        network.advance(1, &mut frames);
    }
}

#[test]
fn fragmented_datagram_is_echoed() {
    let mut guest = Guest::new();
    let bytes: Vec<u8> = (0..=255).cycle().take(3_000).collect();
    let mut socket = udp_socket(5_000);
    let router = IpEndpoint::new(IpAddress::Ipv4(ROUTER), 7);
    socket.send_slice(&bytes, router).unwrap();
    let handle = guest.sockets.add(socket);
    for _ in 0..1_000 {
        guest.step();
        let socket = guest.sockets.get_mut::<udp::Socket<'_>>(handle);
        if let Ok((back, _)) = socket.recv() {
            assert_eq!(back, bytes);
            return;
        }
    }
    panic!("nothing came back");
}

#[test]
fn open_connection_survives_restore() {
    let mut guest = Guest::new();
    let handle = guest.connect(7);
    for _ in 0..20 {
        guest.step();
    }
    guest.socket(handle).send_slice(b"half of it").unwrap();
    guest.step();
    let saved = guest.network.save().unwrap();
    let counts = guest.network.counts();
    guest.network = UserNetwork::new();
    guest.network.restore(&saved).unwrap();
    assert_eq!(guest.network.counts(), counts);
    guest.socket(handle).send_slice(b", and the rest").unwrap();
    let mut back = Vec::new();
    for _ in 0..200 {
        guest.step();
        let socket = guest.socket(handle);
        if socket.can_recv() {
            socket
                .recv(|bytes| {
                    back.extend_from_slice(bytes);
                    (bytes.len(), ())
                })
                .unwrap();
        }
    }
    assert_eq!(back, b"half of it, and the rest");
}

#[test]
fn event_log_is_dropped_when_idle() {
    let mut guest = Guest::new();
    let bytes = 3 << 20;
    assert_eq!(guest.talk(7, bytes).len(), bytes);
    for _ in 0..30_000 {
        guest.step();
    }
    assert!(guest.network.log.started.1 > 0, "it was started again");
    assert!(
        guest.network.log_bytes < LOG_COMPACT_BYTES,
        "{}",
        guest.network.log_bytes
    );
    assert!(guest.network.save().is_ok());
    assert!(guest.network.counts().echoed >= 3 << 20);
}
