//! Programs on a cluster on the loopback interface.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;

use rdd::cluster_protocol::{Blob, Gateway, Request, Status, greet, parse_address};

use crate::support::{SERVER, Server, program, results, succeed, wait_until};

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
            Command::new(&tests)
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
    let pagerank = |more: &[&str]| {
        succeed(
            Command::new(program("pagerank"))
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
    let status = Command::new(SERVER)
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
fn gateway_survives_invalid_requests() {
    let (_cluster, address) = Server::cluster("127.0.0.1:0", "0");
    let address = parse_address(&address).unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    greet(&stream).unwrap();
    stream.write_all(&[0xff; 20]).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    assert!(Gateway::attach(address, 1).is_err());
    let mut gateway = Gateway::connect(address).unwrap();
    assert!(gateway.get(Blob::Program).is_err());
    assert_eq!(gateway.call::<Status>(&Request::Status).unwrap().slots, 0);
}

#[test]
fn cluster_without_executors_fails_the_action() {
    let (_cluster, address) = Server::cluster("127.0.0.1:0", "0");
    let output = Command::new(program("pagerank"))
        .args(["--address", &address])
        .output();
    let stderr = String::from_utf8(output.unwrap().stderr).unwrap();
    assert!(stderr.contains("the cluster has no executor"), "{stderr}");
}
