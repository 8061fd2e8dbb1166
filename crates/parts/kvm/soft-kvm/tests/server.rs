//! The server transport. This program acts as a VMM under it: the launcher sets `SOFT_KVM=host`, so
//! the linked library passes all requests to the kernel.

mod lifetime;
mod static_vmm;

use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};
use std::{env, fs, io, thread};

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, TargetArch};

const TRANSPORT: &str = "SOFT_KVM_TRANSPORT";
/// The environment variable that marks a child process running a test.
const IS_CHILD: &str = "SOFT_KVM_TEST_CHILD";

pub(crate) fn launcher() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_softmetal-kvm"));
    command
        .env("SOFT_KVM", "soft")
        .env(TRANSPORT, "server")
        .stdin(Stdio::null());
    command
}

/// Fails only if the launcher says that this host cannot run the server.
pub(crate) fn probe() -> Result<(), String> {
    let errors = errors(&launcher().arg("true").output().unwrap());
    if errors.contains("cannot start the server") {
        Err(errors)
    } else {
        Ok(())
    }
}

pub(crate) fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into()
}

/// Returns a command that runs the tests of this binary that match `filters`, using the server
/// transport.
pub(crate) fn tests(filters: &str) -> Command {
    let mut command = launcher();
    command
        .arg(env::current_exe().unwrap())
        .arg("--test-threads=1")
        .args(filters.split_whitespace())
        .env(IS_CHILD, "1");
    command
}

pub(crate) fn is_child() -> bool {
    env::var_os(IS_CHILD).is_some()
}

/// A command that repeats the calling test over the server.
pub(crate) fn this_test() -> Command {
    tests(thread::current().name().unwrap())
}

/// Runs a test command, and asserts that it succeeds and runs at least one test. Returns its
/// standard error.
#[track_caller]
pub(crate) fn assert_passes(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && !text.contains(" 0 passed"),
        "{}\n{text}\n{}",
        output.status,
        errors(&output)
    );
    errors(&output)
}

/// A field of a process's status; `None` if the process is gone.
pub(crate) fn status(process: &str, key: &str) -> Option<String> {
    let text = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    text.lines()
        .find_map(|line| Some(line.strip_prefix(key)?.strip_prefix(':')?.trim().to_owned()))
}

pub(crate) fn children(parent: &str) -> Vec<String> {
    let names = fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .flat_map(|entry| entry.file_name().into_string());
    names
        .filter(|name| status(name, "PPid").as_deref() == Some(parent))
        .collect()
}

fn broker() -> String {
    status("self", "TracerPid").filter(|id| id != "0").unwrap()
}

/// Returns the PIDs of the server processes that run this process's VMs.
pub(crate) fn vm_processes() -> Vec<String> {
    children(&broker())
}

/// Makes a system call fail in `command`, as a container or an old kernel does.
pub(crate) fn deny(command: &mut Command, number: i64) -> &mut Command {
    let failure = SeccompAction::Errno(libc::EPERM.cast_unsigned());
    let filter = SeccompFilter::new(
        [(number, Vec::new())].into(),
        SeccompAction::Allow,
        failure,
        TargetArch::x86_64,
    );
    let program: BpfProgram = filter.unwrap().try_into().unwrap();
    // SAFETY: the closure only makes system calls.
    unsafe {
        command.pre_exec(move || {
            seccompiler::apply_filter(&program).map_err(|_| io::Error::last_os_error())
        })
    }
}

/// Filters that select the tests that issue KVM ioctls directly.
const SUITE: &str = "api:: debugger:: devices:: memory:: msi:: native::user_code registers:: \
    vcpus:: features:: --skip userfaultfd_fills";

#[test]
#[ignore = "system test"]
fn ioctl_test_suite_passes_over_server() {
    test_support::require!("kvm-server", probe());
    assert_passes(&mut tests(SUITE));
}

#[test]
fn eventfds_work_without_pidfd_getfd() {
    test_support::require!("kvm-server", probe());
    assert_passes(deny(
        &mut tests("api::descriptors::"),
        libc::SYS_pidfd_getfd,
    ));
}

#[test]
fn userfaultfd_is_refused() {
    test_support::require!("kvm-server", probe());
    let output = tests("userfaultfd_fills --nocapture").output().unwrap();
    let errors = errors(&output);
    test_support::require!("userfaultfd", !errors.contains("SKIPPED"));
    assert!(
        !output.status.success() && errors.contains("does not support userfaultfd"),
        "{errors}"
    );
}

#[test]
fn server_fails_to_start_on_host_without_seccomp_or_ptrace() {
    test_support::require!("kvm-server", probe());
    for (number, cause) in [
        (libc::SYS_seccomp, "Linux 5.9"),
        (libc::SYS_ptrace, "ptrace"),
    ] {
        let output = deny(launcher().arg("true"), number).output().unwrap();
        assert_eq!(
            (output.status.code(), errors(&output).lines().count()),
            (Some(126), 1),
            "{output:?}"
        );
        assert!(errors(&output).contains(cause), "{output:?}");
    }
}

#[test]
fn libvirt_uses_server_and_falls_back_to_preloaded_library() {
    test_support::require!("kvm-server", probe());
    let directory = tempfile::tempdir().unwrap();
    let virsh = directory.path().join("virsh");
    std::os::unix::fs::symlink("/bin/sh", &virsh).unwrap();
    let script = "test -c /dev/kvm -a -w /dev/kvm -a ! -x /dev/kvm < /dev/kvm &&
        echo $(stat -c %a /dev/kvm) ${LD_PRELOAD:+preloaded}";
    let mut command = launcher();
    command
        .env_remove(TRANSPORT)
        .env_remove("LD_PRELOAD")
        .arg(virsh)
        .args(["-c", script]);
    assert_eq!(command.output().unwrap().stdout, b"666\n");
    assert_eq!(
        deny(&mut command, libc::SYS_ptrace)
            .output()
            .unwrap()
            .stdout,
        b"666 preloaded\n"
    );
}
