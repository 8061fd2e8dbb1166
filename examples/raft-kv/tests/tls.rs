//! Mutual TLS between servers and clients.

use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raft_kv::client::{Client, write};
use raft_kv::store::{GROUP, Operation};
use raft_node::tls::Tls;
use raft_node::{Error, Security};
use tempfile::TempDir;
use test_support::{SECOND_ADDRESS, assert_private, run_with_second_address};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster of two servers on `host`, so that every write needs both. The test must have a network
/// of its own.
struct Pair {
    directory: TempDir,
    addresses: [String; 2],
    running: Vec<Child>,
}

impl Pair {
    fn start(host: &str, credentials: &Path) -> Self {
        let mut pair = Self {
            directory: TempDir::new().unwrap(),
            addresses: [7001, 7002].map(|port| format!("{host}:{port}")),
            running: Vec::new(),
        };
        for id in ["1", "2"] {
            let peers = format!("1={},2={}", pair.addresses[0], pair.addresses[1]);
            let mut command = Command::new(env!("CARGO_BIN_EXE_raft-kv"));
            command.args(["server", "--id", id, "--peers", &peers, "--data", id]);
            command.arg(format!("--metrics={SECOND_ADDRESS}:710{id}"));
            command
                .current_dir(&pair.directory)
                .env(Security::VARIABLE, credentials);
            command.stdin(Stdio::null()).stderr(Stdio::piped());
            pair.running.push(command.spawn().unwrap());
        }
        pair
    }

    fn put(&self, security: &Security) -> Result<(), Error> {
        write(
            &self.client(security, TIMEOUT),
            &Operation::put("colour", "blue"),
        )
        .map(drop)
    }

    fn client(&self, security: &Security, retry_timeout: Duration) -> Client {
        let client = raft_node::Client::new("raft-kv", &self.addresses, security.clone());
        client.with_retry_timeout(retry_timeout).blocking()
    }

    #[track_caller]
    fn assert_refuses(&self, security: &Security, reason: &str) {
        let refusal = self
            .client(security, Duration::ZERO)
            .status(GROUP)
            .unwrap_err();
        assert!(refusal.to_string().contains(reason), "{refusal}");
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        for child in &mut self.running {
            let _stopped = child.kill().is_err() | child.wait().is_err();
        }
    }
}

fn issue(directory: &Path) -> Security {
    tcp_mesh::issue_credentials(directory).unwrap();
    Security::Tls(Tls::from_directory(directory).unwrap())
}

fn has_metrics(security: &Security) -> bool {
    let mut stream = security
        .dial(&format!("{SECOND_ADDRESS}:7101"), TIMEOUT)
        .unwrap();
    let mut page = Vec::new();
    let asked = stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n");
    asked.and_then(|()| stream.read_to_end(&mut page)).is_ok() && page.starts_with(b"HTTP/1.0 200")
}

#[test]
fn neither_port_opens_without_credentials() {
    run_with_second_address(|| {
        // On loopback, it is the port of the metrics that is refused.
        for host in [SECOND_ADDRESS, "127.0.0.1"] {
            let mut pair = Pair::start(host, Path::new(""));
            let server = pair.running.pop().unwrap();
            let ended = server.wait_with_output().unwrap();
            let errors = String::from_utf8_lossy(&ended.stderr);
            assert!(
                !ended.status.success() && errors.contains("`cluster-credentials "),
                "{errors}"
            );
        }
    });
}

#[test]
fn only_holders_of_the_current_credentials_are_served_and_state_is_private() {
    run_with_second_address(|| {
        let root = TempDir::new().unwrap();
        let path = |name| root.path().join(name);
        let [ours, other] = ["ours", "other"].map(|name| issue(&path(name)));
        let pair = Pair::start(SECOND_ADDRESS, &path("ours"));
        pair.put(&ours).unwrap();
        pair.assert_refuses(&Security::Loopback, "`cluster-credentials ");
        pair.assert_refuses(&Security::Insecure, "only one side uses TLS");
        pair.assert_refuses(&other, "of another cluster");
        assert!(has_metrics(&ours));
        assert!(!has_metrics(&other) && !has_metrics(&Security::Insecure));

        pair.client(&ours, TIMEOUT)
            .backup(GROUP, path("backup"))
            .unwrap();
        assert_private(&path("backup"));
        assert_private(&pair.directory.path().join("1"));
    });
}
