//! The exit codes of the programs that come with the crate.

use std::process::{Command, Stdio};

#[track_caller]
fn ends_with(code: i32, program: &str, arguments: &[&str]) {
    let ended = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("it starts");
    assert_eq!(ended.status.code(), Some(code), "{arguments:?}: {ended:?}");
}

#[test]
fn simulator_finds_no_violation() {
    let program = env!("CARGO_BIN_EXE_raft-sim");
    let [many, few] = [300, 100].map(|runs| test_support::cases(runs).to_string());
    ends_with(0, program, &["--runs", &many]);
    ends_with(0, program, &["--runs", &few, "--bytes"]);
    ends_with(0, program, &["--runs", &few, "--sync", "300"]);
    ends_with(2, program, &["--runs", "none"]);
}

#[test]
fn model_checker_reports_incomplete_search_and_violations() {
    let program = env!("CARGO_BIN_EXE_raft-model");
    ends_with(0, program, &["terms=2", "elections=2"]);
    ends_with(1, program, &["terms=2", "states=1000"]);
    // A mutation that breaks a Raft rule loses an entry. The trace describes the events in words.
    let rule = ["terms=3", "elections=3", "mutation=VoteForAnyLog"];
    let ended = Command::new(program)
        .args(rule)
        .output()
        .expect("it starts");
    let said = String::from_utf8_lossy(&ended.stdout);
    assert!(said.contains("\n  S1 times out\n"), "{said}");
    assert!(said.contains("\nterm 1: S1 is elected by S"), "{said}");
    let last = said.lines().last().expect("a violated rule");
    let (leader, entry) = last
        .split_once(" lacks committed entry ")
        .expect("the entry that is lost");
    assert!(
        leader.starts_with("leader completeness: leader S"),
        "{said}"
    );
    let committed = format!(" commits entry {entry}\n");
    assert!(said.contains(&committed), "{said}");
    assert!(said.contains("; its commit index is "), "{said}");
    assert!(!said.contains('{'), "{said}");
    ends_with(2, program, &["terms=none"]);
}

#[test]
fn wal_tool_inspects_existing_log() {
    let program = env!("CARGO_BIN_EXE_raft-wal");
    ends_with(2, program, &["inspect", "no/such/folder"]);
    ends_with(2, program, &["repair"]);
}

/// A pipe that `| head -1` has closed, and a full disk.
#[test]
fn broken_pipe_is_ignored_but_full_disk_fails() {
    let logs = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&logs, "1 1 3\n1 1 3\n1 1 2 2").expect("written");
    let logs = logs.path().to_str().expect("text");
    for (program, arguments) in [
        (env!("CARGO_BIN_EXE_raft-sim"), ["--runs", "2"].as_slice()),
        (env!("CARGO_BIN_EXE_raft-model"), &["terms=1"]),
        (env!("CARGO_BIN_EXE_raft-exam"), &[logs]),
    ] {
        let run = |stdout: Stdio| {
            let mut command = Command::new(program);
            let command = command.args(arguments).stdin(Stdio::null()).stdout(stdout);
            let ended = command.output().expect("it starts");
            let said = String::from_utf8_lossy(&ended.stderr).into_owned();
            (ended.status.code(), said)
        };
        let (_, writer) = std::io::pipe().expect("a pipe");
        assert_eq!(run(writer.into()), (Some(0), String::new()), "{program}");
        let full = std::fs::File::options().write(true).open("/dev/full");
        let (code, said) = run(full.expect("/dev/full").into());
        assert_eq!(code, Some(1), "{program}: {said}");
        assert!(said.contains("cannot write to standard output"), "{said}");
    }
}

#[test]
fn exam_tool_prints_answers() {
    let program = env!("CARGO_BIN_EXE_raft-exam");
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("logs.txt");
    let path = file.to_str().expect("text");
    for (logs, code) in [
        ("1 1 3\n1 1 3\n1 1 2 2", 0),
        ("1 3\n1 2\n1 2", 1),
        ("3 1", 2),
    ] {
        std::fs::write(&file, logs).expect("a file");
        ends_with(code, program, &[path]);
    }
    std::fs::write(&file, "S1: 1 1 1 3 x\nS2: 1 1 1 3\nS3: 1 1 1 2 2").expect("a file");
    let said = Command::new(program).arg(path).output().expect("it starts");
    let said = String::from_utf8_lossy(&said.stdout);
    let drawn = [
        "    1  2  3  4  5   index; a box has the term of its entry",
        "S1 [1][1][1][3]     is down",
        "S2 [1][1][1][3]     can win: votes of S2, S3",
        "S3 [1][1][1][2][2]  cannot win: only votes of S3",
    ];
    assert!(said.starts_with(&drawn.join("\n")), "{said}");
    // An election among impossible logs has no winner: the only line says why there are none.
    for (logs, why) in [
        (
            "1 1 1 3\n1 1 1 2\n1 1 1 2\n1 1 1 2\n1 1 1",
            "the leader of term 3 had 1 1 1 when it was elected; the logs of S2, S3, S4 are more up to date, so it had no majority",
        ),
        (
            "3\n1\n1",
            "the leader of term 3 had no entries when it was elected; the logs of S2, S3 are more up to date, so it had no majority",
        ),
        (
            "1 1 1 2 3\n1 1 1 2 3\n1 1 1 3 3",
            "the leader of term 3 had one log, but its entries follow other ones in S1 than in S3",
        ),
    ] {
        std::fs::write(&file, logs).expect("a file");
        let said = Command::new(program).arg(path).output().expect("it starts");
        let said = String::from_utf8_lossy(&said.stdout);
        assert_eq!(said, format!("there cannot be such logs: {why}\n"));
    }
    ends_with(2, program, &["no/such/file"]);
}
