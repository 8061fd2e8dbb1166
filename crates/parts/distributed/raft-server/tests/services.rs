//! Clients and servers of different services refuse each other. Those of earlier releases name no
//! service, and are accepted.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use raft_log::Body;
use raft_server::client::Client;
use raft_server::key_value::{KeyValue, Operation};
use raft_server::message::Envelope;
use raft_server::protocol::ReadConsistency::Linearizable;
use raft_server::protocol::{Effect, Hello, Numbered, Reply, Request};
use raft_server::store::StoreError;
use raft_server::{Outcome, Program, Values, frame};
use twox_hash::XxHash3_64;

use crate::cluster::{Cluster, TIMEOUT, assert_refused, wait_until};

static STOCK_HAS_REJECTED_A_SERVER: AtomicBool = AtomicBool::new(false);

/// Two services that each store one number, and differ only in their names.
#[derive(Debug)]
struct Service<const IS_BANK: bool>;
type Bank = Service<true>;
type Stock = Service<false>;

impl<const IS_BANK: bool> Program for Service<IS_BANK> {
    type Operation<'a> = u8;
    const NAME: &'static str = if IS_BANK { "bank" } else { "stock" };

    fn fits(_: &u8) -> bool {
        true
    }

    fn run(number: &u8, values: &mut Values<'_>) -> Result<Outcome, StoreError> {
        values.insert(b"", &[*number]).map(|()| Outcome::Done)
    }

    fn report(_: u64, message: &str) {
        if message.contains("it runs another service than stock") {
            STOCK_HAS_REJECTED_A_SERVER.store(true, Ordering::Relaxed);
        }
    }
}

/// The key-value store under another name.
#[derive(Debug)]
struct Settings;

impl Program for Settings {
    type Operation<'a> = Operation<'a>;
    const NAME: &'static str = "settings";

    fn fits(operation: &Operation<'_>) -> bool {
        KeyValue::fits(operation)
    }

    fn run(operation: &Operation<'_>, values: &mut Values<'_>) -> Result<Outcome, StoreError> {
        KeyValue::run(operation, values)
    }
}

fn send(mut stream: &TcpStream, payload: &[u8]) {
    let length = u32::try_from(payload.len()).unwrap().to_le_bytes();
    let checksum = XxHash3_64::oneshot(payload).to_le_bytes();
    stream
        .write_all(&[&length[..], &checksum, payload].concat())
        .unwrap();
}

/// Returns the payload of the next frame, or `None` at the end of the stream.
fn receive(stream: &TcpStream) -> Option<Vec<u8>> {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut bytes = Vec::new();
    while frame::first(&bytes).unwrap().is_none() {
        stream
            .take(1)
            .read_to_end(&mut bytes)
            .ok()
            .filter(|count| *count == 1)?;
    }
    Some(bytes.split_off(frame::HEADER_BYTES))
}

#[test]
fn client_of_another_service_is_refused() {
    let cluster = Cluster::<Bank>::new("127.0.124.3", 1, 1 << 20);
    let (mut bank, mut stock) = (cluster.client(1), cluster.client_as::<Stock>(1));
    bank.write(100).unwrap();
    assert_refused(stock.write(77), "this server runs bank");
    assert_refused(stock.get(b"", Linearizable), "this server runs bank");
    assert_refused(stock.admin(&Request::Snapshot), "this server runs bank");
    let delete = Operation::Delete { key: b"" };
    let mut key_value = cluster.client_as::<KeyValue>(1);
    assert_refused(key_value.write(delete), "this server runs bank");
    assert_eq!(bank.get(b"", Linearizable).unwrap().unwrap(), [100]);
}

#[test]
fn renamed_key_value_store_serves_the_clients_of_raft_kv() {
    let cluster = Cluster::<Settings>::new("127.0.124.8", 1, 1 << 20);
    let put = Operation::Put {
        key: b"colour",
        value: b"red",
    };
    cluster.client_as::<KeyValue>(1).write(put).unwrap();
    let mut bank = cluster.client_as::<Bank>(1);
    assert_refused(bank.write(77), "this server runs settings");
    let value = cluster.client(1).get(b"colour", Linearizable).unwrap();
    assert_eq!(value.unwrap(), b"red");
}

#[test]
fn released_client_is_served() {
    let cluster = Cluster::<Bank>::new("127.0.124.4", 1, 1 << 20);
    let mut client = cluster.client(1);
    client.write(100).unwrap();
    let stream = TcpStream::connect(&cluster.peers[&1]).unwrap();
    // `Hello::Client` without a cluster name, then request 1, which opens a session.
    send(&stream, &[1, 0]);
    send(&stream, &[1, 0]);
    let [1, 0, 2, session] = receive(&stream).unwrap()[..] else {
        panic!("no session was opened");
    };
    // Request 2 writes 77, as the session's first write.
    send(&stream, &[2, 1, session, 1, 77]);
    assert_eq!(receive(&stream).unwrap(), [2, 0, 0]);
    assert_eq!(client.get(b"", Linearizable).unwrap().unwrap(), [77]);
}

#[test]
fn client_works_with_a_released_server() {
    let listener = TcpListener::bind("127.0.124.5:0").unwrap();
    let address = [listener.local_addr().unwrap().to_string()];
    // A released server closes the connection on any other bytes, and answers every request.
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        assert_eq!(receive(&stream).unwrap(), [1, 0]);
        while let Some(payload) = receive(&stream) {
            let (number, request) = postcard::take_from_bytes::<u64>(&payload).unwrap();
            let body = match request {
                [0] => Reply::Effect(Effect::Opened(9)),
                [1, 9, 1, 77] => Reply::Effect(Effect::Done),
                [3] => Reply::Status(Box::default()),
                other => panic!("{other:?}"),
            };
            let mut reply = Vec::new();
            frame::push(&Numbered { number, body }, &mut reply).unwrap();
            stream.write_all(&reply).unwrap();
        }
    });
    let reply = Client::<Bank>::new("", &address, TIMEOUT).write(77);
    assert_eq!(reply.unwrap(), Effect::Done);
    server.join().unwrap();
}

#[test]
fn server_of_another_service_gets_no_entries() {
    let mut cluster = Cluster::<Bank>::new("127.0.124.6", 1, 1 << 20);
    let mut client = cluster.client(1);
    client.write(100).unwrap();
    cluster.assign_address(2);
    cluster.start_as::<Stock>(2).unwrap();
    let address = cluster.peers[&2].clone();
    client
        .admin(&Request::Address { node: 2, address })
        .unwrap();
    let (voters, learners) = ([1].into(), [2].into());
    client
        .admin(&Request::Members { voters, learners })
        .unwrap();
    wait_until(|| STOCK_HAS_REJECTED_A_SERVER.load(Ordering::Relaxed));
    client.write(101).unwrap();
    let status = cluster.client_as::<Stock>(2).status().unwrap();
    assert_eq!((status.node, status.last, status.leader), (2, 0, None));
}

/// The test takes the place of a learner of an earlier release.
#[test]
fn server_works_with_a_released_peer() {
    let cluster = Cluster::<Bank>::new("127.0.124.7", 1, 1 << 20);
    let mut client = cluster.client(1);
    client.write(100).unwrap();
    let listener = TcpListener::bind("127.0.124.7:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // `Hello::Server` from server 2 to server 1, with directory 7 and an empty log.
    let length = u8::try_from(address.len()).unwrap();
    let hello = [&[2, 0, 2, 1, length], address.as_bytes(), &[7, 0, 1]].concat();
    client
        .admin(&Request::Address { node: 2, address })
        .unwrap();
    let (voters, learners) = ([1].into(), [2].into());
    client
        .admin(&Request::Members { voters, learners })
        .unwrap();

    // A released server ignores acknowledgements of term 0, but takes a round from 2^48 for the
    // sender's release. So there must be only one such round.
    let (inbound, _) = listener.accept().unwrap();
    frame::decode::<Hello>(&receive(&inbound).unwrap()).unwrap();
    let mut releases = 0;
    let term = loop {
        let Envelope(message) = frame::decode(&receive(&inbound).unwrap()).unwrap();
        match (message.term, message.body) {
            (0, Body::HeartbeatAck { round }) => releases += u32::from(round >> 48 != 0),
            (term, _) => break u8::try_from(term).unwrap(),
        }
    };
    assert!(
        term > 0 && releases == 1,
        "term {term}, {releases} releases"
    );

    // The peer names no service, and acknowledges entry 1.
    let outbound = TcpStream::connect(&cluster.peers[&1]).unwrap();
    send(&outbound, &hello);
    send(&outbound, &[term, 4, 1]);
    wait_until(|| cluster.status(1).matched.contains(&(2, 1)));
}
