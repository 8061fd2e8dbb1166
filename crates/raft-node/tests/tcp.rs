//! The tokio adapter, with real files and sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;
use std::{fs, io};

use durable_files::FileLock;
use raft_node::Security;
use raft_node::tls::Tls;
use raft_node::{
    Client, Config, Context, DataDir, Error, Inbox, Node, NodeError, SnapshotReader,
    SnapshotWriter, StateMachine, Tcp, Transport, VALUE_MAX,
};
use tempfile::TempDir;
use test_support::{SECOND_ADDRESS, assert_private, run_with_second_address};
use tokio::task::JoinSet;

use crate::sim::assert_error;

static SLOW_QUERY: Barrier = Barrier::new(2);

/// A counter in a file, whose snapshot is its directory.
struct Counter(PathBuf);

impl Counter {
    fn get(&self) -> io::Result<u64> {
        Ok(fs::metadata(self.0.join("data/count")).map_or(0, |file| file.len()))
    }
}

impl StateMachine for Counter {
    type Command = String;
    type Reply = u64;
    type Query = String;
    type Answer = u64;

    fn apply(&mut self, _: String, _: &Context) -> io::Result<u64> {
        fs::create_dir_all(self.0.join("data"))?;
        io::Write::write_all(
            &mut fs::File::options()
                .create(true)
                .append(true)
                .open(self.0.join("data/count"))?,
            b"1",
        )?;
        self.get()
    }

    fn query(&self, query: String) -> io::Result<u64> {
        assert_ne!(query, "panic");
        if query == "slow" {
            SLOW_QUERY.wait();
            SLOW_QUERY.wait();
        }
        self.get()
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        output.write_directory(&self.0)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        input.read_directory(&self.0)
    }

    fn clear(&mut self) -> io::Result<()> {
        fs::create_dir_all(self.0.join("data"))?;
        fs::remove_dir_all(self.0.join("data"))
    }

    fn digest(&self) -> io::Result<Option<u64>> {
        self.get().map(Some)
    }
}

async fn start(root: &Path, id: u64, address: &str, transport: impl Transport) -> Node<Counter> {
    let (mut config, directory) = (Config::new("test", id, address), root.join(id.to_string()));
    (config.segment_bytes, config.request_timeout) = (1 << 16, Duration::from_secs(60));
    let disk = DataDir::open(&directory).unwrap();
    let is_founder = id == 1 && !disk.has_log();
    let open = move |group: u64| Ok(Counter(directory.join(group.to_string())));
    match is_founder {
        true => Node::bootstrap(config, disk, transport, open)
            .await
            .unwrap(),
        false => Node::join(config, disk, transport, open).await.unwrap(),
    }
}

async fn cluster(
    root: &Path,
    count: u64,
    tls: Option<&Tls>,
) -> (Vec<Node<Counter>>, BTreeMap<u64, String>) {
    let (mut nodes, mut members) = (Vec::new(), BTreeMap::new());
    for id in 1..=count {
        let transport = Tcp::bind("127.0.0.1:0", tls.cloned()).unwrap();
        members.insert(id, transport.local_addr().to_string());
        nodes.push(start(root, id, &members[&id], transport).await);
    }
    nodes[0].create_group(1, &members).await.unwrap();
    (nodes, members)
}

fn credentials(directory: &TempDir) -> Tls {
    let directory = directory.path().join("credentials");
    tcp_mesh::issue_credentials(&directory).unwrap();
    Tls::from_directory(&directory).unwrap()
}

#[tokio::test]
async fn node_and_client_pick_up_renewed_certificates_without_a_restart() {
    let [root, theirs] = [(); 2].map(|()| TempDir::new().unwrap());
    let (of_node, of_client) = (credentials(&root), credentials(&theirs));
    let (_nodes, members) = cluster(root.path(), 1, Some(&of_node)).await;
    let client = || Client::<Counter>::new("test", members.values(), Some(of_client.clone()));
    let stranger = client().with_retry_timeout(Duration::ZERO);
    assert_error(stranger.query(1, &String::new()).await, "certificate");
    for name in ["ca.crt", "tls.crt", "tls.key"] {
        let file = Path::new("credentials").join(name);
        fs::copy(theirs.path().join(&file), root.path().join(&file)).unwrap();
    }
    assert_eq!(client().propose(1, &String::new()).await, Ok(1));
}

#[tokio::test]
async fn concurrent_commands_are_applied_once_across_a_crash_of_the_leader() {
    let root = TempDir::new().unwrap();
    let tls = credentials(&root);
    let (mut nodes, members) = cluster(root.path(), 3, Some(&tls)).await;
    let (client, mut tasks) = (
        Client::<Counter>::new("test", members.values(), Some(tls)),
        JoinSet::new(),
    );
    let mut leadership = nodes[1].group(1).leadership().await.unwrap();
    let mut replies = BTreeSet::new();
    for count in 1..=500 {
        let client = client.clone();
        tasks.spawn(async move { client.propose(1, &String::new()).await.unwrap() });
        if count > 50 {
            replies.insert(tasks.join_next().await.unwrap().unwrap());
        }
        if count == 200 {
            nodes.remove(0);
        }
    }
    replies.extend(tasks.join_all().await);
    assert!(replies.into_iter().eq(1..=500));
    leadership.wait_for(|it| it.leader > Some(1)).await.unwrap();
    assert_eq!(
        client.propose(1, &"x".repeat(VALUE_MAX - 100)).await,
        Ok(501)
    );
    assert_error(
        client.propose(1, &"x".repeat(VALUE_MAX)).await,
        "exceeds the limit",
    );
}

#[tokio::test]
async fn wrong_tls_or_cluster_name_is_refused_with_the_cause() {
    let [root, theirs] = [(); 2].map(|()| TempDir::new().unwrap());
    let tls = credentials(&root);
    let (_nodes, members) = cluster(root.path(), 1, Some(&tls)).await;
    for (name, tls, cause) in [
        ("test", None, "TLS"),
        ("test", Some(credentials(&theirs)), "certificate"),
        ("other", Some(tls), "cluster \"test\""),
    ] {
        let client =
            Client::<Counter>::new(name, members.values(), tls).with_retry_timeout(Duration::ZERO);
        assert_error(client.query(1, &String::new()).await, cause);
    }
    assert_error(DataDir::open(root.path().join("1")), "another node");
}

#[test]
fn second_address_needs_credentials_and_state_is_private() {
    #[tokio::main(flavor = "current_thread")]
    async fn check() {
        let address = format!("{SECOND_ADDRESS}:7000");
        for address in [&address, "0.0.0.0:7000"] {
            assert_error(Tcp::bind(address, None), "`cluster-credentials ");
        }
        let [root, theirs] = [(); 2].map(|()| TempDir::new().unwrap());
        let ours = Security::Tls(credentials(&root));
        let transport = Tcp::bind(&address, ours.clone()).unwrap();
        let node = start(root.path(), 1, &address, transport).await;
        let members = BTreeMap::from([(1, address.clone())]);
        let group = node.create_group(1, &members).await.unwrap();
        for (security, cause) in [
            (Security::Loopback, "`cluster-credentials "),
            (Security::Insecure, "only one side uses TLS"),
            (Security::Tls(credentials(&theirs)), "of another cluster"),
        ] {
            let client = Client::<Counter>::new("test", [&address], security);
            let client = client.with_retry_timeout(Duration::ZERO);
            assert_error(client.propose(1, &String::new()).await, cause);
        }
        // Nothing listens there, so only a check before the connection gives this error.
        let closed = Client::<Counter>::new("test", [format!("{SECOND_ADDRESS}:7001")], None);
        let refusal = closed.propose(1, &String::new()).await;
        assert!(matches!(refusal, Err(Error::Refused(_))), "{refusal:?}");
        let client = Client::<Counter>::new("test", [&address], ours);
        assert_eq!(client.propose(1, &String::new()).await, Ok(1));

        group.snapshot().await.unwrap();
        group.backup(root.path().join("1/backup")).await.unwrap();
        node.shutdown().await.unwrap();
        for name in ["1/log", "1/snapshots", "1/backup"] {
            assert_private(&root.path().join(name));
        }
    }
    run_with_second_address(check);
}

/// Simulates a node on another NFS client, which holds only the lock on the lock file.
#[test]
fn data_dir_lock_works_across_nfs_hosts() {
    let root = tempfile::tempdir().unwrap();
    let other_host = || FileLock::try_acquire(&root.path().join("log/raft-node.lock"));
    let disk = DataDir::open(&root).unwrap();
    other_host().unwrap_err();
    drop(disk);
    let _held = other_host().unwrap();
    assert_error(DataDir::open(&root), "another node");
}

async fn bootstrap(directory: &Path) -> (Node<Counter>, String) {
    let transport = Tcp::bind("127.0.0.1:0", None).unwrap();
    let address = transport.local_addr().to_string();
    let disk = DataDir::open(directory).unwrap();
    let engine = directory.join("engine");
    let open = move |_| Ok(Counter(engine.clone()));
    let config = Config::new("test", 1, &address);
    let node = Node::bootstrap(config, disk, transport, open);
    let node = node.await.unwrap();
    let members = [(1, address.clone())].into();
    node.create_group(1, &members).await.unwrap();
    (node, address)
}

#[tokio::test]
async fn client_stays_with_its_cluster() {
    let [one, other] = [(); 2].map(|()| TempDir::new().unwrap());
    let (one, other) = tokio::join!(bootstrap(one.path()), bootstrap(other.path()));
    let addresses = [&one.1, &other.1];
    let client = Client::<Counter>::new("test", addresses, None);
    assert_eq!(client.propose(1, &String::new()).await, Ok(1));
    one.0.shutdown().await.unwrap();
    let client = client.with_retry_timeout(Duration::from_secs(3));
    let group = other.0.group(1);
    assert_eq!(group.query(&String::new()).await, Ok(0));
    let nothing = String::new();
    let (write, read) = tokio::join!(client.propose(1, &nothing), client.query(1, &nothing));
    assert_error(write, "does not belong to cluster");
    assert_error(read, "does not belong to cluster");
    assert_eq!(group.query(&String::new()).await, Ok(0));
}

#[tokio::test]
async fn copied_directory_is_refused_until_the_operator_accepts_it() {
    let root = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let [first, renamed, copy] = ["first", "renamed", "copy"].map(|name| root.path().join(name));
    let copy_files = |from: &Path, to: &Path| {
        let mut command = std::process::Command::new("cp");
        assert!(
            command
                .arg("-aT")
                .args([from, to])
                .status()
                .unwrap()
                .success()
        );
    };
    let reopen = async |directory: &Path| {
        let config = Config::new("test", 1, "a");
        let disk = DataDir::open(directory).unwrap();
        let engine = directory.join("engine");
        let open = move |_| Ok(Counter(engine.clone()));
        let node = Node::reopen(config, disk, InProcess("a", Arc::default()), open).await?;
        node.group(1).propose(&String::new()).await.unwrap();
        node.shutdown().await.unwrap();
        Ok::<_, NodeError>(())
    };
    let (node, _) = bootstrap(&first).await;
    node.group(1).propose(&String::new()).await.unwrap();
    let mark = || fs::read(first.join("log/original")).unwrap();
    let earlier = mark();
    while mark() == earlier {
        node.group(1).propose(&String::new()).await.unwrap();
    }
    node.shutdown().await.unwrap();
    copy_files(&first, &copy);
    fs::rename(&first, &renamed).unwrap();
    reopen(&renamed).await.unwrap();
    for _ in 0..2 {
        assert_error(reopen(&copy).await, "is a copy");
    }
    copy_files(&copy, &renamed);
    assert_error(reopen(&renamed).await, "is a copy");
    fs::remove_file(copy.join("log/original")).unwrap();
    reopen(&copy).await.unwrap();

    let linked = root.path().join("linked");
    let mut link = std::process::Command::new("cp");
    link.arg("-al").args([&copy, &linked]);
    assert!(link.status().unwrap().success());
    reopen(&copy).await.unwrap();
    assert_error(reopen(&linked).await, "is a copy");
}

#[tokio::test]
async fn node_stops_when_its_segments_are_deleted() {
    let root = tempfile::tempdir().unwrap();
    let (node, _) = bootstrap(root.path()).await;
    node.group(1).propose(&String::new()).await.unwrap();
    for entry in fs::read_dir(root.path().join("log")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|suffix| suffix == "log") {
            fs::remove_file(path).unwrap();
        }
    }
    while node.group(1).propose(&String::new()).await.is_ok() {}
    let error = node.stopped().await.unwrap_err();
    assert!(format!("{error:?}").contains("NotFound"), "{error:?}");
}

#[tokio::test]
async fn blocked_or_panicking_query_does_not_stall_other_requests() {
    let root = tempfile::tempdir().unwrap();
    let (nodes, members) = cluster(root.path(), 1, None).await;
    let (slow, other) = (
        nodes[0].group(1),
        nodes[0].create_group(2, &members).await.unwrap(),
    );
    let slow = tokio::spawn(async move { slow.query(&"slow".to_owned()).await });
    tokio::task::spawn_blocking(|| SLOW_QUERY.wait())
        .await
        .unwrap();
    assert_error(other.query(&"panic".to_owned()).await, "panic");
    assert_eq!(other.propose(&String::new()).await, Ok(1));
    SLOW_QUERY.wait();
    assert_eq!(slow.await.unwrap(), Ok(0));
}

struct InProcess(&'static str, Arc<Mutex<BTreeMap<&'static str, Inbox>>>);

impl Transport for InProcess {
    fn start(&mut self, inbox: Inbox) -> io::Result<()> {
        self.1.lock().unwrap().insert(self.0, inbox);
        Ok(())
    }

    fn send(&mut self, address: &str, packet: Vec<u8>) {
        self.1.lock().unwrap()[address].deliver(packet);
    }
}

#[tokio::test]
async fn file_backed_group_can_be_restored_and_moved_over_a_custom_transport() {
    let (root, network, none) = (tempfile::tempdir().unwrap(), Arc::default(), String::new());
    let start = |id, name| start(root.path(), id, name, InProcess(name, Arc::clone(&network)));
    let (first, second) = (start(1, "a").await, start(2, "b").await);
    let (members, file) = ([(1, "a".to_owned())].into(), root.path().join("backup"));
    let original = first.create_group(1, &members).await.unwrap();
    original.propose(&none).await.unwrap();
    original.backup(&file).await.unwrap();
    original.delete().await.unwrap();

    let restored = first.restore_group(2, &members, &file).await.unwrap();
    restored.move_member(1, 2, "b").await.unwrap();
    assert_eq!(second.group(2).propose(&none).await, Ok(2));
    second.shutdown().await.unwrap();
    assert_error(second.groups().await, "stopped");
    assert_eq!(start(2, "b").await.group(2).query(&none).await, Ok(2));
}

#[tokio::test]
async fn client_changes_members_and_sees_the_status_and_a_member_lends_its_engine() {
    let root = tempfile::tempdir().unwrap();
    let (nodes, members) = cluster(root.path(), 2, None).await;
    let client = Client::<Counter>::new("test", members.values().rev(), None);
    assert_eq!(client.propose(1, &String::new()).await, Ok(1));
    client.add_learner(1, 2, &members[&2]).await.unwrap();
    let status = client.status(1).await.unwrap();
    assert_eq!((status.node, status.learners), (1, [2].into()));
    assert_eq!(status.addresses, members);

    let group = nodes[1].group(1);
    assert_eq!(group.read_engine(Counter::get).await.unwrap().unwrap(), 1);
    assert_error(group.read_engine::<()>(|_| panic!("a bug")).await, "a bug");
    assert_eq!(group.query(&String::new()).await, Ok(1));
}

#[tokio::test]
async fn client_works_from_any_thread_and_any_runtime() {
    let root = tempfile::tempdir().unwrap();
    let (_nodes, members) = cluster(root.path(), 1, None).await;
    let client = Client::<Counter>::new("test", members.values(), None);
    let use_client = move || {
        // The first runtime stands still while the second uses the client.
        let builder = || tokio::runtime::Builder::new_current_thread().build();
        let runtimes = [(); 2].map(|()| builder().unwrap());
        for (count, runtime) in (1..).zip(&runtimes) {
            assert_eq!(
                runtime.block_on(client.propose(1, &String::new())),
                Ok(count)
            );
        }
        let client = client.blocking();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| client.propose_once(1, "shared", &String::new()).unwrap());
            }
        });
        runtimes[0].block_on(async { client.query(1, &String::new()) })
    };
    assert_eq!(
        tokio::task::spawn_blocking(use_client).await.unwrap(),
        Ok(3)
    );
}

#[tokio::test]
async fn waiting_query_runs_again_only_after_a_change() {
    let root = tempfile::tempdir().unwrap();
    let (nodes, members) = cluster(root.path(), 2, None).await;
    let client = Client::<Counter>::new("test", members.values().rev(), None);
    let nothing = String::new();
    let (answers, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let is_wanted = |count: &u64| answers.send(*count).is_ok() && *count == 3;
    let write = async {
        for count in 0..3 {
            while seen.recv().await != Some(count) {}
            nodes[0].group(1).propose(&nothing).await.unwrap();
        }
    };
    let wait = client.wait_for(1, &nothing, Duration::MAX, is_wanted);
    assert_eq!(tokio::join!(wait, write).0, Ok(Some(3)));

    let mut queries = 0;
    let never = |_: &u64| {
        queries += 1;
        false
    };
    let group = nodes[1].group(1);
    let timeout = Duration::from_millis(300);
    assert_eq!(group.wait_for(&nothing, timeout, never).await, Ok(None));
    assert!(queries < 10, "{queries}");

    // Without a quorum, the requests themselves would be retried for a minute.
    nodes[0].shutdown().await.unwrap();
    let (remote, local) = tokio::join!(
        client.wait_for(1, &nothing, timeout, |_| true),
        group.wait_for(&nothing, timeout, |_| true)
    );
    assert_error(remote, "before the wait has ended");
    assert_error(local, "before the wait has ended");
}

/// Runs in a process of its own, because it lowers the limit of open files.
#[test]
fn node_survives_engines_and_an_application_that_take_all_descriptors() {
    use rustix::process::{Resource, getrlimit, setrlimit};

    #[tokio::main(flavor = "current_thread")]
    async fn check() {
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = Some(128);
        setrlimit(Resource::Nofile, limit).unwrap();
        let root = tempfile::tempdir().unwrap();
        let transport = Tcp::bind("127.0.0.1:0", None).unwrap();
        let members = BTreeMap::from([(1, transport.local_addr().to_string())]);
        let mut config = Config::new("test", 1, &members[&1]);
        config.segment_bytes = 4 << 10;
        let files = Arc::new(Mutex::new(Vec::new()));
        let open = {
            let files = files.clone();
            let directory = root.path().to_owned();
            move |group: u64| {
                let file = fs::File::open(&directory)?;
                files.lock().unwrap().push(file);
                Ok(Counter(directory.join(group.to_string())))
            }
        };
        let disk = DataDir::open(&root).unwrap();
        let node = Node::bootstrap(config, disk, transport, open)
            .await
            .unwrap();
        let first = node.create_group(1, &members).await.unwrap();
        first.propose(&String::new()).await.unwrap();
        for group in 2..100 {
            node.create_group(group, &members).await.unwrap();
        }
        let last = node.group(99);
        while last.status().await.unwrap().outage.is_none() {
            tokio::task::yield_now().await;
        }
        let outage = last.status().await.unwrap().outage.unwrap();
        assert!(outage.contains("raise the limit of open files"), "{outage}");
        let large = "x".repeat(50_000);
        for count in 2..10 {
            assert_eq!(first.propose(&large).await, Ok(count));
        }

        // These entries begin new segments, and do not reach a state machine.
        let taken = Vec::from_iter(std::iter::from_fn(|| fs::File::open("/").ok()));
        for group in 100..250 {
            node.create_group(group, &members).await.unwrap();
        }
        drop(taken);
        assert_eq!(first.query(&String::new()).await, Ok(9));
    }

    if std::env::var_os("RAFT_NODE_TEST_CHILD").is_some() {
        return check();
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]);
    let output = child.env("RAFT_NODE_TEST_CHILD", "1").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"));
}
