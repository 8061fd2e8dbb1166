//! Clients and servers of different services refuse each other. Servers also refuse outdated peers.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use parking_lot::Mutex;
use raft_log::Body;
use raft_server::internal::{Envelope, frame};
use raft_server::key_value::{KeyValue, Operation};
use raft_server::protocol::ReadConsistency::Linearizable;
use raft_server::protocol::{Hello, Request};
use raft_server::store::StoreError;
use raft_server::{Outcome, Program, Values};
use twox_hash::XxHash3_64;

use crate::cluster::{Cluster, TIMEOUT, assert_refused, wait_until};

/// The log messages of all servers in this file.
static REPORTS: Mutex<Vec<String>> = Mutex::new(Vec::new());

fn has_reported(text: &str) -> bool {
    REPORTS.lock().iter().any(|message| message.contains(text))
}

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
        REPORTS.lock().push(message.to_owned());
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
fn client_that_names_no_service_is_served() {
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
    wait_until(|| has_reported("it runs another service than stock"));
    client.write(101).unwrap();
    let status = cluster.client_as::<Stock>(2).status().unwrap();
    assert_eq!((status.node, status.last, status.leader), (2, 0, None));
}

/// The test takes the place of a learner, with the bytes of release 0.1.3.
#[test]
fn peer_is_accepted_only_with_a_current_handshake_and_its_release() {
    let cluster = Cluster::<Bank>::new("127.0.124.7", 1, 1 << 20);
    let mut client = cluster.client(1);
    client.write(100).unwrap();
    let listener = TcpListener::bind("127.0.124.7:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // A greeting from server 2 to server 1, with directory 7 and an empty log.
    let length = u8::try_from(address.len()).unwrap();
    let greeting = [&[0, 2, 1, length], address.as_bytes(), &[7, 0, 1]].concat();
    client
        .admin(&Request::Address { node: 2, address })
        .unwrap();
    let (voters, learners) = ([1].into(), [2].into());
    client
        .admin(&Request::Members { voters, learners })
        .unwrap();

    // A server takes a round from 2^48 in an acknowledgement of term 0 for the sender's release.
    // So there must be only one such round.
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

    let connect = |frames: &[&[u8]]| {
        let stream = TcpStream::connect(&cluster.peers[&1]).unwrap();
        frames.iter().for_each(|payload| send(&stream, payload));
        stream
    };
    let without_incarnations = [&[2], &greeting[..]].concat();
    let stream = connect(&[&without_incarnations]);
    assert_eq!(receive(&stream), None);
    wait_until(|| has_reported("an outdated handshake of server 2"));

    // The history is that of incarnation 9, in an intact directory.
    let hello = [&[3], &greeting[..], &[1, 9, 0, 0, 0]].concat();
    let acknowledges_entry_1 = [term, 4, 1];
    let _without_release = connect(&[&hello, &acknowledges_entry_1]);
    wait_until(|| has_reported("server 2, which runs a release older than 0.1.3"));
    assert!(!cluster.status(1).matched.contains(&(2, 1)));

    let extensions = [0, 8, 1];
    let release = [0, 8, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x40];
    let _open = connect(&[&hello, &extensions, &release, &acknowledges_entry_1]);
    wait_until(|| cluster.status(1).matched.contains(&(2, 1)));
}
