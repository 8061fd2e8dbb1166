//! Runs nodes of `raft-node` at new addresses, and collects what they complain about.

use std::collections::BTreeMap;
use std::io;
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use log::{Level, LevelFilter, Log, Metadata, Record};
use raft_node::{Config, DataDir, GroupId, Inbox, Node, NodeId, StateMachine, Tcp, Transport};

pub(crate) type Members = BTreeMap<NodeId, String>;

#[derive(Clone, Copy)]
pub(crate) enum Start {
    Bootstrap,
    Join,
    Reopen,
}

/// The nodes of a cluster, of which each has the directory that is named after its ID.
pub(crate) struct Cluster<M: StateMachine> {
    pub(crate) nodes: BTreeMap<NodeId, Node<M>>,
    pub(crate) members: Members,
}

/// What the nodes of a cluster have in common.
pub(crate) struct Service<M> {
    pub(crate) name: &'static str,
    /// Opens a group's state machine in a node's directory.
    pub(crate) open: fn(&Path, GroupId) -> io::Result<M>,
    pub(crate) configure: fn(&mut Config),
}

impl<M: StateMachine> Service<M> {
    pub(crate) async fn start(&self, root: &Path, starts: BTreeMap<NodeId, Start>) -> Cluster<M> {
        let mut transports = BTreeMap::new();
        let mut members = Members::new();
        for &id in starts.keys() {
            let tcp = Tcp::bind("127.0.0.1:0", None).unwrap();
            members.insert(id, tcp.local_addr().to_string());
            transports.insert(id, tcp);
        }
        let mut nodes = BTreeMap::new();
        for (id, tcp) in transports {
            let mut config = Config::new(self.name, id, &members[&id]);
            config.peers = members.clone();
            config.request_timeout = Duration::from_secs(40);
            (self.configure)(&mut config);
            let directory = root.join(id.to_string());
            let disk = DataDir::open(&directory).unwrap();
            let members = members.clone();
            let transport = AmongMembers { tcp, members };
            let open = self.opener(directory);
            let node = match starts[&id] {
                Start::Bootstrap => Node::bootstrap(config, disk, transport, open).await,
                Start::Join => Node::join(config, disk, transport, open).await,
                Start::Reopen => Node::reopen(config, disk, transport, open).await,
            };
            nodes.insert(id, node.unwrap());
        }
        Cluster { nodes, members }
    }

    pub(crate) fn opener(&self, directory: PathBuf) -> impl Fn(GroupId) -> io::Result<M> + use<M> {
        let open = self.open;
        move |group| open(&directory, group)
    }
}

impl<M: StateMachine> Cluster<M> {
    pub(crate) async fn shut_down(self) {
        for node in self.nodes.into_values() {
            node.shutdown().await.unwrap();
        }
    }
}

/// TCP to this test's nodes only. The ports in the stored data may belong to other programs.
pub(crate) struct AmongMembers {
    pub(crate) tcp: Tcp,
    pub(crate) members: Members,
}

impl Transport for AmongMembers {
    fn start(&mut self, inbox: Inbox) -> io::Result<()> {
        self.tcp.start(inbox)
    }

    fn send(&mut self, address: &str, packet: Vec<u8>) {
        if self.members.values().any(|member| member == address) {
            self.tcp.send(address, packet);
        }
    }
}

/// Runs `test`, and returns the errors and the reports of repairs that the nodes have logged.
pub(crate) fn run_with_repairs(test: impl Future<Output = ()>) -> Vec<String> {
    // The process has one logger, so these tests take turns under `cargo test`.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    // An earlier test may have set it.
    _ = log::set_logger(&COMPLAINTS);
    log::set_max_level(LevelFilter::Info);
    COMPLAINTS.take();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(test);
    COMPLAINTS.take()
}

/// Runs `test`, in which no node may repair anything. A repair would hide a format that the node
/// no longer reads.
pub(crate) fn run_without_repairs(test: impl Future<Output = ()>) {
    let complaints = run_with_repairs(test);
    assert!(complaints.is_empty(), "{complaints:#?}");
}

struct Complaints(Mutex<Vec<String>>);

static COMPLAINTS: Complaints = Complaints(Mutex::new(Vec::new()));

impl Complaints {
    fn take(&self) -> Vec<String> {
        mem::take(&mut self.0.lock().unwrap())
    }
}

impl Log for Complaints {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let crates = ["raft_node", "raft_log"];
        crates
            .iter()
            .any(|name| metadata.target().starts_with(name))
    }

    fn log(&self, record: &Record<'_>) {
        let message = record.args().to_string();
        let is_repair = message.contains("corrupt") || message.contains("rebuil");
        let is_complaint = is_repair || record.level() == Level::Error;
        if is_complaint && self.enabled(record.metadata()) {
            self.0.lock().unwrap().push(message);
        }
    }

    fn flush(&self) {}
}
