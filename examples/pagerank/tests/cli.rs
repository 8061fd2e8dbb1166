//! Worker failures do not change the ranks.

use example_support::cli::{ends_with, succeed, succeeds_unread};

const PROGRAM: &str = env!("CARGO_BIN_EXE_pagerank");

/// The sum of the ranks of a graph with 100,000 links, regardless of how they are computed.
fn sum(arguments: &[&str]) -> String {
    let printed = succeed(
        PROGRAM,
        &[&["--edges", "100000", "--iterations", "4"], arguments].concat(),
    );
    let sum = printed.split_once("sum ").map(|(_, after)| after);
    let sum = sum.and_then(|after| after.split_whitespace().next());
    sum.unwrap_or_else(|| panic!("no sum: {printed}"))
        .to_owned()
}

#[test]
fn lost_and_slow_workers_change_no_rank() {
    let undisturbed = sum(&[]);
    assert_eq!(sum(&["--kill-worker-at", "9"]), undisturbed);
    assert_eq!(sum(&["--straggler"]), undisturbed);
    let processes = ["--cluster", "processes", "--kill-worker-at", "9"];
    assert_eq!(sum(&processes), undisturbed);
}

#[test]
fn errors_set_exit_code() {
    succeeds_unread(PROGRAM, &["--edges", "1000", "--iterations", "2"]);
    ends_with(2, PROGRAM, &["--iterations", "0"]);
    ends_with(1, PROGRAM, &["--address", "no-scheme"]);
    let without_server = std::process::Command::new(PROGRAM)
        .args(["--cluster", "ballista"])
        .env("PATH", "/nonexistent")
        .env_remove("RDD_ADDRESS")
        .output();
    assert_eq!(without_server.unwrap().status.code(), Some(2));
}
