//! A device in another process, as a user would try it.

use std::os::unix::net::UnixStream;
use std::process::Command;
use std::thread;

use example_support::cli::{ends_with, succeed};
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_assign");

#[test]
fn the_guest_drives_a_device_in_another_process() {
    require!(program "apt-get");
    succeed(PROGRAM, &["demo"]);
}

#[test]
fn errors_set_exit_code() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    std::fs::write(path("text"), "no socket").unwrap();
    ends_with(2, PROGRAM, &["guest", "--vfio", "0000:ff:1f.7"]);
    ends_with(2, PROGRAM, &["guest"]);
    ends_with(2, PROGRAM, &["guest", "--socket", &path("none")]);
    let device = ["guest", "--vfio", "0000:ff:1f.7"];
    let own = [&device[..], &["--kernel", "vmlinuz"]].concat();
    ends_with(2, PROGRAM, &own);
    ends_with(
        2,
        PROGRAM,
        &["serve", "--socket", &path("none/assign.sock")],
    );
    ends_with(2, PROGRAM, &["probe", "--socket", &path("text")]);
    ends_with(2, PROGRAM, &["serve", "--socket", &path("text")]);
    assert_eq!(std::fs::read(path("text")).unwrap(), b"no socket");
}

#[test]
fn an_empty_file_is_replaced_by_the_socket() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut server = Command::new(PROGRAM)
        .args(["serve", "--once", "--socket"])
        .arg(file.path())
        .spawn()
        .unwrap();
    while UnixStream::connect(file.path()).is_err() {
        assert_eq!(server.try_wait().unwrap(), None, "the server has ended");
        thread::yield_now();
    }
    assert!(server.wait().unwrap().success());
}
