//! Tests the start of a node, against a script that plays the other node.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;
use std::{iter, thread};

use page_dsm::linux::{JoinError, Options, Peers, Region};

/// The greetings of two nodes with 4 pages in release 0.1.2, with the feature `mutation`.
const HELLOS: [&[u8]; 2] = [
    b"\x1b\0\0\0pagedsm2\0\x02\x04\0\0\xd0\x86\x03\x01\0\x02\0\0\x01\0\x01\0\x01\0",
    b"\x1b\0\0\0pagedsm2\x01\x02\x04\0\0\xd0\x86\x03\x01\0\x02\0\0\x01\0\x01\0\x01\0",
];

/// Starts node 0, and sends it each of `strangers` on a connection that closes and on one that
/// stays open. Then sends `hello` as node 1, and passes the result of the start to `check`.
fn join(strangers: &[&[u8]], hello: &[u8], check: fn(Result<(), JoinError>)) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    drop(listener);
    let mut options = Options::new(0, 2, Peers::Tcp(vec![address; 2]), 4);
    options.patience = Duration::from_secs(600);
    let node = thread::spawn(|| Region::join(options).map(drop));
    let send = |bytes: &[u8]| {
        let attempts = iter::repeat_with(|| TcpStream::connect(address));
        let mut attempts = attempts.take_while(|_| !node.is_finished());
        let mut stream = attempts.find_map(Result::ok)?;
        stream.write_all(bytes).unwrap();
        Some(stream)
    };
    let mut open = Vec::new();
    for bytes in strangers {
        drop(send(bytes));
        open.push(send(bytes));
    }
    let mut peer = send(hello);
    match node.join().unwrap() {
        Err(JoinError::Memory(error)) => return test_support::skip("userfaultfd", error),
        result => check(result),
    }
    let mut answer = vec![0; HELLOS[0].len()];
    peer.as_mut().unwrap().read_exact(&mut answer).unwrap();
    assert_eq!(answer, HELLOS[0]);
}

#[test]
fn greetings_have_the_released_bytes() {
    join(&[], HELLOS[1], Result::unwrap);
}

#[test]
fn health_checks_and_other_strangers_are_ignored() {
    let strangers = [b"", &b"GET / HTTP/1.1\r\n\r\n"[..], &HELLOS[1][..20]];
    join(&strangers, HELLOS[1], Result::unwrap);
}

#[test]
fn node_whose_greeting_has_another_layout_is_reported() {
    join(&[], b"\x09\0\0\0pagedsm1\x01", |result| match result {
        Err(JoinError::Connect(error)) => assert!(error.to_string().contains("cannot be read")),
        result => panic!("{result:?}"),
    });
}
