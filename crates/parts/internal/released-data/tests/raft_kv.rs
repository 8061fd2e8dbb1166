//! The data directories and a backup of `raft-kv` on `raft-server`. The digests are those of the
//! output of its command `get`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raft_kv::directory::STATE;
use raft_kv::source::Source;
use raft_kv::store::{GROUP, Operation, Store};
use raft_node::DataDir;
use raft_server_reader::Directory;
use tempfile::TempDir;

use crate::archive::{unpack, unpack_all};
use crate::output::assert_output;
use crate::raft_nodes::{Service, Start, run_without_repairs};

type Values = BTreeMap<String, String>;

/// These directories have neither an ID of their own nor the cluster's.
#[test]
fn directories_without_ids() {
    let data = unpack_all("df08319/kv.tar.xz");
    let values = import("raft-kv", &servers(data.root()));
    assert_eq!(values["colour"], "blue");
    for number in 1..=40 {
        assert_eq!(values[&format!("key-{number}")], format!("value-{number}"));
    }
    assert_eq!(values["big-30"].len(), 60_000);
}

#[test]
fn directories_with_deleted_keys() {
    let data = unpack("d2886ffd/data.tar.xz", &["kv"]);
    let values = import("raft-kv", &servers(&data.path("kv")));
    let output = lines(&values, &["colour", "last", "key-7", "key-30", "big"]);
    assert_output(&output, "red, then none", "ef53c09f3ac06844");
    assert_eq!(values.get("gone"), None);
}

#[test]
fn directories_of_a_named_cluster() {
    let data = unpack("7fb4af55/data.tar.xz", &["kv"]);
    let values = import("shop", &servers(&data.path("kv")));
    let output = lines(&values, &["tea", "jam", "big"]);
    assert_output(&output, "green, then black", "35daf335bf1a0d8a");
    assert_eq!(values.get("gone"), None);
}

#[test]
fn directories_of_killed_servers() {
    let data = unpack("d621f630/data.tar.xz", &["kv/"]);
    let values = import("raft-kv", &servers(&data.path("kv")));
    assert_eq!(values["colour"], "blue, then green");
    assert_eq!(values["key-20"], "value-20");
    assert_eq!(values.get("key-7"), None);
}

#[test]
fn online_backup() {
    let data = unpack("d621f630/data.tar.xz", &["kv.backup"]);
    let values = import("raft-kv", &[data.path("kv.backup")]);
    let numbered = values.keys().filter(|key| key.starts_with("key-"));
    assert_eq!(numbered.count(), 20);
    assert_eq!(values["colour"], "blue");
}

fn servers(root: &Path) -> [PathBuf; 3] {
    ["1", "2", "3"].map(|id| root.join(id))
}

fn lines(values: &Values, keys: &[&str]) -> String {
    keys.iter()
        .map(|key| format!("{}\n", values[*key]))
        .collect()
}

/// Imports the directories, and returns the values of a server that has run on the result.
fn import(name: &'static str, directories: &[PathBuf]) -> Values {
    let refusal = DataDir::open(&directories[0]).unwrap_err().to_string();
    assert!(refusal.contains("raft-kv import"), "{refusal}");

    let work = TempDir::new().unwrap();
    let old = Directory::open_latest(directories).unwrap();
    let source = Source::import(&old, work.path()).unwrap();
    assert_eq!(source.owner.cluster, name);
    let id = source.owner.server;
    let data = work.path().join(id.to_string());
    std::fs::rename(source.found_cluster(&source.owner).unwrap(), &data).unwrap();

    let service = Service {
        name,
        open: |directory, _| Store::open(directory.join(STATE)),
        configure: |_| {},
    };
    run_without_repairs(async {
        let cluster = service
            .start(work.path(), [(id, Start::Reopen)].into())
            .await;
        let group = cluster.nodes[&id].group(GROUP);
        group
            .propose(&Operation::put("added", "later"))
            .await
            .unwrap();
        cluster.shut_down().await;
    });

    let store = Store::open(data.join(STATE)).unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let mut values = Values::new();
    for row in store.rows().unwrap().with_prefix("").unwrap() {
        let (key, value) = row.unwrap();
        values.insert(text(key), text(value));
    }
    assert_eq!(values.remove("added").unwrap(), "later");
    values
}
