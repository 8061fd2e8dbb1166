//! Three servers as processes on loopback.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Output, Stdio};

use example_support::demo::Ports;
use raft_node::Client;
use replicated_sqlite::{Database, Sql};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_replicated-sqlite");

pub(crate) struct Cluster {
    pub(crate) directory: TempDir,
    nodes: [String; 3],
    metrics: [String; 3],
    servers: [Option<Child>; 3],
    _ports: Ports,
}

impl Cluster {
    pub(crate) fn start() -> Self {
        let mut ports = Ports::default();
        let [nodes, metrics] = [(); 2].map(|()| [(); 3].map(|()| ports.reserve().unwrap()));
        let mut cluster = Self {
            directory: tempfile::tempdir().unwrap(),
            nodes,
            metrics,
            servers: Default::default(),
            _ports: ports,
        };
        (0..3).for_each(|server| cluster.restart(server));
        cluster
    }

    fn command(&self) -> Command {
        let mut command = Command::new(PROGRAM);
        command
            .current_dir(&self.directory)
            .arg("--nodes")
            .arg(self.nodes.join(","));
        command
    }

    pub(crate) fn restart(&mut self, server: usize) {
        self.kill(server);
        let (id, mut command) = ((server + 1).to_string(), self.command());
        let start = match server {
            _ if self.directory.path().join(&id).exists() => "--start=reopen",
            0 => "--start=bootstrap",
            _ => "--start=join",
        };
        let options = [
            start,
            "--snapshot-bytes",
            "4000",
            "--metrics",
            &self.metrics[server],
        ];
        command
            .args(["serve", &id, &id])
            .args(options)
            .stdin(Stdio::null());
        self.servers[server] = Some(command.spawn().unwrap());
    }

    pub(crate) fn kill(&mut self, server: usize) {
        if let Some(mut child) = self.servers[server].take() {
            let status = child.try_wait().unwrap();
            child.kill().and_then(|()| child.wait()).unwrap();
            assert!(
                status.is_none() || std::thread::panicking(),
                "server {server}: {status:?}"
            );
        }
    }

    pub(crate) fn signal(&self, server: usize, signal: Signal) {
        kill_process(
            Pid::from_child(self.servers[server].as_ref().unwrap()),
            signal,
        )
        .unwrap();
    }

    /// A client that tries `first` before the other servers.
    pub(crate) fn client(&self, first: usize) -> Client<Database> {
        Client::new(
            "replicated-sqlite",
            self.nodes.iter().cycle().skip(first).take(3),
            None,
        )
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        self.command().args(arguments).output().unwrap()
    }

    /// Returns the value of the first metric on the server's page whose line starts with `name`.
    pub(crate) fn metric(&self, server: usize, name: &str) -> Option<f64> {
        let (mut socket, mut page) = (
            TcpStream::connect(&self.metrics[server]).ok()?,
            String::new(),
        );
        socket.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").ok()?;
        socket.read_to_string(&mut page).ok()?;
        let line = page.lines().find(|line| line.starts_with(name))?;
        line.rsplit(' ').next()?.parse().ok()
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        (0..3).find(|server| self.metric(*server, "raft_node_is_leader") == Some(1.0))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..3).for_each(|server| self.kill(server));
    }
}

pub(crate) fn sql(text: impl Into<String>) -> Sql {
    Sql {
        text: text.into(),
        parameters: Vec::new(),
    }
}
