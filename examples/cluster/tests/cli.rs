//! Runs the program, and observes its faults from inside the guests.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use example_support::cli::{self, ends_with, output, run, succeed};
use test_support::{find_program, require, skip};

const PROGRAM: &str = env!("CARGO_BIN_EXE_cluster");

/// The digest of the run, which is the last word of the output.
fn state(printed: &str) -> &str {
    printed.trim_end().rsplit(' ').next().unwrap()
}

/// Runs the program with a gdb script. Returns its output, and gdb's if gdb is installed.
fn under_gdb(arguments: &[&str], script: &str) -> (String, Option<String>) {
    if find_program("gdb").is_none() {
        skip("gdb", "not installed");
        return (succeed(PROGRAM, arguments), None);
    }
    let mut program = Command::new(PROGRAM)
        .args(["--gdb", "n0@4.25"])
        .args(arguments)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut printed, mut gdb_output) = (String::new(), None);
    for line in BufReader::new(program.stderr.take().unwrap()).lines() {
        let line = line.unwrap() + "\n";
        if let Some((_, address)) = line.split_once("'target remote ") {
            let address = address.trim_end().trim_end_matches('\'');
            let connect = format!(
                "set remotetimeout 100\nset architecture i386:x86-64\ntarget remote {address}\n"
            );
            let directory = tempfile::tempdir().unwrap();
            let file = directory.path().join("script");
            std::fs::write(&file, connect + script).unwrap();
            let mut gdb = Command::new("gdb");
            let gdb = gdb.args(["-nx", "-batch", "-x"]).arg(&file);
            let gdb = gdb.output().unwrap();
            let all = [gdb.stdout, gdb.stderr].concat();
            gdb_output = Some(String::from_utf8_lossy(&all).into_owned());
        }
        printed += &line;
    }
    assert!(program.wait().unwrap().success(), "{printed}");
    (printed, gdb_output)
}

#[test]
fn pings_observe_delay_and_partition_deterministically() {
    require!(program "apt-get");
    // n1 is partitioned from second 3 to 6; a frame takes 2 ms each way.
    let pings = "ping -c 8 n1 | sed 's/.*seq=/seq /; s/ttl=.. //'";
    let arguments = |threads| {
        let network = ["--delay", "2000", "--faults", "cut 1 @3+3"];
        let machines = ["--threads", threads, pings, "sleep 10"];
        [network, machines].concat()
    };
    let printed = succeed(PROGRAM, &arguments("1"));
    let operations: Vec<_> = printed
        .lines()
        .filter(|line| line.contains(" n0  seq "))
        .collect();
    assert!((4..=6).contains(&operations.len()), "{printed}");
    for answer in operations {
        let time = answer
            .split("time=")
            .nth(1)
            .and_then(|rest| rest.split(' ').next());
        let time: f64 = time.unwrap().parse().unwrap();
        // The first ping includes an ARP round trip.
        assert!(
            (4.0..4.3).contains(&time) || answer.contains("seq 0") && time < 9.0,
            "{printed}"
        );
    }
    assert!(printed.contains("8 packets transmitted"), "{printed}");
    let script = "monitor where\nreverse-stepi\nmonitor where\nstepi 1000\nbreak *$pc\nreverse-continue\ndetach\n";
    let (again, gdb_output) = under_gdb(&arguments("2"), script);
    assert_eq!(state(&printed), state(&again));
    if let Some(gdb_output) = gdb_output {
        let at = gdb_output
            .lines()
            .filter_map(|line| line.strip_prefix("at instruction "));
        let at: Vec<u64> = at.map(|number| number.parse().unwrap()).collect();
        assert!(at.len() == 2 && at[1] == at[0] - 1, "{gdb_output}");
    }
}

#[test]
fn errors_have_exit_codes_and_messages() {
    ends_with(2, PROGRAM, &[]);
    ends_with(2, PROGRAM, &["--nodes", "0", "true"]);
    let wrong = output(PROGRAM, &["--faults", "cut 0", "true"]);
    let words = String::from_utf8_lossy(&wrong.stderr).into_owned();
    assert!(
        wrong.status.code() == Some(2) && words.contains("expected a start time"),
        "{words}"
    );
    let wrong = output(PROGRAM, &["--faults", "cut 5 @1+1", "true"]);
    let words = String::from_utf8_lossy(&wrong.stderr).into_owned();
    assert!(
        wrong.status.code() == Some(2) && words.contains("there is no port 5"),
        "{words}"
    );
    let wrong = output(PROGRAM, &["redis", "--read", "lease"]);
    let words = String::from_utf8_lossy(&wrong.stderr).into_owned();
    assert!(
        wrong.status.code() == Some(2) && words.contains("cluster raft-kv --read lease"),
        "{words}"
    );
    ends_with(2, PROGRAM, &["--gdb", "n1", "true"]);
    ends_with(2, PROGRAM, &["--gdb", "n1@1", "true"]);
    ends_with(2, PROGRAM, &["--nodes", "1", "snapshot"]);
    require!(program "apt-get");
    ends_with(1, PROGRAM, &["exit 3"]);
}

/// A leader whose clock was stopped trusts an expired lease. A quorum read detects the new term.
#[test]
#[ignore = "long test"]
fn long_a_suspended_leader_serves_stale_lease_reads() {
    let server = Path::new(PROGRAM).with_file_name("raft-kv");
    require!(program "apt-get");
    if !server.exists() {
        return skip(
            "raft-kv",
            "run `cargo build -p example-raft-kv` with the same profile",
        );
    }
    // Each node is suspended once, so one of the faults hits the leader.
    let faults = [(0, 1), (1, 4), (2, 7)]
        .map(|(node, at)| format!("cut n{node} @{at}+3; suspend n{node} @{at}+2"))
        .join("; ");
    for (how, code, verdict) in [
        ("lease", 1, "not linearizable"),
        ("linearizable", 0, "one copy"),
    ] {
        let (ended, printed) = run(PROGRAM, &["raft-kv", "--read", how, "--faults", &faults]);
        assert!(printed.contains("stepped down"), "{printed}");
        assert!(
            ended == Some(code) && printed.contains(verdict),
            "{printed}"
        );
    }
}

#[test]
#[ignore = "long test"]
fn long_services_are_scaled_migrated_and_started_on_demand() {
    require!(program "apt-get");
    let printed = succeed(PROGRAM, &["services"]);
    assert!(
        printed.contains("of 900 visitors 900 were counted"),
        "{printed}"
    );
    let split = "of 300 visitors they counted 100, 100, 100";
    assert!(printed.contains(split), "{printed}");
}

#[test]
fn hosts_are_balanced_evacuated_and_consolidated() {
    require!(program "apt-get");
    let printed = succeed(PROGRAM, &["hosts"]);
    let [first, balanced, emptied, packed] = [
        "at first: host 0 [a b], host 1 [c], host 2 []; ",
        "load balancing: host 0 [a], host 1 [c], host 2 [b]; ",
        "maintenance of host 0: host 0 [], host 1 [a c], host 2 [b]; ",
        "consolidation, with less work: host 0 [], host 1 [a b c], host 2 []; ",
    ]
    .map(|start| {
        let rest = printed.lines().find_map(|line| line.strip_prefix(start));
        let rate = rest.unwrap_or_else(|| panic!("{start}: {printed}"));
        rate.trim_end_matches(" jobs/s").parse::<f64>().unwrap()
    });
    // Throughput is proportional to the number of CPUs in use.
    for (rate, processors) in [(balanced, 2.0), (emptied, 2.0), (packed, 1.0)] {
        assert!((rate / first / processors - 1.0).abs() < 0.1, "{printed}");
    }
}

#[test]
#[ignore = "long test"]
fn long_services_are_placed_by_resource_use() {
    require!(program "apt-get");
    let printed = succeed(PROGRAM, &["needs"]);
    for (service, wanted) in [
        ("web", ["stateless", "anything"]),
        ("inference", ["stateless", "fast processors"]),
        ("cache", ["0 of 20", "much memory"]),
        ("database", ["20 of 20", "a fast disk"]),
    ] {
        assert_eq!(cli::cells(&printed, service)[4..], wanted, "{printed}");
    }
}
