//! Valid and invalid requests from a front end without a guest.

use std::fs;
use std::os::unix::net::UnixStream;
use std::panic;
use std::process::{Command, Stdio};

use virtqueue::vm_memory::{Bytes, GuestAddress};

use crate::DISK;
use crate::daemon::start_listener;
use crate::front_end::{DATA, FrontEnd, UNFINISHED};

// Request types and statuses: virtio 1.3, 5.2.6.
const READ: u32 = 0;
const WRITE: u32 = 1;
const FLUSH: u32 = 4;
const GET_ID: u32 = 8;
const OK: u8 = 0;
const IO_ERROR: u8 = 1;
const UNSUPPORTED: u8 = 2;

#[test]
fn valid_requests_move_data_and_invalid_ones_fail_alone() {
    let directory = tempfile::tempdir().unwrap();
    let [socket, image] = ["socket", "image"].map(|name| directory.path().join(name));
    fs::write(&image, [[1; 4096], [2; 4096]].concat()).unwrap();
    let mut daemon = start_listener(Command::new(DISK).args([&socket, &image]), &socket);
    let mut front_end = FrontEnd::connect(&socket);

    assert_eq!(front_end.run(&[(READ, 8, 4096)]), [OK]);
    assert_eq!(
        front_end
            .memory
            .read_obj::<u8>(GuestAddress(DATA + 4095))
            .unwrap(),
        2
    );
    assert_eq!(front_end.run(&[(WRITE, 1, 512), (FLUSH, 0, 0)]), [OK, OK]);
    let invalid = [
        (WRITE, 15, 1024),
        (WRITE, u64::MAX, 512),
        (WRITE, 0, 100),
        (READ, 0, 1 << 20),
    ];
    assert_eq!(front_end.run(&invalid), [IO_ERROR; 4]);
    assert_eq!(front_end.run(&[(GET_ID, 0, 20)]), [UNSUPPORTED]);
    let expected = [&[1; 512][..], &[2; 512], &[1; 3072], &[2; 4096]].concat();
    assert!(fs::read(&image).unwrap() == expected);

    fs::write(&image, [1; 512]).unwrap();
    assert_eq!(
        front_end.run(&[(READ, 0, 1024)]),
        [IO_ERROR],
        "the image has shrunk"
    );
    drop(front_end);
    assert!(daemon.0.wait().unwrap().success());
}

#[test]
fn missing_image_is_named() {
    let output = Command::new(DISK)
        .args(["socket", "no-such-image"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot open no-such-image"));
}

#[test]
fn disconnection_cancels_the_requests_in_flight() {
    let directory = tempfile::tempdir().unwrap();
    let [socket, image] = ["socket", "image"].map(|name| directory.path().join(name));
    fs::write(&image, [1; 4096]).unwrap();
    let mut command = Command::new(DISK);
    let mut daemon = start_listener(
        command.args([&socket, &image]).arg("--max-delay=100000"),
        &socket,
    );
    let mut front_end = FrontEnd::connect(&socket);
    // The first request fails at once, and returns when the daemon has started the others.
    front_end.send(&[(GET_ID, 0, 20), (READ, 0, 4096), (WRITE, 0, 4096)]);
    front_end.wait(1);
    front_end.connection = None;
    assert!(daemon.0.wait().unwrap().success());
    assert_eq!(fs::read(&image).unwrap(), [1; 4096]);
    assert_eq!(front_end.statuses(3)[1..], [UNFINISHED; 2]);
}

#[test]
fn file_at_the_socket_path_is_kept() {
    let image = tempfile::NamedTempFile::new().unwrap();
    fs::write(&image, [1; 512]).unwrap();
    let output = Command::new(DISK).args([image.path(); 2]).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(image.path().is_file());
}

#[test]
fn second_front_end_and_second_daemon_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let [socket, image] = ["socket", "image"].map(|name| directory.path().join(name));
    fs::write(&image, [1; 4096]).unwrap();
    let _daemon = start_listener(Command::new(DISK).args([&socket, &image]), &socket);
    let mut front_end = FrontEnd::connect(&socket);
    assert!(UnixStream::connect(&socket).is_err());

    let mut command = Command::new(DISK);
    command.args([&socket, &image]).arg("--lock-timeout=0");
    let mut second = start_listener(command.stderr(Stdio::piped()), &socket);
    assert!(panic::catch_unwind(|| FrontEnd::connect(&socket)).is_err());
    assert_eq!(second.0.wait().unwrap().code(), Some(1));
    let message = std::io::read_to_string(second.0.stderr.take().unwrap()).unwrap();
    assert!(message.contains("another process uses it"), "{message}");
    assert_eq!(front_end.run(&[(READ, 0, 4096)]), [OK]);
}
