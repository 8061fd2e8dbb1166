use std::net::Ipv4Addr;

use smoltcp::wire::IpAddress;

use super::super::router::tcp_socket;
use super::super::tests::Guest;
use super::*;

const OUTSIDE: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);

fn guest() -> Guest<Nat> {
    let mut guest = Guest::attached_to(Nat::new());
    guest.route_by_router();
    guest
}

/// The guest's next request for a connection.
fn next_connection_request(guest: &mut Guest<Nat>) -> (ConnectionId, SocketAddrV4) {
    for _ in 0..10 {
        guest.step();
        if let Some(NatRequest::Connect { id, to }) = guest.network.requests().next() {
            return (id, to);
        }
    }
    panic!("the guest asked for no connection");
}

/// Reads from the guest until it closes or resets the connection.
fn read_to_end(guest: &mut Guest<Nat>, id: ConnectionId) -> (Vec<u8>, FromGuest) {
    let mut bytes = Vec::new();
    for _ in 0..10_000 {
        guest.step();
        let taken = guest.network.take(id, |piece| {
            // Consume at most 1,000 bytes, to check that the rest is offered again.
            let count = piece.len().min(1000);
            bytes.extend_from_slice(&piece[..count]);
            count
        });
        if matches!(taken, FromGuest::End | FromGuest::Gone) {
            return (bytes, taken);
        }
    }
    panic!("the guest neither ended nor broke off");
}

#[test]
fn many_connections_do_not_overflow_small_thread_stack() {
    let connect = || {
        let mut guest = guest();
        for port in 80..110 {
            guest.connect_to(OUTSIDE, port, 50_000 + port);
            assert_eq!(
                next_connection_request(&mut guest).1,
                SocketAddrV4::new(OUTSIDE, port)
            );
        }
    };
    let thread = std::thread::Builder::new().stack_size(1 << 20);
    thread.spawn(connect).unwrap().join().unwrap();
}

#[test]
fn tcp_relays_both_ways_with_half_close() {
    let mut guest = guest();
    let handle = guest.connect_to(OUTSIDE, 80, 50_000);
    let (id, to) = next_connection_request(&mut guest);
    assert_eq!(to, SocketAddrV4::new(OUTSIDE, 80));
    // The handshake stays pending, and a retransmitted SYN creates no new request.
    for _ in 0..3_000 {
        guest.step();
    }
    assert_eq!(guest.socket(handle).state(), State::SynSent);
    assert_eq!(guest.network.requests().count(), 0);
    guest.network.connected(id);
    let request: Vec<u8> = (0..=255).cycle().take(50_000).collect();
    while !guest.socket(handle).may_send() {
        guest.step();
    }
    assert_eq!(guest.socket(handle).send_slice(&request), Ok(50_000));
    guest.socket(handle).close();
    assert_eq!(read_to_end(&mut guest, id), (request, FromGuest::End));
    let (mut sent, mut got) = (0, 0);
    while got < 300_000 {
        let room = guest.network.room(id).min(300_000 - sent);
        sent += guest.network.give(id, &vec![7; room]);
        guest.step();
        got += guest
            .socket(handle)
            .recv(|bytes| (bytes.len(), bytes.len()))
            .unwrap();
    }
    guest.network.finish(id);
    for _ in 0..5 {
        guest.step();
    }
    assert!(!guest.socket(handle).may_recv());
    assert!(guest.network.is_quiet());
}

#[test]
fn unread_data_survives_time_wait_expiry() {
    let mut guest = guest();
    let handle = guest.connect_to(OUTSIDE, 80, 50_000);
    let (id, _) = next_connection_request(&mut guest);
    guest.network.connected(id);
    while guest.network.room(id) == 0 {
        guest.step();
    }
    guest.network.finish(id);
    while guest.socket(handle).may_recv() {
        guest.step();
    }
    assert_eq!(guest.socket(handle).send_slice(b"reply"), Ok(5));
    guest.socket(handle).close();
    // A step is 1 ms, and smoltcp's TIME-WAIT lasts 10 s.
    for _ in 0..11_000 {
        guest.step();
    }
    let expected = (b"reply".to_vec(), FromGuest::End);
    assert_eq!(read_to_end(&mut guest, id), expected);
    guest.step();
    assert!(guest.network.is_quiet());
}

#[test]
fn resets_propagate_both_ways() {
    let mut guest = guest();
    let handle = guest.connect_to(OUTSIDE, 81, 50_000);
    let (id, _) = next_connection_request(&mut guest);
    guest.network.reset(id);
    // Allow time for the router's ARP exchange.
    for _ in 0..4 {
        guest.step();
    }
    assert_eq!(guest.socket(handle).state(), State::Closed);
    assert!(guest.network.is_quiet());

    let handle = guest.connect_to(OUTSIDE, 82, 50_001);
    let (id, _) = next_connection_request(&mut guest);
    guest.network.connected(id);
    while !guest.socket(handle).may_send() {
        guest.step();
    }
    guest.socket(handle).abort();
    assert_eq!(read_to_end(&mut guest, id), (Vec::new(), FromGuest::Gone));
    guest.step();
    assert!(guest.network.is_quiet() && guest.network.save().is_ok());
}

#[test]
fn host_can_connect_to_guest_ports() {
    let mut guest = guest();
    let handle = guest.add(tcp_socket());
    guest.socket(handle).listen(22).unwrap();
    let id = guest.network.open(22).unwrap();
    let refused = guest.network.open(23).unwrap();
    while guest.network.room(id) == 0 {
        guest.step();
    }
    assert_eq!(guest.network.give(id, b"hello"), 5);
    guest.step();
    guest.step();
    let got = guest
        .socket(handle)
        .recv(|bytes| (bytes.len(), bytes.to_vec()));
    assert_eq!(got.unwrap(), b"hello");
    assert_eq!(guest.network.take(refused, <[u8]>::len), FromGuest::Gone);
    assert!(guest.network.save().is_err());
}

#[test]
fn only_active_connections_are_reported_as_changed() {
    let mut guest = guest();
    let mut all = Vec::new();
    for port in 0..300 {
        let handle = guest.connect_to(OUTSIDE, 80, 20_000 + port);
        let (id, _) = next_connection_request(&mut guest);
        guest.network.connected(id);
        all.push((handle, id));
    }
    for _ in 0..5 {
        guest.step();
    }
    // Idle connections are not reported.
    let _ = guest.network.changed();
    guest.step();
    assert_eq!(guest.network.changed().count(), 0);
    let (handle, id) = all[200];
    assert_eq!(guest.socket(handle).send_slice(b"hello"), Ok(5));
    guest.step();
    let changed: Vec<_> = guest.network.changed().collect();
    assert!(changed.contains(&id) && changed.len() < 10, "{changed:?}");
    assert_eq!(guest.network.take(id, <[u8]>::len), FromGuest::Bytes(5));
}

#[test]
fn udp_reply_keeps_source_address() {
    let mut guest = guest();
    let handle = guest.add(udp_socket(4000));
    let to = (IpAddress::Ipv4(OUTSIDE), 53);
    guest.datagrams(handle).send_slice(b"who?", to).unwrap();
    let mut requests = Vec::new();
    for _ in 0..5 {
        guest.step();
        requests.extend(guest.network.requests());
    }
    let to = SocketAddrV4::new(OUTSIDE, 53);
    let bytes = b"who?".to_vec();
    let from = 4000;
    assert_eq!(requests, [NatRequest::Datagram { from, to, bytes }]);
    guest.network.deliver(to, 4000, b"me");
    guest.step();
    guest.step();
    let (answer, sender) = guest.datagrams(handle).recv().unwrap();
    assert_eq!((answer, sender.endpoint.port), (&b"me"[..], 53));
    assert_eq!(sender.endpoint.addr, IpAddress::Ipv4(OUTSIDE));
}
