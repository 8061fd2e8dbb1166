//! Signals, exit codes, and the end of each process.

use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::ExitStatusExt;
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};

use kvm_ioctls::VcpuExit;

use super::*;
use crate::guest::Guest;

fn signal(process: &str, signal: i32) {
    // SAFETY: the process belongs to this test.
    assert_eq!(unsafe { libc::kill(process.parse().unwrap(), signal) }, 0);
}

#[test]
fn launched_program_keeps_its_pid_job_control_and_exit_code() {
    test_support::require!("kvm-server", probe());
    let script = "trap 'exit 7' TERM; echo $$; kill -STOP $$; exit 1";
    let mut child = launcher()
        .args(["sh", "-c", script])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let id = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    assert_eq!(id, child.id().to_string());
    let mut status = 0;
    // SAFETY: the call writes to `status`.
    unsafe { libc::waitpid(child.id().cast_signed(), &raw mut status, libc::WUNTRACED) };
    assert!(libc::WIFSTOPPED(status));
    signal(&id, libc::SIGTERM);
    signal(&id, libc::SIGCONT);
    assert_eq!(child.wait().unwrap().code(), Some(7));
}

#[test]
fn daemon_is_served_after_the_launcher_has_exited() {
    test_support::require!("kvm-server", probe());
    let script = "exec 3<&0; (read line <&3; test /dev/kvm -ef /dev/null && echo found) 2>&- &";
    let mut child = launcher()
        .args(["sh", "-c", script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let (input, mut output) = (child.stdin.take(), child.stdout.take().unwrap());
    // Wait until standard error is closed. This hangs unless the broker releases its copy.
    assert!(child.wait_with_output().unwrap().status.success());
    drop(input);
    let mut text = String::new();
    output.read_to_string(&mut text).unwrap();
    assert_eq!(text, "found\n");
}

#[test]
fn death_of_vm_process_broker_or_vmm_is_reported() {
    const VICTIM: &str = "SOFT_KVM_TEST_VICTIM";
    if let Ok(victim) = env::var(VICTIM) {
        let mut guest = Guest::with_irqchip(&[0xf4]);
        let id = match &*victim {
            "vm" => vm_processes().remove(0),
            "broker" => broker(),
            _ => std::process::id().to_string(),
        };
        signal(&id, libc::SIGKILL);
        // Ignore the result: after the broker dies, calls fail with `ENOSYS` until the kernel kills
        // this process.
        let _ = guest.vcpu.run();
        loop {
            thread::park();
        }
    }
    test_support::require!("kvm-server", probe());
    for (victim, message) in [
        ("vm", "the VM's process has died"),
        ("broker", "the broker has died"),
        ("vmm", "signal 9 has killed the VMM"),
    ] {
        let output = this_test().env(VICTIM, victim).output().unwrap();
        assert!(
            output.status.signal() == Some(libc::SIGKILL) && errors(&output).contains(message),
            "{victim}: {output:?}"
        );
    }
}

#[test]
fn vm_process_is_confined_and_ends_with_its_vm() {
    if !is_child() {
        test_support::require!("kvm-server", probe());
        assert_passes(&mut this_test());
        return;
    }
    let first = Guest::new(&[]);
    let process = vm_processes().remove(0);
    for (key, value) in [
        ("NoNewPrivs", "1"),
        ("Seccomp", "2"),
        ("CapPrm", "0000000000000000"),
    ] {
        assert_eq!(status(&process, key).unwrap(), value);
    }
    // Only root can list the process's descriptors.
    for entry in fs::read_dir(format!("/proc/{process}/fd"))
        .into_iter()
        .flatten()
    {
        let link = entry.unwrap().path();
        let Ok(target) = fs::read_link(&link) else {
            continue;
        };
        if target.to_str().unwrap().contains(".dbtcode") {
            // The link's mode is the descriptor's access mode.
            assert!(link.symlink_metadata().unwrap().permissions().readonly());
            continue;
        }
        let kinds = [
            "socket:",
            "/memfd:guest-memory",
            "/memfd:x86-dbt",
            "anon_inode:[eventfd]",
        ];
        assert!(
            kinds
                .iter()
                .any(|kind| target.to_str().unwrap().starts_with(kind)),
            "{target:?}"
        );
    }
    drop(first);
    // Creating a VM frees the closed ones.
    Guest::new(&[0xf4]).expect_halt();
    while vm_processes().contains(&process) {
        thread::yield_now();
    }
}

/// Sends `SIGALRM` to this thread at 1 kHz. The handler lacks `SA_RESTART`.
fn start_timer() -> &'static AtomicU32 {
    static TICKS: AtomicU32 = AtomicU32::new(0);
    extern "C" fn count(_: i32) {
        TICKS.fetch_add(1, Ordering::Relaxed);
    }
    // SAFETY: all zeros is a valid value of these C structures.
    let (mut action, mut event): (libc::sigaction, libc::sigevent) = unsafe { std::mem::zeroed() };
    action.sa_sigaction = count as *const () as usize;
    // SAFETY: the handler is async-signal-safe.
    unsafe { libc::sigaction(libc::SIGALRM, &raw const action, ptr::null_mut()) };
    (event.sigev_notify, event.sigev_signo) = (libc::SIGEV_THREAD_ID, libc::SIGALRM);
    event.sigev_notify_thread_id = status("thread-self", "Pid").unwrap().parse().unwrap();
    let period = libc::timespec {
        tv_sec: 0,
        tv_nsec: 1_000_000,
    };
    let (mut timer, times) = (
        ptr::null_mut(),
        libc::itimerspec {
            it_interval: period,
            it_value: period,
        },
    );
    // SAFETY: both pointers are valid.
    let created =
        unsafe { libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) };
    assert_eq!(created, 0);
    // SAFETY: the timer exists.
    unsafe { libc::timer_settime(timer, 0, &raw const times, ptr::null_mut()) };
    &TICKS
}

fn run_under_timer(exits: u16) {
    if !is_child() {
        test_support::require!("kvm-server", probe());
        assert_passes(this_test().arg("--include-ignored"));
        return;
    }
    let ticks = start_timer();
    // again: out dx, ax; inc ax; jmp again
    let mut guest = Guest::new(&[0xef, 0x40, 0xeb, 0xfc]);
    let mut next = 1;
    while next <= exits {
        match guest.vcpu.run() {
            Ok(VcpuExit::IoOut(_, data)) => {
                assert_eq!(data, next.to_le_bytes());
                next += 1;
            }
            other => assert_eq!(other.unwrap_err().errno(), libc::EINTR),
        }
        guest.vcpu.get_regs().unwrap();
        // Check that signals do not make other calls fail with `EINTR`. These two calls would show
        // that, because unlike `File::open` they do not retry.
        fs::metadata("/").unwrap();
        kvm_ioctls::Kvm::new().unwrap();
    }
    // A halted vCPU returns only because of the signal.
    assert_eq!(
        Guest::with_irqchip(&[0xf4]).vcpu.run().unwrap_err().errno(),
        libc::EINTR
    );
    assert_ne!(ticks.load(Ordering::Relaxed), 0);
}

#[test]
fn timer_signals_cause_no_lost_exits_or_failed_ioctls() {
    run_under_timer(300);
}

#[test]
#[ignore = "long test"]
fn long_timer_signals_cause_no_lost_exits_or_failed_ioctls() {
    run_under_timer(20_000);
}
