//! Runs this test program in the sandbox, where it tries to reach the test's own file, socket and
//! process.

use std::env;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use native_programs::stubs::Stub;
use rustix::process::{self, Pid, Signal};
use vmm_sandbox::Landlock;

use super::confine;
use crate::server::broker::vm_process::relay_signals;
use crate::server::error::check_libc_result;

/// The environment variable that makes the test act as the child. Its value is the Landlock
/// version.
const VERSION: &str = "SOFT_KVM_TEST_LANDLOCK";
const PASSED: i32 = 42;

#[test]
fn sandbox_denies_files_sockets_and_parent() {
    if let Ok(version) = env::var(VERSION) {
        try_access(version.parse().unwrap());
    }
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("file"), "content").unwrap();
    let _listener = UnixListener::bind(directory.path().join("socket")).unwrap();
    for version in [0, 1, Landlock::SIGNALS.get()] {
        test_support::require!("landlock", Landlock::of_host().get() >= version);
        let (signals, other) = UnixStream::pair().unwrap();
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["sandbox_denies_files_sockets_and_parent", "--nocapture"])
            .env(VERSION, version.to_string())
            .current_dir(&directory)
            .stdin(OwnedFd::from(other))
            .stdout(std::process::Stdio::null())
            .process_group(0)
            .spawn()
            .unwrap();
        relay_signals(&signals, Pid::from_child(&child));
        assert_eq!(
            child.wait().unwrap().code(),
            Some(PASSED),
            "Landlock {version}"
        );
    }
}

#[track_caller]
fn assert_denied<T>(result: io::Result<T>) {
    assert_eq!(
        result.err().map(|error| error.kind()),
        Some(ErrorKind::PermissionDenied)
    );
}

fn try_access(landlock: u64) -> ! {
    let (parent, program) = (process::getppid().unwrap(), env::current_exe().unwrap());
    let has_stubs = Stub::new(&[]).is_ok();
    assert!(Path::new("file").exists() && UnixStream::connect("socket").is_ok());
    confine::drop_privileges(process::getuid().as_raw(), process::getgid().as_raw()).unwrap();
    confine::enter_sandbox(
        Landlock::new(landlock),
        io::stdin().as_fd().try_clone_to_owned().unwrap(),
    )
    .unwrap();

    assert_denied(File::open("file"));
    assert_denied(File::create("new"));
    assert_denied(fs::metadata("file"));
    assert_denied(fs::remove_file("file"));
    assert_denied(UnixStream::connect("socket"));
    assert_denied(UnixDatagram::pair());
    assert_denied(std::net::TcpListener::bind("127.0.0.1:0"));
    assert_denied::<()>(Err(Command::new(program).arg("--list").exec()));
    let id = i64::from(parent.as_raw_pid());
    assert_denied(File::open(format!("/proc/{id}/mem")));
    for (number, first, second) in [
        (libc::SYS_ptrace, libc::PTRACE_SEIZE.into(), id),
        (libc::SYS_process_vm_readv, id, 0),
        (libc::SYS_pidfd_open, id, 0),
        (libc::SYS_tgkill, id, id),
        (libc::SYS_prlimit64, id, 0),
        (libc::SYS_fcntl, 0, libc::F_SETOWN.into()),
        (libc::SYS_io_uring_setup, 0, 0),
        (libc::SYS_unshare, 0, 0),
    ] {
        // SAFETY: all pointers are null.
        let result = check_libc_result(unsafe {
            libc::syscall(number, first, second, 0_u64, 0_u64, 0_u64, 0_u64)
        });
        assert_eq!(result, Err(libc::EPERM.into()), "system call {number}");
    }
    // Try to kill the parent. A relayed `kill` always reports success, so the real check is that
    // the parent survives.
    let killed = process::kill_process(parent, Signal::KILL);
    assert_eq!(killed.is_ok(), landlock == 1);
    // Create and drop a stub process, to check that the sandboxed process can kill and reap it.
    assert_eq!(Stub::new(&[]).is_ok(), has_stubs && landlock != 0);
    std::process::exit(PASSED)
}
