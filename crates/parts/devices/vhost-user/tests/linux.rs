//! A device on a socket.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::thread::{self, JoinHandle};

use vhost_user::linux::ConnectionError;
use vhost_user::linux::config_space::{GET_CONFIG, Part};
use vhost_user::linux::memory::shared;
use vhost_user::linux::served::Served;
use vhost_user::linux::socket::Socket;
use vhost_user::{Header, Region, Reply, Request, SessionError};
use virtio_rng::{RngFeatures, VirtioRng};

/// The front end's socket, and the back end's thread.
fn spawn_backend() -> (Socket, JoinHandle<Result<(), ConnectionError>>) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let device = thread::spawn(|| {
        let source = |bytes: &mut [u8]| bytes.fill(4);
        let device = VirtioRng::new(RngFeatures::ALL);
        Served::new(Socket::new(theirs), device, source).run()
    });
    (Socket::new(ours), device)
}

fn error_after(message: &[u8]) -> ConnectionError {
    let (mut front_end, device) = spawn_backend();
    front_end.send(message, &[]).unwrap();
    drop(front_end);
    device.join().unwrap().unwrap_err()
}

#[test]
fn a_front_end_that_disconnects_ends_the_session() {
    let (mut front_end, device) = spawn_backend();
    let Reply::Number(features) = front_end.ask(&Request::Features, &[]).unwrap() else {
        panic!("features are a number");
    };
    assert_eq!(features & RngFeatures::ALL.0, RngFeatures::ALL.0);
    drop(front_end);
    device.join().unwrap().unwrap();
}

#[test]
fn invalid_messages_end_the_session_with_their_reason() {
    let error = error_after(&[0xff; Header::LENGTH]);
    assert!(matches!(error, ConnectionError::Header(_)), "{error:?}");

    let part = Part {
        offset: 0,
        bytes: vec![0; 4],
    };
    let mut message = part.message(GET_CONFIG, false);
    // Corrupt the size field of the payload.
    message[Header::LENGTH + 4] = 5;
    let error = error_after(&message);
    assert!(
        matches!(error, ConnectionError::Part { bytes: 16 }),
        "{error:?}"
    );

    let kick = Request::SetVringKick {
        ring: 0,
        has_fd: false,
    };
    let error = error_after(&kick.encode(false));
    let wanted = SessionError::Unconfigured { ring: 0 };
    assert!(
        matches!(error, ConnectionError::Session(session) if session == wanted),
        "{error:?}"
    );
}

#[test]
fn memory_file_shorter_than_its_region_is_rejected() {
    let (mut front_end, device) = spawn_backend();
    let (_, file) = shared(4096).unwrap();
    let region = Region {
        guest_address: 0,
        size: 8192,
        user_address: 0x7000_0000,
        file_offset: 0,
    };
    let table = Request::SetMemoryTable(vec![region]);
    front_end.ask(&table, &[file.as_fd()]).unwrap();
    drop(front_end);
    let error = device.join().unwrap().unwrap_err();
    assert!(
        matches!(error, ConnectionError::ShortFile { address: 0 }),
        "{error:?}"
    );
}
