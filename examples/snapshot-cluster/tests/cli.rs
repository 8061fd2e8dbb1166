//! Runs the example as a user would.

use std::io::{Read, Write};
use std::net::TcpStream;

use example_support::demo::Ports;
use example_support::demo_tests::{Running, assert_cleans_up_when_interrupted, assert_timeline};
use test_support::{Hosts, assert_private, documented_commands};

const PROGRAM: &str = env!("CARGO_BIN_EXE_snapshot-cluster");

#[test]
fn money_survives_a_branch() {
    let (restored, correct) = ("from snapshot 1", "which is correct");
    let texts = [
        "KILLS", restored, restored, restored, correct, correct, correct, "OK",
    ];
    assert_timeline(PROGRAM, &texts);
}

#[test]
#[ignore = "long test"]
fn long_money_survives_100_branches() {
    (0..100).for_each(|_| money_survives_a_branch());
}

#[test]
fn interrupted_demo_leaves_nothing() {
    assert_cleans_up_when_interrupted(PROGRAM, "begins");
}

#[test]
fn separate_branches_resume_and_a_wrong_balance_fails_the_check() {
    let (directory, mut ports) = (tempfile::tempdir().unwrap(), Ports::default());
    let addresses = [(); 2].map(|()| ports.reserve().unwrap()).join(" ");
    let start = |index: usize, options: &str| {
        let arguments = format!("branch --index {index} --data {index} {options} {addresses}");
        Running::start(PROGRAM, directory.path(), &arguments)
    };
    let expect = |mut branch: Running, code, text: &str| {
        let (ended, printed) = branch.finish();
        assert!(ended == Some(code) && printed.contains(text), "{printed}");
    };
    // In 7 rounds each branch pays each amount once, so 252 rounds leave the balances unchanged.
    for branch in [0, 1].map(|index| start(index, "--rounds 252")) {
        expect(branch, 0, "ends with 1000,");
    }
    // Both continue from snapshot 2, in which the second branch has not begun with 999.
    let [first, second] = [
        start(0, "--rounds 259"),
        start(1, "--rounds 259 --opening 999"),
    ];
    expect(first, 0, "from snapshot 2");
    expect(second, 1, "the balance is 1000, but it should be 999");
}

#[test]
fn three_hosts_run_by_the_readme_and_only_with_its_credentials() {
    let Some(hosts) = Hosts::new() else {
        return;
    };
    let root = tempfile::tempdir().unwrap();
    for name in ["ours", "other"] {
        tcp_mesh::issue_credentials(&root.path().join(name)).unwrap();
    }
    let start = |(host, arguments): (char, &str), credentials: &str| {
        let home = tempfile::tempdir_in(&root).unwrap().keep();
        let mut command = hosts.command(host, PROGRAM);
        command.env("SOFTMETAL_CREDENTIALS", credentials);
        let arguments = arguments.replace("100000", "252");
        (
            Running::start_command(&mut command, &home, &arguments),
            home,
        )
    };
    let commands = documented_commands(include_str!("../README.md"), "snapshot-cluster");
    let [a, b, c] = commands[..] else {
        panic!("{commands:?}");
    };
    let (code, printed) = start(a, "").0.finish();
    assert!(
        code == Some(1) && printed.contains("`cluster-credentials "),
        "{printed}"
    );

    let [a, b] = [a, b].map(|branch| start(branch, "../ours"));
    // It has the address and the settings of the missing branch.
    let (impostor, _) = start(c, "../other");
    hosts.enter('c');
    // A branch stops listening once it has joined, so each of these shows that none has.
    for _ in 0..20 {
        for address in ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"] {
            let mut stranger = connect(address);
            stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
            // The connection is closed or reset.
            _ = stranger.read_to_end(&mut Vec::new());
        }
    }
    drop(impostor);

    for (mut branch, home) in [a, b, start(c, "../ours")] {
        let (code, printed) = branch.finish();
        assert!(
            code == Some(0) && printed.contains("ends with 1000,"),
            "{printed}"
        );
        assert!(!printed.contains("has lost"), "{printed}");
        assert_private(&home.join("snapshots"));
    }
}

fn connect(address: &str) -> TcpStream {
    let start = std::time::Instant::now();
    let hangs = || start.elapsed().as_secs() > 60;
    tcp_mesh::retry(hangs, || TcpStream::connect(address)).unwrap()
}
