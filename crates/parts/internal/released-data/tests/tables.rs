//! Three data directories of `raft-node` with a group for each kind of engine, and backups. Node 1
//! was shut down, and the others crashed. The files `*.rows` hold the expected values.

mod engine;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use raft_node::{DataDir, Error, Group, GroupId, NodeId, backup};

use crate::archive::{Unpacked, unpack, unpack_all};
use crate::raft_nodes::{Cluster, Service, Start, run_with_repairs, run_without_repairs};
use engine::{Command, FILES, PERSISTS, Reply, Rows, RowsAfter, SUMS, Table};

/// This only ends a test that hangs.
const TIMEOUT: Duration = Duration::from_secs(120);
const ARCHIVE: &str = "1c9822df/node.tar.xz";

const SERVICE: Service<Table> = Service {
    name: "zv",
    open: Table::open,
    configure: |config| {
        config.segment_bytes = 256 << 10;
        config.snapshot_bytes = 256 << 10;
        config.digest_interval = Duration::from_secs(1);
    },
};

/// This group and its variants have a snapshot or a checkpoint, and later entries in the log.
const PLAIN: GroupId = 8;
/// It has only its log.
const YOUNG: GroupId = 16;
/// It began as the backup of `PLAIN`.
const RESTORED: GroupId = 24;
/// Node 3 was removed from it, and node 2 is a learner.
const SHRUNK: GroupId = 32;
const DELETED: GroupId = 40;
const ON_ALL_NODES: [GroupId; 6] = [
    PLAIN,
    PLAIN | PERSISTS,
    PLAIN | PERSISTS | SUMS,
    PLAIN | FILES,
    YOUNG,
    RESTORED,
];
const BACKED_UP: [GroupId; 3] = [PLAIN, PLAIN | PERSISTS | SUMS, PLAIN | FILES];
/// The ID of a node with an empty directory.
const SPARE: NodeId = 4;

#[test]
fn directories_open() {
    run_without_repairs(assert_directories_open(&unpack_all(ARCHIVE)));
}

#[test]
fn engines_are_rebuilt_without_their_files() {
    let data = unpack_all(ARCHIVE);
    for name in data.names("2") {
        if name.contains(".sqlite") {
            fs::remove_file(data.path("2").join(name)).unwrap();
        }
    }
    run_with_repairs(assert_directories_open(&data));
}

#[test]
fn groups_move_to_a_new_node() {
    let data = unpack_all(ARCHIVE);
    run_without_repairs(async {
        let cluster = reopen(&data).await;
        let mut values = 0;
        for id in ON_ALL_NODES.into_iter().chain([SHRUNK]) {
            let group = cluster.nodes[&2].group(id);
            let address = &cluster.members[&SPARE];
            group.move_member(1, SPARE, address).await.unwrap();
            let rows = expected_rows(&data, &id.to_string());
            values += assert_replicas(&cluster, id, &[SPARE], &rows).await;
        }
        assert_eq!(values, 2208);
        assert_history_is_remembered(&cluster).await;
        cluster.shut_down().await;
    });
}

#[test]
fn backups_are_restored() {
    let data = unpack(ARCHIVE, &["8.backup", "11.backup", "12.backup"]);
    let backups = BACKED_UP.map(|group| Backup {
        group,
        path: data.path(format!("{group}.backup")),
        rows: expected_rows(&data, &format!("{group}.backup")),
    });
    run_without_repairs(async { assert_eq!(restore(&data, &backups).await, 3609) });
}

#[test]
fn crashed_node_is_recovered_as_a_new_cluster() {
    let data = unpack_all(ARCHIVE);
    run_without_repairs(async {
        let backups = ON_ALL_NODES.map(|group| {
            let path = data.path(format!("{group}.recovered"));
            let survivor = DataDir::open(data.path("2")).unwrap();
            backup::recover(survivor, group, SERVICE.opener(data.path("2")), &path).unwrap();
            let rows = expected_rows(&data, &group.to_string());
            Backup { group, path, rows }
        });
        assert_eq!(restore(&data, &backups).await, 6492);
    });
}

async fn reopen(data: &Unpacked) -> Cluster<Table> {
    let mut starts = BTreeMap::from([1, 2, 3].map(|id| (id, Start::Reopen)));
    starts.insert(SPARE, Start::Join);
    SERVICE.start(data.root(), starts).await
}

async fn assert_directories_open(data: &Unpacked) {
    let cluster = reopen(data).await;
    let mut values = 0;
    for id in ON_ALL_NODES {
        let rows = expected_rows(data, &id.to_string());
        values += assert_replicas(&cluster, id, &[1, 2, 3], &rows).await;
    }
    let rows = expected_rows(data, &SHRUNK.to_string());
    values += assert_replicas(&cluster, SHRUNK, &[1, 2], &rows).await;
    assert_eq!(values, 6580);
    assert_history_is_remembered(&cluster).await;
    cluster.shut_down().await;
}

/// The start-up code of a service repeats its calls of `create_group`. They must not bring back a
/// deleted group or a removed member.
async fn assert_history_is_remembered(cluster: &Cluster<Table>) {
    let mut members = cluster.members.clone();
    members.remove(&SPARE);
    let create = |node: NodeId, group| cluster.nodes[&node].create_group(group, &members);
    create(2, PLAIN).await.unwrap();
    for node in 1..=3 {
        let result = create(node, DELETED).await;
        assert!(matches!(result, Err(Error::Refused(_))), "{result:?}");
    }
    let result = create(3, SHRUNK).await;
    assert!(matches!(result, Err(Error::Refused(_))), "{result:?}");
    let status = cluster.nodes[&2].group(SHRUNK).status().await.unwrap();
    assert_eq!(status.voters.len(), 1, "{status:?}");
    assert_eq!(Vec::from_iter(status.learners), [2]);
}

struct Backup {
    group: GroupId,
    path: PathBuf,
    rows: Rows,
}

/// Restores the backups on three new nodes, and returns the number of values that it has compared.
async fn restore(data: &Unpacked, backups: &[Backup]) -> usize {
    let starts = [(5, Start::Bootstrap), (6, Start::Join), (7, Start::Join)];
    let cluster = SERVICE.start(&data.path("new"), starts.into()).await;
    let mut values = 0;
    for Backup { group, path, rows } in backups {
        let restored = cluster.nodes[&5].restore_group(*group, &cluster.members, path);
        restored.await.unwrap();
        values += assert_replicas(&cluster, *group, &[5, 6, 7], rows).await;
    }
    cluster.shut_down().await;
    values
}

fn expected_rows(data: &Unpacked, name: &str) -> Rows {
    let mut rows = Rows::new();
    for line in data.text(&format!("{name}.rows")).lines() {
        let (key, value) = line.split_once('\t').unwrap();
        rows.insert(key.into(), value.into());
    }
    rows
}

/// Compares the own rows of each replica, and then writes once more. Returns the number of values.
async fn assert_replicas(
    cluster: &Cluster<Table>,
    id: GroupId,
    nodes: &[NodeId],
    expected: &Rows,
) -> usize {
    let mut values = 0;
    for node in nodes {
        let replica = cluster.nodes[node].group(id);
        let found = read_replica(&replica).await;
        let mut keys = found.keys().chain(expected.keys());
        let differing = keys.find(|key| found.get(*key) != expected.get(*key));
        assert_eq!(differing, None, "group {id} on node {node}");
        let status = replica.status().await.unwrap();
        assert_eq!(status.outage, None, "{status:?}");
        assert_eq!(status.version, 1, "{status:?}");
        values += found.len();
    }
    assert_takes_commands(&cluster.nodes[&nodes[0]].group(id), expected).await;
    values
}

async fn read_replica(replica: &Group<Table>) -> Rows {
    // A member of a new group hears of it a little later.
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error @ Error::NoGroup(_)) = replica.status().await {
        assert!(Instant::now() < deadline, "{error}");
    }
    replica.read_index().await.unwrap();
    let mut rows = Rows::new();
    loop {
        let last_key = rows.keys().next_back().cloned().unwrap_or_default();
        let page = replica.query_stale(&RowsAfter(last_key)).await.unwrap();
        if page.is_empty() {
            return rows;
        }
        rows.extend(page);
    }
}

/// A new command is applied once, and its index exceeds all stored ones.
async fn assert_takes_commands(group: &Group<Table>, rows: &Rows) {
    let append = Command::Append {
        key: "list".into(),
        value: "!".into(),
    };
    let length = Reply::Length(rows["list"].len() as u64 + 1);
    assert_eq!(group.propose(&append).await.unwrap(), length);

    let stamp = Command::Stamp { key: "last".into() };
    let Reply::Text(new_stamp) = group.propose(&stamp).await.unwrap() else {
        panic!("the reply is no stamp");
    };
    let index = |stamp: &str| stamp.split('/').next().unwrap().parse::<u64>().unwrap();
    for (key, stamp) in rows {
        if key.starts_with("stamp") {
            assert!(index(stamp) < index(&new_stamp), "{stamp}, {new_stamp}");
        }
    }
}
