//! Tests the DNS forwarder against mock servers on the loopback interface.

use std::net::UdpSocket;
use std::thread;

use mio::{Events, Poll};

use super::*;

const QUERY: &[u8] = b"id\x01\0\0\x01\0\0\0\0\0\0\x04Host\x04test\0\0\x01\0\x01";
const CLIENT: Client = (SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT), 1234);
const NXDOMAIN: u8 = 3;

fn silent_server() -> UdpSocket {
    UdpSocket::bind("127.0.0.1:0").unwrap()
}

/// Returns a socket that keeps its port bound, but for which the kernel answers queries with "port
/// unreachable".
fn unreachable_server() -> UdpSocket {
    let socket = silent_server();
    socket.connect(socket.local_addr().unwrap()).unwrap();
    socket
}

fn server_replying_with(code: u8) -> UdpSocket {
    let socket = silent_server();
    let server = socket.try_clone().unwrap();
    thread::spawn(move || {
        let mut query = [0; 512];
        let (length, client) = server.recv_from(&mut query).unwrap();
        server
            .send_to(&response(&query[..length], code), client)
            .unwrap();
    });
    socket
}

fn forwarder(servers: &[UdpSocket]) -> Forwarder {
    let servers = servers.iter().map(|server| server.local_addr().unwrap());
    Forwarder {
        servers: servers.collect(),
        ..Forwarder::new("")
    }
}

/// Sends a query at guest time 0, and waits for the response while the guest clock stays at `now`.
fn resolve(forwarder: &mut Forwarder, query: &[u8], now: u64) -> Vec<u8> {
    let mut poll = Poll::new().unwrap();
    forwarder.submit(CLIENT, query.to_vec());
    let mut responses = forwarder.advance(0, false, poll.registry());
    responses.extend(forwarder.advance(now, false, poll.registry()));
    while responses.is_empty() {
        poll.poll(&mut Events::with_capacity(4), None).unwrap();
        responses = forwarder.advance(now, true, poll.registry());
    }
    assert!(forwarder.is_idle());
    responses.remove(0).1
}

#[test]
fn unreachable_servers_give_servfail_at_once() {
    let servers = [unreachable_server(), unreachable_server()];
    let mut forwarder = forwarder(&servers);
    assert_eq!(
        resolve(&mut forwarder, QUERY, 0),
        [b"id\x81\x82", &QUERY[4..]].concat()
    );
    for length in HEADER..QUERY.len() {
        assert_eq!(
            resolve(&mut forwarder, &QUERY[..length], 0),
            b"id\x81\x82\0\0\0\0\0\0\0\0"
        );
    }
    forwarder.submit(CLIENT, QUERY[..2].to_vec());
    assert!(forwarder.is_idle());
}

#[test]
fn next_dns_server_is_tried_after_error_or_timeout() {
    for (first, now) in [
        (unreachable_server(), 0),
        (server_replying_with(REFUSED), 0),
        (silent_server(), NEXT_SERVER_NS),
    ] {
        let servers = [first, server_replying_with(NXDOMAIN), silent_server()];
        let mut forwarder = forwarder(&servers);
        assert_eq!(
            resolve(&mut forwarder, QUERY, now),
            response(QUERY, NXDOMAIN)
        );
        assert_eq!(forwarder.tcp_server, servers[1].local_addr().unwrap());
    }
}

#[test]
fn a_local_name_has_only_an_a_record() {
    let servers = [unreachable_server()];
    let mut forwarder = forwarder(&servers);
    forwarder.add_name("host.test", Ipv4Addr::new(10, 0, 2, 2));
    let found = resolve(&mut forwarder, QUERY, 0);
    assert_eq!(found[..8], *b"id\x81\x80\0\x01\0\x01");
    assert_eq!(
        found[QUERY.len()..],
        [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 10, 0, 2, 2]
    );
    let aaaa = [&QUERY[..QUERY.len() - 4], &[0, 28, 0, 1]].concat();
    assert_eq!(resolve(&mut forwarder, &aaaa, 0), response(&aaaa, NOERROR));
}

#[test]
fn servers_come_from_resolv_conf() {
    let servers = |text| format!("{:?}", Forwarder::new(text).servers);
    let text = "# nameserver 127.0.0.9\nsearch x\n nameserver\t127.0.0.7 # own\r\nnameserver ::1";
    assert_eq!(servers(text), "[127.0.0.7:53, [::1]:53]");
    assert_eq!(servers("nameserver fe80::1%eth0"), "[127.0.0.1:53]");
}
