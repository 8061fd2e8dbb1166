//! Tests the output and exit codes of the crate's binaries.

use std::process::{Command, Stdio};

#[track_caller]
fn assert_exit_code(code: i32, program: &str, arguments: &[&str]) {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("it starts");
    assert_eq!(
        output.status.code(),
        Some(code),
        "{arguments:?}: {output:?}"
    );
}

#[test]
fn simulator_finds_no_violation() {
    let program = env!("CARGO_BIN_EXE_raft-sim");
    let [many, few] = [300, 100].map(|runs| test_support::cases(runs).to_string());
    assert_exit_code(0, program, &["--runs", &many]);
    assert_exit_code(0, program, &["--runs", &few, "--bytes"]);
    assert_exit_code(0, program, &["--runs", &few, "--sync", "300"]);
    assert_exit_code(2, program, &["--runs", "none"]);
}

#[test]
fn model_checker_reports_incomplete_search_and_violations() {
    let program = env!("CARGO_BIN_EXE_raft-model");
    assert_exit_code(0, program, &["terms=2", "elections=2"]);
    assert_exit_code(1, program, &["terms=2", "states=1000"]);
    // This mutation loses a committed entry. The printed trace must describe the events in plain
    // words.
    let rule = ["terms=3", "elections=3", "mutation=VoteForAnyLog"];
    let output = Command::new(program)
        .args(rule)
        .output()
        .expect("it starts");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("\n  S1 times out\n"), "{text}");
    assert!(text.contains("\nterm 1: S1 is elected by S"), "{text}");
    let last = text.lines().last().expect("a violated rule");
    let (leader, entry) = last
        .split_once(" lacks committed entry ")
        .expect("the entry that is lost");
    assert!(
        leader.starts_with("leader completeness: leader S"),
        "{text}"
    );
    let committed = format!(" commits entry {entry}\n");
    assert!(text.contains(&committed), "{text}");
    assert!(text.contains("; its commit index is "), "{text}");
    assert!(!text.contains('{'), "{text}");
    assert_exit_code(2, program, &["terms=none"]);
}

#[test]
fn wal_tool_inspects_existing_log() {
    let program = env!("CARGO_BIN_EXE_raft-wal");
    assert_exit_code(2, program, &["inspect", "no/such/directory"]);
    assert_exit_code(2, program, &["repair"]);
}

/// Sends standard output to a closed pipe, as with `| head -1`, and then to a full disk.
#[test]
fn broken_pipe_is_ignored_but_full_disk_fails() {
    for (program, arguments) in [
        (env!("CARGO_BIN_EXE_raft-sim"), ["--runs", "2"].as_slice()),
        (env!("CARGO_BIN_EXE_raft-model"), &["terms=1"]),
    ] {
        let run = |stdout: Stdio| {
            let mut command = Command::new(program);
            let command = command.args(arguments).stdin(Stdio::null()).stdout(stdout);
            let output = command.output().expect("it starts");
            let text = String::from_utf8_lossy(&output.stderr).into_owned();
            (output.status.code(), text)
        };
        let (_, writer) = std::io::pipe().expect("a pipe");
        assert_eq!(run(writer.into()), (Some(0), String::new()), "{program}");
        let full = std::fs::File::options().write(true).open("/dev/full");
        let (code, text) = run(full.expect("/dev/full").into());
        assert_eq!(code, Some(1), "{program}: {text}");
        assert!(text.contains("cannot write to standard output"), "{text}");
    }
}

#[test]
fn model_checker_explores_changes_and_snapshots() {
    let program = env!("CARGO_BIN_EXE_raft-model");
    assert_exit_code(
        0,
        program,
        &["terms=1", "change=2,3+1", "elected", "ordered"],
    );
    for wrong in [
        "change=",
        "change=0",
        "change=1,10",
        "change=1+1",
        "voters=0",
    ] {
        assert_exit_code(2, program, &["terms=1", wrong]);
    }
    let arguments = "terms=2 elections=1 voters=2 change=1,2+3 snapshots=2 elected ordered \
                     mutation=MixChunks";
    let output = Command::new(program).args(arguments.split(' ')).output();
    let text = String::from_utf8(output.expect("it starts").stdout).expect("text");
    assert!(
        text.contains(" is asked for the voters S1, S2 and the learners S3\n"),
        "{text}"
    );
    assert!(text.contains(" takes a snapshot\n"), "{text}");
    assert!(text.ends_with("server S3 has a wrong snapshot\n"), "{text}");
}

#[test]
fn model_checker_refuses_an_unknown_mutation() {
    let program = env!("CARGO_BIN_EXE_raft-model");
    assert_exit_code(2, program, &["terms=1", "mutation=VoteForAnyLogs"]);
}

#[test]
fn simulator_refuses_options_that_it_cannot_honour() {
    for arguments in [
        "--runs 1 --byte",
        "--runs 1 --sync",
        "--runs 1 --sync 3ms",
        "--runs 1 --seed x",
        "--runs 1 --runs 2",
        "--runs 1 --trace",
        "--seed 1 --sync 3 --trace",
        "--seed 18446744073709551615 --runs 2",
    ] {
        let arguments: Vec<_> = arguments.split(' ').collect();
        assert_exit_code(2, env!("CARGO_BIN_EXE_raft-sim"), &arguments);
    }
}
