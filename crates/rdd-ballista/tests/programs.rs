//! Programs on a cluster on the loopback interface.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;

use rdd::internal::cluster_protocol::{Blob, Request, Status, open, parse_address};

use crate::support::{SERVER, Server, as_user, program, results, succeed, wait_until};

#[test]
fn operator_tests_and_random_lineages_pass() {
    let tests = program("all");
    let (cluster, address) = Server::cluster("127.0.0.1:0", "2");
    let list = succeed(Command::new(&tests).args(["--list", "operators::", "cluster::"]));
    let names: Vec<_> = list
        .lines()
        .filter_map(|line| line.strip_suffix(": test"))
        .collect();
    assert!(names.len() >= 25, "{list}");
    for name in names {
        succeed(
            cluster
                .command(&tests)
                .args(["--exact", "--nocapture", name])
                .env("RDD_ADDRESS", &address)
                .env("RDD_TEST_SEED", "1"),
        );
    }
    // The gateway and the executors delete the files of programs that have ended.
    wait_until(|| {
        ["Program", "session-*"].iter().all(|name| {
            let pattern = format!("{}/**/{name}", cluster.directory.path().display());
            glob::glob(&pattern).unwrap().count() == 0
        })
    });
}

#[test]
fn one_command_starts_a_cluster_for_a_program() {
    let home = tempfile::tempdir().unwrap();
    let pagerank = |more: &[&str]| {
        succeed(
            as_user(home.path(), program("pagerank"))
                .args(["--edges=10000", "--iterations=2", "--kill-worker-at=8"])
                .args(more)
                .env("PATH", Path::new(SERVER).parent().unwrap())
                .env_remove("RDD_ADDRESS"),
        )
    };
    assert_eq!(
        results(&pagerank(&["--cluster=ballista"])),
        results(&pagerank(&[]))
    );
    let status = as_user(home.path(), SERVER)
        .args([
            "cluster",
            "--listen=127.0.0.1:0",
            "--",
            "sh",
            "-c",
            "exit 5",
        ])
        .status();
    assert_eq!(status.unwrap().code(), Some(5));
}

#[test]
fn cluster_example_counts_words() {
    let (cluster, address) = Server::cluster("127.0.0.1:0", "2");
    let file = cluster.directory.path().join("text");
    std::fs::write(&file, "To be, or not to be\n".repeat(100)).unwrap();
    let mut driver = cluster.command(program("rdd-cluster"));
    let printed = succeed(driver.args(["driver", "--address", &address]).arg(file));
    assert!(printed.contains("600 words, 4 distinct"), "{printed}");
}

#[test]
fn gateway_survives_invalid_requests() {
    let (cluster, address) = Server::cluster("127.0.0.1:0", "0");
    let socket = TcpStream::connect(parse_address(&address).unwrap()).unwrap();
    let mut stream = open(socket, &cluster.credentials().tls).unwrap();
    stream.write_all(&[0xff; 20]).unwrap();
    stream.socket().shutdown(Shutdown::Write).unwrap();
    assert!(stream.read_exact(&mut [0]).is_err());
    assert!(cluster.connect(&address).in_session(1).is_err());
    let mut gateway = cluster.connect(&address);
    assert!(gateway.get(Blob::Program).is_err());
    assert_eq!(gateway.call::<Status>(&Request::Status).unwrap().slots, 0);
}

#[test]
fn cluster_without_executors_fails_the_action() {
    let (cluster, address) = Server::cluster("127.0.0.1:0", "0");
    let output = cluster
        .command(program("pagerank"))
        .args(["--address", &address])
        .output();
    let stderr = String::from_utf8(output.unwrap().stderr).unwrap();
    assert!(stderr.contains("the cluster has no executor"), "{stderr}");
}

/// In each lineage, one task kills its executor. The test starts a replacement for each executor
/// that dies.
#[test]
fn seeded_lineages_survive_killed_executors() {
    let (tests, (cluster, address)) = (program("all"), Server::cluster("127.0.0.1:0", "0"));
    let start = || {
        Server::start(
            cluster
                .command(SERVER)
                .args(["executor", "--slots=1", &address]),
        )
    };
    let (mut executors, mut killed) = ([start(), start(), start()], 0);
    let lineages = test_support::sized(20, 200);
    for seed in (0..lineages).step_by(10) {
        let mut command = cluster.command(&tests);
        command
            .args(["--nocapture", "seeded_lineages_survive_a_killed_executor"])
            .env("RDD_ADDRESS", &address)
            .env("RDD_TEST_KILLS_PARENT", "1")
            .env("RDD_TEST_SEED", seed.to_string());
        let driver = std::thread::spawn(move || succeed(&mut command));
        wait_until(|| {
            let is_finished = driver.is_finished();
            for executor in &mut executors {
                if executor.child.try_wait().unwrap().is_some() {
                    (*executor, killed) = (start(), killed + 1);
                }
            }
            is_finished
        });
        driver.join().unwrap();
    }
    assert_eq!(killed, lineages);
}
