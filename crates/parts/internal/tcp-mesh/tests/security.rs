//! Where a node may listen and connect, and whom it accepts.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use tcp_mesh::tls::Tls;
use tcp_mesh::{Security, Stream};
use test_support::{SECOND_ADDRESS, run_with_second_address};

/// A timeout that only a hanging test reaches.
const NEVER: Duration = Duration::from_secs(600);

fn issue(directory: &Path) -> Security {
    tcp_mesh::issue_credentials(directory).unwrap();
    Security::Tls(Tls::from_directory(directory).unwrap())
}

fn connect(client: &Security, server: &Security, host: &str) -> [Stream; 2] {
    let port = server.listen((host, 0)).unwrap();
    let address = port.local_addr().unwrap().to_string();
    let dialed = client.dial(&address, NEVER).unwrap();
    [dialed, port.accept().unwrap()]
}

#[test]
fn only_loopback_addresses_need_no_credentials() {
    for address in [
        "127.0.0.1:1",
        "127.9.8.7:1",
        "[::1]:1",
        "[::ffff:127.0.0.1]:1",
        "localhost:1",
    ] {
        Security::default().resolve(address).unwrap();
    }
    for address in [
        "0.0.0.0:1",
        "[::]:1",
        "192.0.2.1:1",
        "[::ffff:192.0.2.1]:1",
        "[::127.0.0.1]:1",
    ] {
        let error = Security::default().resolve(address).unwrap_err();
        assert!(
            error.to_string().contains("`cluster-credentials "),
            "{error}"
        );
        Security::Insecure.resolve(address).unwrap();
    }
}

/// Returns what the server reads of a client's message.
fn deliver(client: &Security, server: &Security) -> io::Result<[u8; 5]> {
    let [mut dialed, mut accepted] = connect(client, server, SECOND_ADDRESS);
    thread::scope(|scope| {
        scope.spawn(move || {
            dialed
                .write_all(b"hello")
                .and_then(|()| dialed.read(&mut [0]))
        });
        let mut message = [0; 5];
        let read = accepted.read_exact(&mut message);
        drop(accepted);
        read.map(|()| message)
    })
}

#[test]
fn second_address_needs_credentials_and_serves_only_their_holders() {
    run_with_second_address(|| {
        let listener = TcpListener::bind((SECOND_ADDRESS, 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let none = Security::default();
        for error in [
            none.listen((SECOND_ADDRESS, 0)).unwrap_err(),
            none.dial(&address, NEVER).unwrap_err(),
            none.adopt(listener).unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::PermissionDenied);
        }

        let root = tempfile::tempdir().unwrap();
        let ours = issue(&root.path().join("ours"));
        let other = issue(&root.path().join("other"));
        let plain = Security::Insecure;
        assert_eq!(&deliver(&ours, &ours).unwrap(), b"hello");
        assert_eq!(&deliver(&plain, &plain).unwrap(), b"hello");
        assert_eq!(
            deliver(&plain, &ours).unwrap_err().kind(),
            ErrorKind::InvalidData
        );
        assert_ne!(&deliver(&ours, &plain).unwrap(), b"hello");
        assert_eq!(
            deliver(&other, &ours).unwrap_err().kind(),
            ErrorKind::PermissionDenied
        );

        // This client trusts the server, so only the server's own check keeps it out.
        fs::copy(
            root.path().join("ours/ca.crt"),
            root.path().join("other/ca.crt"),
        )
        .unwrap();
        let error = deliver(&other, &ours).unwrap_err().to_string();
        assert!(error.contains("of another cluster"), "{error}");
    });
}

/// More than the buffers of a socket hold.
fn large_message() -> Vec<u8> {
    (0..4_000_000_u32).flat_map(u32::to_le_bytes).collect()
}

#[test]
fn both_directions_of_a_stream_work_at_once() {
    let root = tempfile::tempdir().unwrap();
    let ours = issue(&root.path().join("ours"));
    let streams = connect(&ours, &ours, "127.0.0.1");
    let message = &large_message();
    thread::scope(|scope| {
        for mut stream in &streams {
            scope.spawn(move || stream.write_all(message).unwrap());
            scope.spawn(move || {
                let mut received = vec![0; message.len()];
                stream.read_exact(&mut received).unwrap();
                assert!(received == *message);
            });
        }
    });
}

#[test]
fn writes_that_would_block_lose_and_repeat_nothing() {
    let root = tempfile::tempdir().unwrap();
    let ours = issue(&root.path().join("ours"));
    let [mut sender, mut receiver] = connect(&ours, &ours, "127.0.0.1");
    sender.socket().set_nonblocking(true).unwrap();
    receiver.socket().set_nonblocking(true).unwrap();
    let message = large_message();
    let mut unsent = &message[..];
    let mut received = Vec::new();
    while !unsent.is_empty() {
        match sender.write(unsent) {
            Ok(count) => unsent = &unsent[count..],
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::WouldBlock);
                let drained = receiver.read_to_end(&mut received).unwrap_err();
                assert_eq!(drained.kind(), ErrorKind::WouldBlock);
            }
        }
    }
    drop(sender);
    receiver.socket().set_nonblocking(false).unwrap();
    receiver.read_to_end(&mut received).unwrap();
    assert!(received == message);
}
