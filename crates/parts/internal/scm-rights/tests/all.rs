//! Tests sending and receiving descriptors over a socket pair.
#![cfg(target_os = "linux")]

use std::io::{ErrorKind, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::thread;

use scm_rights::{MAX, receive, receive_exact, send};

/// Two connected sockets.
fn socket_pair() -> (UnixStream, UnixStream) {
    UnixStream::pair().unwrap()
}

#[test]
fn descriptors_are_received_only_with_the_first_byte() {
    let (here, there) = socket_pair();
    let (line, mut far_end) = socket_pair();
    send(&here, b"abcd", &[line.as_fd()]).unwrap();
    let mut byte = [0];
    let (count, files) = receive(&there, &mut byte).unwrap();
    assert_eq!((count, byte), (1, *b"a"));
    let [file] = <[OwnedFd; 1]>::try_from(files).unwrap();
    let mut rest = [0; 3];
    assert!(
        receive_exact(&there, &mut rest)
            .unwrap()
            .unwrap()
            .is_empty()
    );
    assert_eq!(rest, *b"bcd");
    // Check that the received descriptor refers to the same socket, even after the original is
    // closed.
    drop(line);
    far_end.write_all(b"!").unwrap();
    receive_exact(&UnixStream::from(file), &mut byte).unwrap();
    assert_eq!(byte, *b"!");
}

#[test]
fn message_larger_than_socket_buffer_is_received_completely() {
    let (here, there) = socket_pair();
    let sent: Vec<u8> = (0..=250).cycle().take(4 << 20).collect();
    let mut received = vec![0; sent.len()];
    let files = thread::scope(|scope| {
        scope.spawn(|| send(&here, &sent, &[here.as_fd(), here.as_fd()]).unwrap());
        receive_exact(&there, &mut received).unwrap().unwrap()
    });
    assert_eq!(files.len(), 2);
    assert!(received == sent);
}

#[test]
fn eof_differs_from_truncated_message() {
    let (here, there) = socket_pair();
    send(&here, b"ab", &[]).unwrap();
    drop(here);
    let mut bytes = [0; 2];
    assert!(receive_exact(&there, &mut bytes).unwrap().is_some());
    assert!(receive_exact(&there, &mut bytes).unwrap().is_none());
    let (here, there) = socket_pair();
    send(&here, b"a", &[]).unwrap();
    drop(here);
    let error = receive_exact(&there, &mut bytes).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::UnexpectedEof);
}

#[test]
fn kernel_fd_limit_is_enforced() {
    let (here, there) = socket_pair();
    let many = vec![here.as_fd(); MAX + 1];
    send(&here, b"a", &many[..MAX]).unwrap();
    assert_eq!(receive(&there, &mut [0]).unwrap().1.len(), MAX);
    for (bytes, files) in [(&b"a"[..], &many[..]), (b"", &many[..1])] {
        let error = send(&here, bytes, files).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    }
}
