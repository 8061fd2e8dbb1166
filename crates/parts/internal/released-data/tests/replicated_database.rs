//! The data directories and a backup of `replicated-sqlite`, whose engine commits each batch.

use std::collections::BTreeMap;
use std::fs;

use replicated_sqlite::{Database, Sql};

use crate::archive::{Unpacked, unpack};
use crate::raft_nodes::{Cluster, Service, Start, run_without_repairs};

const GROUP: u64 = 1;

const SERVICE: Service<Database> = Service {
    name: "replicated-sqlite",
    open: |directory, group| Database::open(&directory.join(format!("group-{group}"))),
    configure: |_| {},
};

#[test]
fn killed_nodes_without_a_cluster_id() {
    let data = unpack("4f91dac4/data.tar.xz", &["sqlite"]);
    assert_reopens(&data, "150, 11325, 30492, 1415.625");
}

#[test]
fn killed_nodes_with_a_cluster_id() {
    let data = unpack("d621f630/data.tar.xz", &["sqlite/"]);
    // This is how the manual of `raft-node` moves a directory.
    for id in 1..=3 {
        fs::remove_file(data.path(format!("sqlite/{id}/log/original"))).unwrap();
    }
    assert_reopens(&data, "60, 1830, 30180, 1845.0");
}

#[test]
fn backup_with_a_cluster_id() {
    let data = unpack("d621f630/data.tar.xz", &["sqlite.backup"]);
    run_without_repairs(async {
        let starts = BTreeMap::from([(1, Start::Bootstrap)]);
        let cluster = SERVICE.start(data.root(), starts).await;
        let backup = data.path("sqlite.backup");
        let restored = cluster.nodes[&1].restore_group(GROUP, &cluster.members, backup);
        restored.await.unwrap();
        assert_sums(cluster, "30, 465, 15090, 472.5").await;
    });
}

fn assert_reopens(data: &Unpacked, sums: &str) {
    run_without_repairs(async {
        let starts = [1, 2, 3].map(|id| (id, Start::Reopen));
        let cluster = SERVICE.start(&data.path("sqlite"), starts.into()).await;
        assert_sums(cluster, sums).await;
    });
}

async fn assert_sums(cluster: Cluster<Database>, sums: &str) {
    let query = Sql {
        text: "SELECT count(*), sum(k), sum(length(v)), sum(r) FROM t".into(),
        parameters: Vec::new(),
    };
    for node in cluster.nodes.values() {
        let rows = node.group(GROUP).query(&query).await.unwrap().unwrap();
        let lines = Vec::from_iter(rows.iter().map(|row| row.join(", ")));
        assert_eq!(lines, [sums]);
    }
    cluster.shut_down().await;
}
