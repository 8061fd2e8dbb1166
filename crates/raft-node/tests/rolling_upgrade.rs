//! Processes of release 0.1.3 and of the current crate form one cluster, under load.

mod clients;
mod programs;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::{fs, process, thread};

use tempfile::TempDir;
use test_support::{openssl_credentials, require};

use clients::Clients;
use programs::Release::{New, Old};
use programs::{Process, Release};

const GROUPS: [u64; 2] = [1, 2];
/// Three nodes start the cluster, and four replace others.
const NODES: usize = 7;

#[derive(Clone, Copy, Debug)]
enum Stop {
    Shutdown,
    Kill,
}

struct Cluster {
    nodes: BTreeMap<u64, Process>,
    addresses: Vec<String>,
    /// The log of each start of a node.
    logs: Vec<PathBuf>,
    directory: TempDir,
}

impl Cluster {
    fn new() -> Self {
        // A loopback address of its own keeps other tests off the port of a stopped node.
        let [_, high, middle, low] = process::id().to_be_bytes();
        let host = Ipv4Addr::new(127, 64 | high, middle, low);
        let listeners = [(); NODES].map(|()| TcpListener::bind((host, 0)).unwrap());
        let addresses = listeners.map(|it| it.local_addr().unwrap().to_string());
        Self {
            nodes: BTreeMap::new(),
            addresses: addresses.into(),
            logs: Vec::new(),
            directory: tempfile::tempdir().unwrap(),
        }
    }

    fn address(&self, node: u64) -> &str {
        &self.addresses[usize::try_from(node).unwrap() - 1]
    }

    fn ask(&mut self, node: u64, request: &str) -> u64 {
        self.nodes.get_mut(&node).unwrap().ask(request)
    }

    fn ask_groups(&mut self, node: u64, verb: &str, arguments: &str) -> [u64; 2] {
        GROUPS.map(|group| self.ask(node, format!("{verb} {group} {arguments}").trim_end()))
    }

    /// Returns the entries that a node has sent from its archive, and the bytes of snapshots.
    fn sent(&mut self, node: u64) -> [u64; 2] {
        ["archive_sent_entries", "transfer_sent_bytes"]
            .map(|name| self.ask(node, &format!("metric raft_node_{name}_total")))
    }

    fn start(&mut self, node: u64, release: Release) {
        eprintln!("starting node {node}: {release:?}");
        let (root, id) = (self.directory.path(), node.to_string());
        let log = root.join(format!("start-{}-node-{id}-{release:?}", self.logs.len()));
        let data = root.join(&id);
        let arguments = ["node", &id, self.address(node), data.to_str().unwrap()];
        let process = Process::start(release, &arguments, &log);
        self.nodes.insert(node, process);
        self.logs.push(log);
        // A node answers once it listens.
        self.sent(node);
    }

    fn stop(&mut self, node: u64, stop: Stop) {
        eprintln!("stopping node {node}: {stop:?}");
        if matches!(stop, Stop::Shutdown) {
            self.ask(node, "shutdown");
        }
        self.nodes.remove(&node);
    }

    fn elect(&mut self, node: u64) {
        eprintln!("electing node {node}");
        self.ask_groups(node, "transfer", &node.to_string());
        self.assert_leads(node);
    }

    fn assert_leads(&mut self, node: u64) {
        self.ask_groups(node, "local-count", "");
        assert_eq!(self.ask_groups(node, "leader", ""), [node; 2]);
    }

    /// The others compact their logs while the node is down.
    fn restart(&mut self, clients: &Clients, node: u64, stop: Stop, release: Release) {
        self.stop(node, stop);
        clients.await_writes();
        for other in Vec::from_iter(self.nodes.keys().copied()) {
            self.ask_groups(other, "snapshot", "");
        }
        self.start(node, release);
        self.ask_groups(node, "local-count", "");
        clients.await_writes();
    }

    /// Moves a member to an empty node, which must get the leader's snapshots.
    fn replace(&mut self, clients: &Clients, leader: u64, nodes: [u64; 2], release: Release) {
        let [from, to] = nodes;
        self.assert_leads(leader);
        self.ask_groups(leader, "snapshot", "");
        self.start(to, release);
        self.ask_groups(from, "move", &format!("{from} {to} {}", self.address(to)));
        self.ask_groups(to, "local-count", "");
        self.assert_leads(leader);
        let log = fs::read_to_string(self.logs.last().unwrap()).unwrap();
        for group in GROUPS {
            assert!(log.contains(&format!("group {group} starts from a snapshot")));
        }
        self.stop(from, Stop::Shutdown);
        clients.await_writes();
    }

    fn assert_clean_logs(&self) {
        let faults = [
            "invalid message",
            "dropped a packet",
            "does not match its checkpoint",
            "the log was corrupt",
            "ERROR",
            "panicked",
        ];
        for path in &self.logs {
            let log = fs::read_to_string(path).unwrap();
            let found = faults.iter().find(|fault| log.contains(**fault));
            assert_eq!(found, None, "in {}", path.display());
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for path in self.logs.iter().filter(|_| thread::panicking()) {
            let log = fs::read_to_string(path).unwrap_or_default();
            eprintln!("{}:\n{log}", path.display());
        }
    }
}

#[test]
#[ignore = "long test"]
fn long_rolling_upgrade_and_lease_reads_are_linearizable_and_lose_nothing() {
    require!("git-history", programs::find_history());
    programs::build();
    upgrade(Cluster::new(), "in-memory");
    read_under_leases(Cluster::new());

    require!(program "openssl");
    let with_tls = Cluster::new();
    let (host, _) = with_tls.addresses[0].rsplit_once(':').unwrap();
    openssl_credentials(with_tls.directory.path(), &format!("IP:{host}"));
    fs::write(with_tls.directory.path().join("database"), "").unwrap();
    upgrade(with_tls, "database");
}

fn history_file(name: &str) -> PathBuf {
    programs::build_directory().join(format!("{name}.history"))
}

/// Pauses and kills each leader in turn.
fn read_under_leases(mut cluster: Cluster) {
    fs::write(cluster.directory.path().join("leases"), "").unwrap();
    (1..=3).for_each(|node| cluster.start(node, New));
    cluster.ask_groups(1, "create", &cluster.addresses[..3].join(" "));
    let clients = Clients::start(&cluster.addresses[..3], cluster.directory.path(), [New; 2]);
    for leader in 1..=3 {
        cluster.elect(leader);
        clients.await_writes();
        cluster.nodes[&leader].signal("-STOP");
        clients.await_writes();
        let count = cluster.ask(1 + leader % 3, "local-count 1");
        // The first thing that the former leader sees may be this request.
        let paused = cluster.nodes.get_mut(&leader).unwrap();
        paused.send("leased-count 1");
        paused.signal("-CONT");
        assert!(paused.receive("leased-count 1") >= count);

        cluster.elect(leader);
        cluster.restart(&clients, leader, Stop::Kill, New);
    }
    let writes = clients.finish(&history_file("leases"));
    assert_eq!(cluster.ask_groups(1, "leased-count", ""), writes);
}

fn upgrade(mut cluster: Cluster, name: &str) {
    (1..=3).for_each(|node| cluster.start(node, Old));
    cluster.ask_groups(1, "create", &cluster.addresses[..3].join(" "));
    let clients = Clients::start(&cluster.addresses, cluster.directory.path(), [Old, New]);
    clients.await_writes();

    // An old node leads.
    cluster.elect(1);
    cluster.restart(&clients, 2, Stop::Shutdown, New);
    cluster.restart(&clients, 3, Stop::Kill, New);
    cluster.replace(&clients, 1, [2, 4], New);
    cluster.replace(&clients, 1, [3, 5], Old);

    // A new node leads. An old follower catches up from its archive, without a snapshot.
    cluster.elect(4);
    clients.await_writes();
    let [entries_before, snapshot_bytes_before] = cluster.sent(4);
    cluster.restart(&clients, 5, Stop::Kill, Old);
    let [entries, snapshot_bytes] = cluster.sent(4);
    assert!(entries > entries_before, "the archive was not used");
    assert_eq!(snapshot_bytes, snapshot_bytes_before);
    cluster.replace(&clients, 4, [1, 6], Old);
    cluster.replace(&clients, 4, [5, 7], New);

    // A follower and the leader go back, with directories that the new release has created.
    cluster.restart(&clients, 7, Stop::Shutdown, Old);
    cluster.restart(&clients, 4, Stop::Kill, Old);

    // Old leaders are upgraded by a kill and by a shutdown, and the last node under a new one.
    cluster.elect(6);
    cluster.restart(&clients, 6, Stop::Kill, New);
    cluster.elect(7);
    cluster.restart(&clients, 7, Stop::Shutdown, New);
    cluster.elect(6);
    cluster.restart(&clients, 4, Stop::Shutdown, New);

    // Each node has learned the cluster's ID, and reads it again.
    cluster.restart(&clients, 7, Stop::Kill, New);
    for node in [4, 6, 7] {
        let logs = cluster
            .logs
            .iter()
            .map(|it| fs::read_to_string(it).unwrap());
        assert!(
            logs.collect::<String>()
                .contains(&format!("node {node}: the cluster's ID is"))
        );
    }

    let writes = clients.finish(&history_file(name));
    for node in [4, 6, 7] {
        assert_eq!(cluster.ask_groups(node, "local-count", ""), writes);
    }
    cluster.assert_clean_logs();
}
