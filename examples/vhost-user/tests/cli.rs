//! Both programs, connected through a socket file.

use std::process::Command;

use example_support::cli::{ends_with, succeed};

const PROGRAM: &str = env!("CARGO_BIN_EXE_vhost-user");

#[test]
fn two_processes_lose_no_packet() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("vhost.sock");
    let socket = socket.to_str().unwrap();
    for [ring, waiting] in [["split", "poll"], ["packed", "event"]] {
        let mut device = Command::new(PROGRAM)
            .args(["device", "--socket", socket, "--role", "loopback"])
            .args(["--waiting", waiting])
            .spawn()
            .unwrap();
        let driver = ["driver", "--socket", socket, "--packets", "20000"];
        let ways = ["--ring", ring, "--waiting", waiting];
        // The driver fails if any packet is lost.
        succeed(PROGRAM, &[&driver[..], &ways].concat());
        assert!(device.wait().unwrap().success());
    }
}

#[test]
fn errors_set_exit_code() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("none/vhost.sock");
    let socket = socket.to_str().unwrap();
    ends_with(
        2,
        PROGRAM,
        &["driver", "--socket", socket, "--packets", "0"],
    );
    ends_with(1, PROGRAM, &["device", "--socket", socket]);
}

#[test]
fn a_disk_is_not_replaced_by_the_socket() {
    let disk = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&disk, [7; 512]).unwrap();
    let path = disk.path().to_str().unwrap();
    ends_with(1, PROGRAM, &["blk", "--socket", path, "--disk", path]);
    assert_eq!(std::fs::read(path).unwrap(), [7; 512]);
}

#[test]
fn an_empty_file_is_replaced_by_the_socket() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let socket = file.path().to_str().unwrap();
    let mut device = Command::new(PROGRAM)
        .args(["device", "--socket", socket, "--role", "loopback"])
        .spawn()
        .unwrap();
    succeed(PROGRAM, &["driver", "--socket", socket, "--packets", "100"]);
    assert!(device.wait().unwrap().success());
}
