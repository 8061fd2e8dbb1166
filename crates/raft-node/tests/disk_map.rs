//! The map on disk: against a model, on a node, and with damage.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use proptest::prelude::*;
use raft_node::{
    Client, Config, Context, DataDir, DiskMap, Node, Rows, Service, StateMachine, Tcp,
};
use serde_bytes::ByteBuf;

use crate::sim::assert_error;

/// Sets a key or deletes it, and replies with its old value.
struct Store;

impl Service for Store {
    type Command = (String, Option<ByteBuf>);
    type Reply = Option<ByteBuf>;
    type Query = ();
    type Answer = u64;

    fn apply(
        rows: &mut Rows<'_>,
        (key, value): Self::Command,
        _: &Context,
    ) -> io::Result<Self::Reply> {
        let old = rows.get(&key)?;
        match value {
            Some(value) => rows.insert(key, value)?,
            None => drop(rows.remove(key)?),
        }
        Ok(old.map(ByteBuf::from))
    }

    fn query(rows: &Rows<'_>, (): (), _: &Context) -> io::Result<u64> {
        Ok(rows.len())
    }
}

type Map = DiskMap<Store>;

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(vec![0, 1, 255]), 0..3)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn rows_and_digest_follow_a_model(
        changes in prop::collection::vec((key(), prop::option::of(key())), 0..40),
        prefix in key(),
    ) {
        let root = tempfile::tempdir().unwrap();
        let mut model = BTreeMap::new();
        let mut map = Map::open(root.path().join("changed")).unwrap();
        let change = |rows: &mut Rows<'_>| {
            for (key, value) in &changes {
                match value {
                    Some(value) => rows.insert(key, value).map(|()| model.insert(key.clone(), value.clone()))?,
                    None => rows.remove(key).map(|_| model.remove(key))?,
                };
            }
            Ok(())
        };
        map.update(change).unwrap();
        drop(map);
        let map = Map::open(root.path().join("changed")).unwrap();
        let rows = map.rows().unwrap();
        let found: io::Result<Vec<_>> = rows.with_prefix(&prefix).unwrap().collect();
        let expected = model.clone().into_iter().filter(|(key, _)| key.starts_with(&prefix));
        prop_assert_eq!(found.unwrap(), Vec::from_iter(expected));
        prop_assert_eq!(rows.len(), model.len() as u64);

        let mut fresh = Map::open(root.path().join("fresh")).unwrap();
        fresh.update(|rows| model.iter().try_for_each(|(key, value)| rows.insert(key, value))).unwrap();
        prop_assert_eq!(fresh.digest().unwrap(), map.digest().unwrap());
        fresh.update(|rows| rows.insert("other", "")).unwrap();
        prop_assert_ne!(fresh.digest().unwrap(), map.digest().unwrap());
    }
}

#[test]
fn damaged_value_or_foreign_file_is_an_error() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("map");
    let mut map = Map::open(&path).unwrap();
    map.update(|rows| rows.insert("key", "needle")).unwrap();
    assert_error(Map::open(&path), "map");
    drop(map);
    test_support::assert_private(&path);
    let mut bytes = fs::read(&path).unwrap();
    while let Some(at) = bytes.windows(6).position(|it| it == b"needle") {
        bytes[at] ^= 1;
    }
    fs::write(&path, bytes).unwrap();
    let value = Map::open(&path).and_then(|map| map.rows()?.get("key"));
    assert_error(value, "damaged");

    fs::write(&path, "a user's text").unwrap();
    Map::open(&path).unwrap_err();
    assert_eq!(fs::read(&path).unwrap(), b"a user's text");
}

async fn start(root: &Path, id: u64) -> (Node<Map>, String) {
    let transport = Tcp::bind("127.0.0.1:0", None).unwrap();
    let address = transport.local_addr().to_string();
    let mut config = Config::new("test", id, &address);
    config.snapshot_bytes = 100_000;
    let directory = root.join(id.to_string());
    let disk = DataDir::open(&directory).unwrap();
    let is_founder = id == 1 && !disk.has_log();
    let open = move |group| Map::open(directory.join(format!("{group}.map")));
    let node = match is_founder {
        true => Node::bootstrap(config, disk, transport, open).await,
        false => Node::join(config, disk, transport, open).await,
    };
    (node.unwrap(), address)
}

#[tokio::test]
async fn map_is_reopened_moved_and_restored_and_keeps_nothing_of_departed_clients() {
    let root = tempfile::tempdir().unwrap();
    let (node, address) = start(root.path(), 1).await;
    let group = node.create_group(1, &[(1, address)].into()).await.unwrap();
    let job = Some(ByteBuf::from(vec![7; 100_000]));
    for key in 0..31 {
        group
            .propose(&(key.to_string(), job.clone()))
            .await
            .unwrap();
    }
    let applied = group.status().await.unwrap().applied;
    group.snapshot().await.unwrap();
    assert!(group.status().await.unwrap().snapshot >= applied);
    node.shutdown().await.unwrap();
    // The only file is the log's marker.
    assert_eq!(
        fs::read_dir(root.path().join("1/snapshots"))
            .unwrap()
            .count(),
        1
    );

    let (first, _) = start(root.path(), 1).await;
    let (second, address) = start(root.path(), 2).await;
    first.group(1).move_member(1, 2, &address).await.unwrap();
    for key in 0..30 {
        let worker = Client::<Map>::new("test", [&address], None);
        assert_eq!(
            worker.propose(1, &(key.to_string(), None)).await,
            Ok(job.clone())
        );
    }
    let file = root.path().join("backup");
    let client = Client::<Map>::new("test", [&address], None);
    client.backup(1, &file).await.unwrap();
    // The last release may still be on its way.
    let bytes = fs::metadata(&file).unwrap().len();
    assert!(bytes < 350_000, "{bytes}");

    let members = [(2, address)].into();
    let restored = second.restore_group(2, &members, &file).await.unwrap();
    assert_eq!(restored.propose(&("30".to_owned(), None)).await, Ok(job));
    assert_eq!(restored.query(&()).await, Ok(0));
}
