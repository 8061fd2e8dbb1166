//! Runs this test program in a sandbox, where it uses the test's own files and server.

use std::io::{self, ErrorKind};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::process::{self, Command, Stdio};
use std::sync::mpsc;
use std::{env, fs, thread};

use vmm_sandbox::{Access, Calls, Landlock, Sandbox};

/// The environment variable that makes the test act as the child. Its value is the Landlock
/// version.
const VERSION: &str = "VMM_SANDBOX_TEST_LANDLOCK";
const PASSED: i32 = 42;

#[test]
fn sandbox_restricts_every_thread_to_the_allowed_access() {
    if let Ok(version) = env::var(VERSION) {
        try_access(Landlock::new(version.parse().unwrap()));
    }
    for version in [Landlock::RENAMES, Landlock::of_host(), Landlock::SIGNALS] {
        test_support::require!("landlock", Landlock::of_host() >= version);
        let top = tempfile::tempdir().unwrap();
        for name in ["read", "full", "other"] {
            fs::create_dir(top.path().join(name)).unwrap();
            fs::write(top.path().join(name).join("file"), name).unwrap();
        }
        let status = Command::new(env::current_exe().unwrap())
            .arg("--nocapture")
            .env(VERSION, version.get().to_string())
            .current_dir(&top)
            .stdout(Stdio::null())
            .status();
        assert_eq!(status.unwrap().code(), Some(PASSED), "{version:?}");
    }
}

#[track_caller]
fn assert_denied<T>(result: io::Result<T>) {
    assert_eq!(
        result.err().map(|error| error.kind()),
        Some(ErrorKind::PermissionDenied)
    );
}

fn try_access(landlock: Landlock) -> ! {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    let check = move || {
        assert_eq!(fs::read("read/file").unwrap(), b"read");
        assert_denied(fs::write("read/file", ""));
        assert_denied(fs::remove_file("read/file"));
        assert_denied(fs::read("other/file"));
        assert_denied(fs::read("full/link"));
        assert_denied(TcpStream::connect(address));
        assert_denied(fs::set_permissions(
            "other",
            fs::metadata(".").unwrap().permissions(),
        ));
    };
    let (entered, has_entered) = mpsc::channel();
    let earlier = thread::spawn(move || has_entered.recv().map(|()| check()));
    let mut sandbox = Sandbox::with_landlock(landlock);
    sandbox.allow(Calls::Files).allow(Calls::ChangeNames);
    sandbox
        .allow_path("read", Access::Read)
        .allow_path("full", Access::Full);
    sandbox.allow_path("missing", Access::Full);
    sandbox.enter().unwrap();

    symlink("../other/file", "full/link").unwrap();
    fs::create_dir("full/new").unwrap();
    fs::rename("full/file", "full/new/file").unwrap();
    check();
    entered.send(()).unwrap();
    earlier.join().unwrap().unwrap();
    thread::spawn(check).join().unwrap();
    process::exit(PASSED)
}
