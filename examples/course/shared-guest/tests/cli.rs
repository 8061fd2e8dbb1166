//! The program as a user runs it, including wrong usage.

use std::fs;
use std::process::{Command, Stdio};

use example_support::cli;
use test_support::{require, skip};

const PROGRAM: &str = env!("CARGO_BIN_EXE_shared-guest");

/// Returns whether processes can share memory on this host; reports a skip if not.
fn can_share() -> bool {
    let (code, printed) = cli::run(PROGRAM, &["count", "--rounds", "1", "--way", "apart"]);
    let can = code == Some(0) || !printed.contains("userfaultfd is not available");
    if !can {
        skip("userfaultfd", &printed);
    }
    can
}

/// The program itself compares the counters with the expected values.
#[test]
fn no_increment_is_lost() {
    if !can_share() {
        return;
    }
    for processors in ["2", "4"] {
        let run = ["count", "--processors", processors, "--rounds", "300000"];
        let printed = cli::succeed(PROGRAM, &run);
        assert_eq!(printed.lines().count(), 2 + 2 * 5, "{printed}");
    }
}

/// An interpreted instruction takes many host instructions, and a page can be taken away between
/// them.
#[test]
fn interpreted_instructions_are_atomic_for_both_processes() {
    if !can_share() {
        return;
    }
    for way in ["atomic", "pair", "lock"] {
        let run = ["count", "--interpret", "--hold", "0", "--way", way];
        cli::succeed(PROGRAM, &[&run[..], &["--rounds", "200000"]].concat());
    }
}

#[test]
fn debian_runs_on_two_processes() {
    require!(program "apt-get");
    if !can_share() {
        return;
    }
    let sum = "dd if=/dev/zero bs=64k count=16 2>/dev/null | md5sum";
    // The shell itself moves to the last vCPU, which is in the other process, with its state.
    let moved =
        "here=here; taskset -p 1 $$; taskset -p 8 $$; echo $here $(cut -d ' ' -f 39 /proc/$$/stat)";
    let commands = format!("nproc; for i in 1 2 3 4; do {sum} & done; wait; {moved}");
    let run = ["linux", "--processes", "2", "--processors", "4", "--run"];
    let printed = cli::succeed(PROGRAM, &[&run[..], &[&commands]].concat());
    assert!(printed.lines().any(|line| line.trim() == "4"), "{printed}");
    // The MD5 of 1 MiB of zeros.
    let sums = printed.matches("b6d81b360a5672d80c27430f39153e2c").count();
    assert_eq!(sums, 4, "{printed}");
    assert!(
        printed.lines().any(|line| line.trim() == "here 3"),
        "{printed}"
    );
}

#[test]
fn lost_process_is_reported() {
    if !can_share() {
        return;
    }
    let mut program = Command::new(PROGRAM)
        .args(["count", "--processes", "2", "--rounds", "4294967295"])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program");
    let own = program.id();
    let other = loop {
        let children = fs::read_to_string(format!("/proc/{own}/task/{own}/children"));
        let children = children.expect("a program that runs");
        let sharing = children.split_whitespace().find(|child| shares(child));
        if let Some(child) = sharing {
            break child.to_owned();
        }
        assert_eq!(program.try_wait().expect("a child"), None);
        std::thread::yield_now();
    };
    let killed = Command::new("kill").args(["-9", &other]).status();
    assert!(killed.expect("kill").success());
    let ended = program.wait_with_output().expect("a child");
    let said = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(3), "{said}");
    assert!(
        said.contains("lost a process") || said.contains("the other process has ended"),
        "{said}"
    );
}

/// Returns whether a process has joined a shared memory, which it serves with an extra thread.
fn shares(process: &str) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{process}/task")) else {
        return false;
    };
    threads.flatten().any(|thread| {
        let name = fs::read_to_string(thread.path().join("comm"));
        name.is_ok_and(|name| name.trim() == "page-dsm")
    })
}

#[test]
fn invalid_arguments_are_rejected() {
    for wrong in [
        &["count", "--processors", "1"][..],
        &["count", "--processors", "9"],
        &["count", "--rounds", "0"],
        &["count", "--way", "none"],
        &["linux", "--processes", "3"],
        &["linux", "--memory", "1"],
    ] {
        cli::ends_with(2, PROGRAM, wrong);
    }
    let (code, printed) = cli::run(PROGRAM, &["other", "{}"]);
    assert_eq!(code, Some(1), "{printed}");
    assert!(
        printed.contains("this command is only for internal use"),
        "{printed}"
    );
}

#[test]
fn hung_guest_times_out() {
    if !can_share() {
        return;
    }
    let run = ["count", "--processes", "2", "--rounds", "4294967295"];
    let (code, printed) = cli::run(PROGRAM, &[&run[..], &["--timeout", "0"]].concat());
    assert_eq!(code, Some(1), "{printed}");
    assert!(
        printed.contains("the guest has not ended in 0ns"),
        "{printed}"
    );
}
