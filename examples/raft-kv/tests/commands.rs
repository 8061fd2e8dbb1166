//! The commands' arguments, output and exit codes.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Output;

use raft_kv::store::VALUE_MAX;

use crate::{Cluster, program};

fn exit_code(output: &Output) -> Option<i32> {
    output.status.code()
}

#[test]
fn missing_key_and_timeout_have_distinct_exit_codes() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    cluster.cli_ok(&["put", "colour", "blue"]);
    assert_eq!(cluster.cli_ok(&["get", "colour"]), "blue\n");
    assert_eq!(cluster.cli_ok(&["get", "colour", "--exact"]), "blue");
    assert_eq!(exit_code(&cluster.cli(&["get", "size"])), Some(1));
    let swap = ["cas", "colour", "red", "--expect", "green"];
    assert_eq!(exit_code(&cluster.cli(&swap)), Some(1));
    cluster.kill(1);
    let hasty = ["--timeout", "100"];
    let ask = |what: &[&str]| cluster.cli(&[what, &hasty].concat());
    assert_eq!(exit_code(&ask(&["get", "colour"])), Some(3));
    assert_eq!(exit_code(&ask(&swap)), Some(3));
    assert_eq!(exit_code(&ask(&["put", "colour", "red"])), Some(1));
}

#[test]
fn stdin_values_are_stored_verbatim() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    let every_byte = (0..=u8::MAX).cycle();
    for value in [
        Vec::new(),
        b"\xef\xbb\xbfone\r\ntwo \n".to_vec(),
        every_byte.clone().take(VALUE_MAX).collect(),
    ] {
        let stored = cluster.cli_with_input(&["put", "k", "-"], &value);
        assert_eq!(exit_code(&stored), Some(0), "{stored:?}");
        let read = cluster.cli(&["get", "k", "--exact"]);
        assert!(read.stdout == value, "{} bytes", read.stdout.len());
    }
    let long: Vec<_> = every_byte.take(VALUE_MAX + 1).collect();
    let refused = cluster.cli_with_input(&["put", "k", "-"], &long);
    assert_eq!(exit_code(&refused), Some(1));
    cluster.cli_ok(&["put", "k", "a"]);
    cluster.cli_with_input(&["append", "k", "-"], b"\n");
    let swap = ["cas", "k", "-", "--expect", "a\n"];
    assert_eq!(exit_code(&cluster.cli_with_input(&swap, b"\xff")), Some(0));
    assert_eq!(cluster.cli(&["get", "k"]).stdout, b"\xff\n");
}

/// Each client has one operation in flight, and no value is written twice.
#[test]
fn clients_print_well_formed_history() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    let ask = ["clients", "--count", "20", "--pause", "0", "--prefix", "a."];
    let printed = cluster.cli_ok(&ask);
    let mut values = BTreeSet::new();
    for client in ["0", "1"] {
        let own = printed.lines().filter_map(|line| line.split_once(' '));
        let own = own.filter(|(number, _)| *number == client);
        let own: Vec<_> = own.map(|(_, event)| event).collect();
        assert_eq!(own.len(), 40, "{printed}");
        for pair in own.chunks(2) {
            let asked: Vec<_> = pair[0].split(' ').collect();
            assert!(pair[1].starts_with(":ok"), "{printed}");
            match asked[..] {
                [":invoke", "read", _] => assert!(pair[1].len() > 4, "{printed}"),
                [":invoke", "write" | "cas", _, .., value] => {
                    assert!(value.starts_with("a.") && values.insert(value), "{printed}");
                }
                _ => panic!("{asked:?}"),
            }
        }
    }
    assert!(values.len() > 9, "{printed}");
}

/// A server that cannot reach a majority serves only stale reads.
#[test]
fn clients_honour_read_consistency() {
    let mut cluster = Cluster::new();
    for id in [1, 2] {
        cluster.spawn_among(id, [1, 2]);
    }
    cluster.cli_ok(&["put", "a", "1"]);
    cluster.kill(2);
    let to = &cluster.addresses[&1];
    let reads = |how| {
        let ask = ["clients", "--clients", "1", "--count", "12", "--pause", "0"];
        let mut ask = program(&ask);
        let ask = ask.args(["--to", to, "--timeout", "300", "--read", how]);
        let printed = String::from_utf8(ask.output().unwrap().stdout).unwrap();
        let lines: Vec<_> = printed.lines().map(str::to_owned).collect();
        let reads = lines.chunks(2).filter(|pair| pair[0].contains(" read "));
        let answers: BTreeSet<_> = reads.map(|pair| pair[1].clone()).collect();
        answers.into_iter().collect::<Vec<_>>()
    };
    // Any lease expires while the linearizable reads time out.
    assert_eq!(reads("linearizable"), ["0 :fail"]);
    assert_eq!(reads("lease"), ["0 :fail"]);
    assert_eq!(reads("stale"), ["0 :ok nil"]);
}

/// An admin command that changes nothing must not report that it made the change.
#[test]
fn admin_reports_invalid_and_redundant_changes() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    cluster.cli_ok(&["put", "a", "1"]);
    let (own, free) = (cluster.addresses[&1].clone(), cluster.addresses[&2].clone());
    assert!(
        cluster
            .cli_ok(&["admin", "transfer", "1"])
            .contains("leads already")
    );
    assert!(
        cluster
            .cli_ok(&["admin", "add", "1", &own])
            .contains("a member already")
    );
    for (arguments, why) in [
        (
            ["admin", "remove", "9", "--timeout", "9000"],
            "server 9 is no member; members are 1",
        ),
        (
            ["admin", "add", "1", &free, "--timeout=9000"],
            "is a member already, at",
        ),
        (
            ["admin", "add", "4", &own, "--timeout=9000"],
            "server 1 is at",
        ),
    ] {
        let output = cluster.cli(&arguments);
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(exit_code(&output), Some(1), "{message}");
        assert!(message.contains(why), "{message}");
    }
    let output = program(&["get", "a", "--to", "127.0.0.1"])
        .output()
        .unwrap();
    assert_eq!(exit_code(&output), Some(2));
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("it has no port"), "{message}");
    let both = format!("{own},");
    let output = program(&["get", "a", "--to", &both]).output().unwrap();
    assert_eq!(output.stdout, b"1\n");
}

/// Also checks the exit codes for invalid arguments, because scripts rely on them.
#[test]
fn invalid_arguments_create_no_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let data = data.to_str().unwrap();
    let wrong: [&[&str]; 4] = [
        &["demo", "--nodes", "2"],
        &[
            "server",
            "--id",
            "4",
            "--peers",
            "1=127.0.0.1:7001",
            "--data",
            data,
        ],
        &[
            "server",
            "--id",
            "1",
            "--peers",
            "1=no-port",
            "--data",
            data,
        ],
        &["get", "key"],
    ];
    for arguments in wrong {
        let output = program(arguments).output().unwrap();
        assert_eq!(exit_code(&output), Some(2), "{arguments:?}");
    }
    assert!(!directory.path().join("data").exists());
}

/// An argument can contain any byte except NUL.
#[test]
fn keys_may_contain_arbitrary_bytes() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    let to = &cluster.addresses[&1];
    let run = |what: &[&str], key: &[u8]| {
        let mut command = program(&[what[0], "--to", to]);
        command.arg(OsStr::from_bytes(key)).args(&what[1..]);
        command.output().unwrap()
    };
    for (key, value) in [
        (&b"gr\xfc\xdfe"[..], "latin"),
        (b"gr\xc3\xbc\xc3\x9fe", "utf"),
    ] {
        assert_eq!(exit_code(&run(&["put", value], key)), Some(0));
    }
    assert_eq!(run(&["get"], b"gr\xfc\xdfe").stdout, b"latin\n");
    cluster.kill(1);
    let data = cluster.data(1);
    let listed = program(&["keys", "--from"]).arg(&data).output().unwrap();
    assert_eq!(listed.stdout, b"gr\xc3\xbc\xc3\x9fe\ngr\xfc\xdfe\n");
}

#[test]
fn bench_measures_each_kind_of_request() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    for load in ["put", "get-lease"] {
        let printed = cluster.cli_ok(&["bench", "--seconds=1", "--clients=4", "--load", load]);
        assert!(printed.contains("4 clients, 4 connections"), "{printed}");
    }
}

#[test]
fn quick_course_commands_run() {
    example_support::cli::run_course_commands(env!("CARGO_BIN_EXE_raft-kv"));
}
