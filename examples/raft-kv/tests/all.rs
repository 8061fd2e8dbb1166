//! Integration tests that run servers as processes, and use the commands that talk to them.

mod commands;
mod faults;
mod members;
mod names;
mod recovery;
mod tls;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use raft_kv::client::Client;
use raft_kv::store::GROUP;
use raft_node::Status;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Server processes, each with a data directory and an address. They are killed on drop.
struct Cluster {
    directory: TempDir,
    addresses: BTreeMap<u64, String>,
    running: BTreeMap<u64, Child>,
}

fn free_addresses(count: usize) -> Vec<String> {
    let bind = |_| TcpListener::bind("127.0.0.1:0").unwrap();
    let held: Vec<_> = (0..count).map(bind).collect();
    let address = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
    held.iter().map(address).collect()
}

impl Cluster {
    /// Chooses three addresses, without starting servers.
    fn new() -> Self {
        Self {
            directory: TempDir::new().unwrap(),
            addresses: (1..).zip(free_addresses(3)).collect(),
            running: BTreeMap::new(),
        }
    }

    fn start() -> Self {
        let mut cluster = Self::new();
        for id in 1..=3 {
            cluster.spawn(id, &[]);
        }
        cluster
    }

    fn data(&self, id: u64) -> PathBuf {
        self.directory.path().join(id.to_string())
    }

    /// The `--peers` argument for these servers.
    fn peers(&self, ids: impl IntoIterator<Item = u64>) -> String {
        let peers = ids
            .into_iter()
            .map(|id| format!("{id}={}", self.addresses[&id]));
        peers.collect::<Vec<_>>().join(",")
    }

    fn command_among(&self, id: u64, peers: &str) -> Command {
        let mut command = program(&["server", "--id", &id.to_string(), "--peers", peers]);
        command.arg("--data").arg(self.data(id));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    fn command(&self, id: u64) -> Command {
        self.command_among(id, &self.peers(self.addresses.keys().copied()))
    }

    fn spawn(&mut self, id: u64, more: &[&str]) {
        let mut command = self.command(id);
        command.args(more);
        self.run(id, command);
    }

    /// Starts a server with only `ids` as its peers.
    fn spawn_among(&mut self, id: u64, ids: impl IntoIterator<Item = u64>) {
        let command = self.command_among(id, &self.peers(ids));
        self.run(id, command);
    }

    /// Starts a server with `--join`, and with only `ids` as its peers.
    fn spawn_among_joining(&mut self, id: u64, ids: impl IntoIterator<Item = u64>) {
        let mut command = self.command_among(id, &self.peers(ids));
        command.arg("--join");
        self.run(id, command);
    }

    fn run(&mut self, id: u64, mut command: Command) {
        let mut message = File::options();
        let message = message
            .create(true)
            .append(true)
            .open(self.server_log_path(id));
        let child = command.stderr(message.unwrap()).spawn().unwrap();
        self.running.insert(id, child);
    }

    fn server_log_path(&self, id: u64) -> PathBuf {
        self.directory.path().join(format!("{id}.said"))
    }

    /// A server's standard error, across all its restarts.
    fn stderr_of(&self, id: u64) -> String {
        fs::read_to_string(self.server_log_path(id)).unwrap_or_default()
    }

    fn wait_for_message(&self, id: u64, what: &str) {
        self.wait_for_value(&format!("\"{what}\" from server {id}"), |cluster| {
            cluster.stderr_of(id).contains(what).then_some(())
        });
    }

    /// Kills a server with SIGKILL.
    fn kill(&mut self, id: u64) {
        let mut child = self.running.remove(&id).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Waits for a server to exit, and returns its exit code.
    fn end(&mut self, id: u64) -> Option<i32> {
        let mut child = self.running.remove(&id).unwrap();
        let deadline = Instant::now() + TIMEOUT;
        while child.try_wait().unwrap().is_none() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(20));
        }
        let ended = child.try_wait().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        let message = || panic!("server {id} does not end; it said:\n{}", self.stderr_of(id));
        ended.unwrap_or_else(message).code()
    }

    fn client(&self) -> Client {
        self.client_of(self.addresses.keys().copied())
    }

    fn client_of(&self, ids: impl IntoIterator<Item = u64>) -> Client {
        let addresses = ids.into_iter().map(|id| self.addresses[&id].clone());
        raft_node::Client::new("raft-kv", addresses, None)
            .with_timeout(TIMEOUT)
            .blocking()
    }

    fn status(&self, id: u64) -> Option<Status> {
        let client = raft_node::Client::<raft_kv::store::Store>::new(
            "raft-kv",
            [&self.addresses[&id]],
            None,
        );
        client
            .with_retry_timeout(Duration::ZERO)
            .blocking()
            .local_status(GROUP)
            .ok()
    }

    fn wait_for_value<T>(&self, what: &str, found: impl Fn(&Self) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(found) = found(self) {
                return found;
            }
            assert!(
                Instant::now() < deadline,
                "{what} did not come about; the servers said:\n{}",
                self.addresses
                    .keys()
                    .map(|id| self.stderr_of(*id))
                    .collect::<String>()
            );
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn leader(&self) -> u64 {
        self.wait_for_value("a leader", |cluster| {
            let all = cluster.running.keys().filter_map(|id| cluster.status(*id));
            all.max_by_key(|status| status.leadership.term)?
                .leadership
                .leader
        })
    }

    /// Runs a command to its end, against all servers.
    fn cli(&self, arguments: &[&str]) -> Output {
        self.cli_with_input(arguments, b"")
    }

    /// Like `cli`, with `input` on standard input.
    fn cli_with_input(&self, arguments: &[&str], input: &[u8]) -> Output {
        let to: Vec<_> = self.addresses.values().cloned().collect();
        let mut command = program(arguments);
        command.args(["--to", &to.join(",")]).stdin(Stdio::piped());
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        // The command may exit without reading all its input.
        let _unread = stdin.write_all(input).is_err();
        drop(stdin);
        child.wait_with_output().unwrap()
    }

    /// Runs a command that must succeed.
    fn cli_ok(&self, arguments: &[&str]) -> String {
        let Output {
            status,
            stdout,
            stderr,
        } = self.cli(arguments);
        let message = String::from_utf8_lossy(&stderr);
        assert!(status.success(), "{arguments:?}: {message}");
        String::from_utf8(stdout).unwrap()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            let _stopped = child.kill().is_err() | child.wait().is_err();
        }
    }
}

fn program(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-kv"));
    command.args(arguments);
    command
}
