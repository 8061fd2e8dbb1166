//! Tests the start of a node, against a script that plays the other node.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;
use std::{fs, iter, thread};

use page_dsm::linux::{JoinError, Options, Peers, Region};

/// The greetings of two nodes with 4 pages in release 0.1.3, with the feature `mutation`.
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

/// Returns the greeting of a node with 5 pages.
fn with_other_options(hello: &[u8]) -> Vec<u8> {
    [&hello[..14], &[5], &hello[15..]].concat()
}

#[test]
fn node_of_another_cluster_that_connects_is_ignored() {
    join(&[&with_other_options(HELLOS[1])], HELLOS[1], Result::unwrap);
}

/// Starts node 1, and sends each of `answers` on one of its connections to node 0. Then replaces
/// the file `nodes` in the snapshot directory, as node 0 does once it has seen all probes.
fn answer(answers: &[&[u8]], writes_run: bool, check: fn(Result<(), JoinError>)) {
    let directory = tempfile::tempdir().unwrap();
    let [old, new] = ["nodes", "0.unfinished"].map(|name| directory.path().join(name));
    fs::write(&old, "2\n").unwrap();
    fs::write(&new, "2\n").unwrap();
    if writes_run {
        fs::write(directory.path().join("run"), "7\n").unwrap();
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let addresses = vec![listener.local_addr().unwrap(), ([127, 0, 0, 1], 0).into()];
    let mut options = Options::new(1, 2, Peers::Tcp(addresses), 4);
    options.patience = Duration::from_secs(600);
    options.snapshots = Some(directory.path().into());
    let node = thread::spawn(|| Region::join(options).map(drop));
    for bytes in answers {
        let attempts = iter::repeat_with(|| listener.accept());
        let mut attempts = attempts.take_while(|_| !node.is_finished());
        if let Some((mut stream, _)) = attempts.find_map(Result::ok) {
            stream.read_exact(&mut vec![0; HELLOS[1].len()]).unwrap();
            stream.write_all(bytes).unwrap();
        }
    }
    fs::rename(new, old).unwrap();
    match node.join().unwrap() {
        Err(JoinError::Memory(error)) => test_support::skip("userfaultfd", error),
        result => check(result),
    }
}

#[test]
fn node_0_that_writes_no_run_id_is_refused() {
    answer(&[HELLOS[0]], false, |result| match result {
        Err(JoinError::Snapshot(error)) => assert!(error.to_string().contains("older than 0.1.3")),
        result => panic!("{result:?}"),
    });
}

#[test]
fn strangers_at_the_address_of_a_node_are_dialed_again() {
    let other_cluster = with_other_options(HELLOS[0]);
    let answers = [b"", &b"HTTP/1.1 400\r\n\r\n"[..], &other_cluster, HELLOS[0]];
    answer(&answers, true, Result::unwrap);
}

/// Node 1 of 4 sees a node restart that it has dialed, and one that it has accepted.
#[test]
fn nodes_may_restart_while_another_is_missing() {
    let hello = |node| {
        [
            &HELLOS[0][..12],
            &[node, 4],
            &HELLOS[0][14..22],
            &[4],
            &HELLOS[0][23..],
        ]
        .concat()
    };
    let alone = Options::new(0, 1, Peers::Tcp(vec![([127, 0, 0, 1], 0).into()]), 4);
    if let Err(JoinError::Memory(error)) = Region::join(alone) {
        return test_support::skip("userfaultfd", error);
    }
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.each_ref().map(|it| it.local_addr().unwrap());
    let [first, own] = listeners;
    drop(own);
    let mut options = Options::new(1, 4, Peers::Tcp(addresses.into()), 4);
    options.patience = Duration::from_secs(600);
    let node = thread::spawn(|| Region::join(options));
    let greet = |node| {
        let mut stream = match node {
            0 => first.accept().unwrap().0,
            _ => TcpStream::connect(addresses[1]).unwrap(),
        };
        stream.write_all(&hello(node)).unwrap();
        let mut answer = vec![0; HELLOS[1].len()];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(answer, hello(1));
        stream
    };
    let _restarted = [0, 2].map(|node| {
        greet(node).shutdown(Shutdown::Both).unwrap();
        greet(node)
    });
    let _last = greet(3);
    assert_eq!(node.join().unwrap().unwrap().lost_nodes(), 0);
}
