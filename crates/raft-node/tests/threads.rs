//! What runs on which thread of a node, and what waits for what.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::task::{Context as TaskContext, Wake, Waker};
use std::time::Duration;
use std::{io, thread};

use raft_node::disk::{Disk, Storage, StorageError};
use raft_node::{
    Config, Context, DataDir, Error, Group, Node, QueryFn, SaveFn, SnapshotReader, SnapshotWriter,
    StateMachine, Tcp,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use crate::sim::assert_error;

/// Holds threads until the test opens it, and counts them.
struct Gate {
    arrived: Semaphore,
    is_open: (Mutex<bool>, std::sync::Condvar),
}

impl Gate {
    fn pass(&self) {
        self.arrived.add_permits(1);
        let (is_open, opened) = &self.is_open;
        drop(opened.wait_while(is_open.lock().unwrap(), |is_open| !*is_open));
    }

    async fn await_arrivals(&self, count: u32) {
        self.arrived.acquire_many(count).await.unwrap().forget();
    }

    fn open(&self) {
        *self.is_open.0.lock().unwrap() = true;
        self.is_open.1.notify_all();
    }
}

/// Whether a request waits at the gate. Its own `Deserialize` refuses the value 2.
#[derive(Serialize, Deserialize)]
#[serde(try_from = "u8")]
struct Waits(u8);

impl TryFrom<u8> for Waits {
    type Error = &'static str;

    fn try_from(value: u8) -> Result<Self, Self::Error> {
        (value < 2)
            .then_some(Self(value))
            .ok_or("neither yes nor no")
    }
}

/// A counter. Group 100 has a concurrent reader, the groups above it wait at the gate while they
/// save, and group 99 cannot load.
struct Counter {
    group: u64,
    count: watch::Sender<u64>,
    gate: Arc<Gate>,
}

impl StateMachine for Counter {
    type Command = Waits;
    type Reply = u64;
    type Query = Waits;
    type Answer = u64;

    fn apply(&mut self, waits: Waits, _: &Context) -> io::Result<u64> {
        self.count.send_modify(|count| *count += 1);
        self.query(waits)
    }

    fn query(&self, waits: Waits) -> io::Result<u64> {
        (0..waits.0).for_each(|_| self.gate.pass());
        Ok(*self.count.borrow())
    }

    fn concurrent_reader(&self) -> io::Result<Option<QueryFn<Waits, u64>>> {
        let (count, gate) = (self.count.clone(), self.gate.clone());
        let reader = Self {
            count,
            gate,
            ..*self
        };
        Ok((self.group == 100).then(|| Box::new(move |waits| reader.query(waits)) as _))
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        output.write(&*self.count.borrow())
    }

    fn save_in_background(&self) -> io::Result<Option<SaveFn>> {
        let (count, gate) = (*self.count.borrow(), self.gate.clone());
        let save = move |output: &mut SnapshotWriter<'_>| {
            gate.pass();
            output.write(&count)
        };
        Ok((self.group > 100).then(|| Box::new(save) as _))
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        assert_ne!(self.group, 99, "this group cannot load");
        input
            .read()
            .map(|count| self.count.send_modify(|it| *it = count))
    }

    fn clear(&mut self) -> io::Result<()> {
        self.count.send_replace(0);
        Ok(())
    }
}

/// The gate at which each sync of a log waits, once there is one.
type Hang = Arc<Mutex<Option<Arc<Gate>>>>;

struct Hanging<T>(T, Hang);

impl Disk for Hanging<DataDir> {
    fn log(&self) -> Box<dyn Storage + Send> {
        Box::new(Hanging(self.0.log(), self.1.clone()))
    }

    fn snapshots(&self) -> Box<dyn Storage + Send> {
        self.0.snapshots()
    }

    fn free_bytes(&self) -> u64 {
        self.0.free_bytes()
    }
}

impl Storage for Hanging<Box<dyn Storage + Send>> {
    fn list(&self) -> Result<Vec<String>, StorageError> {
        self.0.list()
    }

    fn len(&self, name: &str) -> Result<u64, StorageError> {
        self.0.len(name)
    }

    fn read(&self, name: &str, offset: u64, bytes: &mut [u8]) -> Result<(), StorageError> {
        self.0.read(name, offset, bytes)
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        self.0.write(name, offset, bytes)
    }

    fn sync(&mut self, name: &str) -> Result<(), StorageError> {
        let gate = self.1.lock().unwrap().clone();
        gate.into_iter().for_each(|gate| gate.pass());
        self.0.sync(name)
    }

    fn remove(&mut self, name: &str) -> Result<(), StorageError> {
        self.0.remove(name)
    }
}

struct Server {
    node: Node<Counter>,
    members: BTreeMap<u64, String>,
    gate: Arc<Gate>,
    hang: Hang,
}

impl Server {
    async fn start(root: &Path, id: u64) -> Self {
        Self::start_with_timeout(root, id, Duration::from_secs(1_000)).await
    }

    async fn start_with_timeout(root: &Path, id: u64, timeout: Duration) -> Self {
        let transport = Tcp::bind("127.0.0.1:0", None).unwrap();
        let address = transport.local_addr().to_string();
        let mut config = Config::new("test", id, &address);
        (config.workers, config.request_timeout) = (2, timeout);
        let (arrived, is_open) = (Semaphore::new(0), Default::default());
        let gate = Arc::new(Gate { arrived, is_open });
        let hang = Hang::default();
        let disk = Hanging(
            DataDir::open(root.join(id.to_string())).unwrap(),
            hang.clone(),
        );
        let shared = gate.clone();
        let open = move |group| {
            let (count, gate) = (watch::Sender::new(0), shared.clone());
            Ok(Counter { group, count, gate })
        };
        let node = match id {
            1 => Node::bootstrap(config, disk, transport, open)
                .await
                .unwrap(),
            _ => Node::join(config, disk, transport, open).await.unwrap(),
        };
        let members = [(id, address)].into();
        Self {
            node,
            members,
            gate,
            hang,
        }
    }

    /// Creates a group, and applies one command.
    async fn group(&self, id: u64) -> Group<Counter> {
        let group = self.node.create_group(id, &self.members).await.unwrap();
        assert_eq!(group.propose(&Waits(0)).await, Ok(1));
        group
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.gate.open();
    }
}

#[tokio::test]
async fn more_slow_groups_than_workers_do_not_block_another_group() {
    let root = tempfile::tempdir().unwrap();
    let (server, mut slow) = (Server::start(root.path(), 1).await, JoinSet::new());
    for id in 1..=6 {
        let group = server.group(id).await;
        slow.spawn(async move {
            match id % 2 {
                0 => group.query(&Waits(1)).await,
                _ => group.propose(&Waits(1)).await,
            }
        });
    }
    server.gate.await_arrivals(6).await;
    assert_eq!(server.group(7).await.query(&Waits(0)).await, Ok(1));
    server.gate.open();
    assert!(slow.join_all().await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn commands_and_queries_pass_a_slow_concurrent_query() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::start(root.path(), 1).await;
    let group = server.group(100).await;
    let others = async {
        server.gate.await_arrivals(1).await;
        assert_eq!(group.propose(&Waits(0)).await, Ok(2));
        assert_eq!(group.query(&Waits(0)).await, Ok(2));
        server.gate.open();
    };
    assert_eq!(tokio::join!(group.query(&Waits(1)), others).0, Ok(2));
}

#[tokio::test]
async fn backups_of_all_groups_use_few_threads_and_block_no_command() {
    let root = tempfile::tempdir().unwrap();
    let (server, mut backups) = (Server::start(root.path(), 1).await, JoinSet::new());
    for id in 101..=112 {
        let (group, path) = (
            server.group(id).await,
            root.path().join(format!("backup-{id}")),
        );
        backups.spawn(async move { group.backup(path).await.unwrap() });
    }
    server.gate.await_arrivals(3).await;
    for id in 101..=112 {
        assert_eq!(server.node.group(id).propose(&Waits(0)).await, Ok(2));
    }
    assert_eq!(server.gate.arrived.available_permits(), 0);
    server.gate.open();
    backups.join_all().await;
}

#[tokio::test]
async fn node_answers_its_peers_and_queries_while_its_disk_hangs() {
    let root = tempfile::tempdir().unwrap();
    let leader = Server::start(root.path(), 1).await;
    let follower = Server::start(root.path(), 2).await;
    let group = leader.group(1).await;
    group.add_member(2, &follower.members[&2]).await.unwrap();
    for _ in 0..20 {
        group.propose(&Waits(0)).await.unwrap();
    }
    *follower.hang.lock().unwrap() = Some(follower.gate.clone());
    let meanwhile = async {
        follower.gate.await_arrivals(1).await;
        // Each of these queries needs the follower's answer to a heartbeat.
        for _ in 0..20 {
            assert_eq!(group.query(&Waits(0)).await, Ok(21));
        }
        follower.gate.open();
    };
    assert_eq!(tokio::join!(group.propose(&Waits(0)), meanwhile).0, Ok(22));
}

#[tokio::test]
async fn group_refuses_a_command_that_cannot_be_decoded() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::start(root.path(), 1).await;
    let group = server.group(1).await;
    assert!(matches!(
        group.propose(&Waits(2)).await,
        Err(Error::Refused(_))
    ));
    assert_eq!(group.propose(&Waits(0)).await, Ok(2));
}

#[tokio::test]
async fn restore_fails_if_the_backup_does_not_load() {
    let root = tempfile::tempdir().unwrap();
    let (server, file) = (
        Server::start(root.path(), 1).await,
        root.path().join("backup"),
    );
    server.group(1).await.backup(&file).await.unwrap();
    assert_error(
        server.node.restore_group(99, &server.members, &file).await,
        "cannot load",
    );
}

struct Unpark(thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[tokio::test]
async fn caller_that_blocks_its_runtime_gets_its_replies() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::start(root.path(), 1).await;
    let group = server.group(1).await;
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let propose = |_| Box::pin(tokio::task::unconstrained(group.propose(&Waits(0))));
    let mut calls = Vec::from_iter((0..100).map(propose));
    loop {
        calls.retain_mut(|call| {
            call.as_mut()
                .poll(&mut TaskContext::from_waker(&waker))
                .is_pending()
        });
        if calls.is_empty() {
            break;
        }
        thread::park();
    }
    assert_eq!(group.query(&Waits(0)).await, Ok(101));
}

#[tokio::test]
async fn shutdown_ends_although_a_query_hangs() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::start_with_timeout(root.path(), 1, Duration::from_secs(2)).await;
    let group = server
        .node
        .create_group(100, &server.members)
        .await
        .unwrap();
    tokio::select! {
        () = server.gate.await_arrivals(1) => {}
        () = async { while group.query(&Waits(1)).await.is_err() {} } => unreachable!(),
    }
    assert_error(server.node.shutdown().await, "does not return");
}
