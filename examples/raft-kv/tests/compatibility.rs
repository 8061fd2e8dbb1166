//! Tests that data directories written by earlier releases can still be used.

use std::fs;
use std::path::Path;
use std::process::Command;

use raft_kv::protocol::ReadConsistency;
use test_support::require;

use crate::{Cluster, put_operation};

/// Three data directories from commit df08319, which had neither directory nor cluster IDs.
#[test]
fn data_directories_from_df08319_open_and_are_assigned_ids() {
    require!(program "tar");
    require!(program "xz");
    let mut cluster = Cluster::new();
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/df08319.tar.xz");
    let mut tar = Command::new("tar");
    tar.arg("-xJf")
        .arg(data)
        .arg("-C")
        .arg(cluster.directory.path());
    assert!(tar.status().unwrap().success());
    for id in 1..=3 {
        let unpacked = cluster.directory.path().join("kv").join(id.to_string());
        fs::rename(unpacked, cluster.data(id)).unwrap();
        cluster.spawn(id, &[]);
    }
    let mut client = cluster.client();
    let mut get = |key: String| {
        client
            .get(key.as_bytes(), ReadConsistency::Linearizable)
            .unwrap()
    };
    assert_eq!(get("colour".to_owned()).unwrap(), b"blue");
    for count in 1..=40 {
        let value = format!("value-{count}");
        assert_eq!(get(format!("key-{count}")).unwrap(), value.as_bytes());
    }
    assert_eq!(get("big-30".to_owned()).unwrap().len(), 60_000);
    let all: Vec<_> = (1..=3).filter_map(|id| cluster.status(id)).collect();
    assert!(
        all.iter().all(|one| one.whole && one.lost.is_none()),
        "{all:?}"
    );
    // Once the IDs are in the log, a wiped data directory is detected.
    cluster.wait_for_value("all folders in the log", |cluster| {
        let all = (1..=3).map(|id| cluster.status(id));
        let all: Option<Vec<_>> = all.collect();
        let all = all?;
        all.iter()
            .all(|one| one.applied == all[0].last)
            .then_some(())
    });
    cluster.kill(2);
    fs::remove_dir_all(cluster.data(2)).unwrap();
    cluster.spawn(2, &[]);
    cluster.wait_for_message(2, "with a different data directory");
    client.write(put_operation("colour", b"red")).unwrap();
}
