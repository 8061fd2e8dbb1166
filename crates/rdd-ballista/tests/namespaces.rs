//! Clusters on three hosts, each of which is a network namespace.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};

use rdd::internal::cluster_protocol::{
    Credentials, Gateway, Request, Status, accept, from_bytes, open, read_frame, write_frame,
};
use tcp_mesh::{Security, issue_credentials};
use tempfile::TempDir;
use test_support::{Hosts, documented_commands};

use crate::support::{SERVER, Server, program, results, succeed, wait_until};

const GATEWAY: &str = "10.0.0.1:50050";

struct Cluster {
    hosts: Hosts,
    credentials: TempDir,
}

impl Cluster {
    fn new() -> Option<Self> {
        let credentials = tempfile::tempdir().unwrap();
        issue_credentials(credentials.path()).unwrap();
        let hosts = Hosts::new()?;
        Some(Self { hosts, credentials })
    }

    fn command(&self, host: char, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = self.hosts.command(host, program);
        command.env(Security::VARIABLE, self.credentials.path());
        command
    }

    fn start(&self, host: char, arguments: &str) -> Server {
        Server::start(self.command(host, SERVER).args(arguments.split(' ')))
    }

    fn load_credentials(&self) -> Credentials {
        Credentials::load(self.credentials.path().into()).unwrap()
    }
}

/// Waits until the cluster has this many executors. The calling thread must be on one of its hosts.
fn await_executors(credentials: &Credentials, count: usize) {
    let mut monitor = Gateway::connect(GATEWAY, credentials).unwrap();
    wait_until(|| {
        monitor
            .call::<Status>(&Request::Status)
            .unwrap()
            .executors
            .len()
            == count
    });
}

#[test]
fn rdd_cluster_runs_on_three_hosts_by_its_readme() {
    const README: &str = include_str!("../../../examples/rdd-cluster/README.md");
    let example = program("rdd-cluster");
    let Some(cluster) = Cluster::new() else {
        return;
    };
    let mut servers = Vec::new();
    for (host, arguments) in documented_commands(README, "rdd-ballista") {
        servers.push(cluster.start(host, arguments));
        if servers.len() == 1 {
            servers[0].first_line();
        }
    }
    // The scheduler starts two executors on its own host.
    cluster.hosts.enter('a');
    await_executors(&cluster.load_credentials(), 4);

    let shared = tempfile::tempdir().unwrap();
    fs::write(shared.path().join("book.txt"), "to be or not to be").unwrap();
    let [(host, arguments)] = documented_commands(README, "rdd-cluster")[..] else {
        panic!("the README has no driver");
    };
    let arguments = arguments.replace("/shared", shared.path().to_str().unwrap());
    let printed = succeed(cluster.command(host, example).args(arguments.split(' ')));
    assert!(
        printed.contains("6 words, 4 distinct, which is correct"),
        "{printed}"
    );
}

#[test]
fn pagerank_survives_a_killed_executor() {
    check("pagerank", &["--edges=50000", "--iterations=4"]);
}

#[test]
fn log_mining_survives_a_killed_executor() {
    check("log-mining", &["--lines=50000", "--kill-worker-at=0"]);
}

/// Runs `example` while one of two executors is killed.
fn check(example: &str, arguments: &[&str]) {
    let example = program(example);
    let Some(cluster) = Cluster::new() else {
        return;
    };
    let mut scheduler = cluster.start('a', &format!("cluster --listen={GATEWAY} --executors=0"));
    let executor = format!("executor {} --slots=1", scheduler.first_line());
    let [_survivor, victim] = ['b', 'c'].map(|host| cluster.start(host, &executor));
    let proxy = Arc::new(Proxy {
        credentials: cluster.load_credentials(),
        victim: Mutex::new(Some(victim)),
    });
    cluster.hosts.enter('a');
    await_executors(&proxy.credentials, 2);

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("--address=ballista://{}", listener.local_addr().unwrap());
    let relay = Arc::downgrade(&proxy);
    std::thread::spawn(move || {
        for driver in listener.incoming() {
            let proxy = relay.upgrade().unwrap();
            std::thread::spawn(move || proxy.relay(driver.unwrap()));
        }
    });
    let remote = succeed(cluster.command('a', &example).args(arguments).arg(address));
    assert_eq!(
        results(&remote),
        results(&succeed(Command::new(&example).args(arguments)))
    );
    assert!(
        remote.contains(" 1 workers lost") || remote.contains(" 1 lost workers"),
        "{remote}"
    );
}

/// Relays the driver's connections, to kill the victim when it holds blocks that are still needed.
struct Proxy {
    credentials: Credentials,
    victim: Mutex<Option<Server>>,
}

impl Proxy {
    fn relay(&self, driver: TcpStream) {
        let socket = TcpStream::connect(GATEWAY).unwrap();
        let mut gateway = open(socket, &self.credentials.tls).unwrap();
        let mut driver = accept(driver, &self.credentials.tls).unwrap();
        let has_blocks = |victim: &mut Server| {
            let blocks = format!(
                "{}/*/session-*/**/*.arrow",
                victim.directory.path().display()
            );
            glob::glob(&blocks).unwrap().count() > 0
        };
        while let Ok(request) = read_frame(&mut driver) {
            write_frame(&mut gateway, &request).unwrap();
            if matches!(from_bytes(&request).unwrap(), Request::Run(3.., _))
                && self.victim.lock().unwrap().take_if(has_blocks).is_some()
            {
                await_executors(&self.credentials, 1);
            }
            write_frame(&mut driver, &read_frame(&mut gateway).unwrap()).unwrap();
        }
    }
}
