//! Runs the example as a user would.

use example_support::cli::{fails_on_a_full_disk, run_unread};
use example_support::demo::Ports;
use example_support::demo_tests::{Running, assert_cleans_up_when_interrupted, assert_timeline};
use test_support::{Hosts, assert_private, documented_commands};

const PROGRAM: &str = env!("CARGO_BIN_EXE_raft-cluster");

#[test]
fn list_survives_its_leader() {
    let texts = ["leads", "KILLS", "reads [1, 2, 3, 4, 5], which", "OK"];
    assert_timeline(PROGRAM, &texts);
}

#[test]
#[ignore = "long test"]
fn long_list_survives_100_leaders() {
    (0..100).for_each(|_| list_survives_its_leader());
}

#[test]
fn interrupted_demo_leaves_nothing() {
    assert_cleans_up_when_interrupted(PROGRAM, "applies 1");
}

#[test]
fn closed_output_is_ignored_and_full_output_is_an_error() {
    assert_eq!(run_unread(PROGRAM, &[]), Some(0));
    fails_on_a_full_disk(PROGRAM, &[]);
}

#[test]
fn separate_nodes_survive_a_kill_and_a_wrong_list_fails_the_check() {
    let (directory, mut ports) = (tempfile::tempdir().unwrap(), Ports::default());
    let addresses = [(); 3].map(|()| ports.reserve().unwrap()).join(" ");
    let start =
        |role: &str| Running::start(PROGRAM, directory.path(), &format!("{role} {addresses}"));
    let [first, _second, _third] = [(1, "bootstrap"), (2, "join"), (3, "join")]
        .map(|(id, how)| start(&format!("node --id {id} --data {id} --start {how}")));
    let client = |options: &str, code, text: &str| {
        let (ended, printed) = start(&format!("client {options}")).finish();
        assert!(ended == Some(code) && printed.contains(text), "{printed}");
    };
    client("--last 2", 0, "reads [1, 2]");
    drop(first);
    client("--first 3 --last 3", 0, "reads [1, 2, 3]");
    client("--first 3 --last 4", 1, "the list is [1, 2, 3, 3, 4], but");

    let new = format!("4={}", ports.reserve().unwrap());
    let run = |role: &str| {
        Running::start(
            PROGRAM,
            directory.path(),
            &format!("{role} {addresses} {new}"),
        )
    };
    let _fourth = run("node --id 4 --data 4 --start join");
    assert_eq!(run("replace --old 1 --new 4").finish().0, Some(0));
}

#[test]
fn three_hosts_run_by_the_readme_and_only_with_its_credentials() {
    let Some(hosts) = Hosts::new() else {
        return;
    };
    let root = tempfile::tempdir().unwrap();
    tcp_mesh::issue_credentials(&root.path().join("ours")).unwrap();
    let start = |(host, arguments): (char, &str), credentials: &str| {
        let home = root.path().join(host.to_string());
        std::fs::create_dir_all(&home).unwrap();
        let mut command = hosts.command(host, PROGRAM);
        command.env("SOFTMETAL_CREDENTIALS", credentials);
        Running::start_command(&mut command, &home, arguments)
    };
    let commands = documented_commands(include_str!("../README.md"), "raft-cluster");
    let [a, b, c, client, new_c, replace] = commands[..] else {
        panic!("{commands:?}");
    };
    let (code, printed) = start(a, "").finish();
    assert!(
        code == Some(1) && printed.contains("`cluster-credentials "),
        "{printed}"
    );

    let [_a, _b, c] = [a, b, c].map(|node| start(node, "../ours"));
    let (code, printed) = start(client, "../ours").finish();
    assert!(
        code == Some(0) && printed.contains("which is correct"),
        "{printed}"
    );

    drop(c);
    assert_private(&root.path().join("c/log"));
    std::fs::remove_dir_all(root.path().join("c/log")).unwrap();
    let _c = start(new_c, "../ours");
    let (code, printed) = start(replace, "../ours").finish();
    assert_eq!(code, Some(0), "{printed}");
}
