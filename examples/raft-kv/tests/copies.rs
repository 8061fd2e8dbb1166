//! Copied data directories: cloned servers, and restores from a backup.

use std::fs;
use std::path::Path;
use std::time::Duration;

use raft_kv::client::Client;
use raft_kv::protocol::ReadConsistency;

use crate::{Cluster, free_addresses, program, put_operation};

/// Copies a directory recursively.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

fn restore_backup(from: &Path, to: &Path) {
    fs::remove_dir_all(to).unwrap();
    copy(from, to);
}

/// Waits until there is a leader, and all three servers have applied the same entries.
fn settle(cluster: &Cluster) {
    cluster.wait_for_value("the same everywhere", |cluster| {
        let all: Vec<_> = (1..=3).map_while(|id| cluster.status(id)).collect();
        let same = all.len() == 3 && all.iter().all(|one| one.applied == all[0].last);
        (same && all.iter().any(|one| one.role == "leader")).then_some(())
    });
}

/// Returns a cluster, and the IDs of its leader and two followers. The first follower was
/// restarted, and `copy_to` has its data directory from before the restart.
fn cluster_with_backup(copy_to: &Path) -> (Cluster, [u64; 3]) {
    let mut cluster = Cluster::start();
    cluster.client().write(put_operation("a", b"1")).unwrap();
    settle(&cluster);
    let leader = cluster.leader();
    let (copied, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.kill(copied);
    copy(&cluster.data(copied), copy_to);
    cluster.spawn(copied, &[]);
    // Stop the other follower, so that each commit needs the restarted follower. This ensures that
    // its new incarnation is registered.
    cluster.kill(other);
    for value in [b"2", b"3"] {
        cluster.client().write(put_operation("a", value)).unwrap();
    }
    cluster.spawn(other, &[]);
    settle(&cluster);
    (cluster, [leader, copied, other])
}

fn read_key(cluster: &Cluster, key: &str) -> Option<Vec<u8>> {
    let mut client = cluster.client();
    client
        .get(key.as_bytes(), ReadConsistency::Linearizable)
        .unwrap()
}

#[test]
fn clone_is_refused_while_original_runs() {
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, [leader, copied, other]) = cluster_with_backup(directory.path());
    let address = free_addresses(1).remove(0);
    // Besides the backup, also try a copy of the running server's directory, which has its latest
    // incarnation.
    let running = tempfile::tempdir().unwrap();
    copy(&cluster.data(copied), running.path());
    for clone in [directory.path(), running.path()] {
        let peers = [
            cluster.peers([leader, other]),
            format!("{copied}={address}"),
        ]
        .join(",");
        let mut command = program(&["server", "--id", &copied.to_string(), "--peers", &peers]);
        command.arg("--data").arg(clone);
        cluster.run(9, command);
        let status = cluster.wait_for_value("its standing back", |_| {
            let mut client =
                Client::new("", std::slice::from_ref(&address), Duration::from_secs(1));
            client.status().ok().filter(|status| status.role == "copy")
        });
        assert_ne!(status.leader, Some(copied));
        let original = &cluster.addresses[&copied];
        cluster.wait_for_message(9, &format!("at {original}: this one is a copy"));
        // Kill the third server, so that a quorum needs the copied server. The original must take
        // part, not the clone.
        cluster.kill(other);
        cluster
            .client()
            .write(put_operation("paid", b"yes"))
            .unwrap();
        assert!(cluster.status(copied).unwrap().last >= cluster.status(leader).unwrap().commit);
        cluster.spawn(other, &[]);
        cluster.kill(9);
        fs::remove_file(cluster.server_log_path(9)).unwrap();
    }
    assert_eq!(read_key(&cluster, "paid").unwrap(), b"yes");
}

#[test]
fn server_restored_from_backup_catches_up() {
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, [_, copied, other]) = cluster_with_backup(directory.path());
    cluster.kill(copied);
    restore_backup(directory.path(), &cluster.data(copied));
    cluster.spawn(copied, &[]);
    cluster.wait_for_message(copied, "knows a newer incarnation");
    settle(&cluster);
    // The restored server has caught up, and can be part of a quorum.
    cluster.kill(other);
    cluster.client().write(put_operation("b", b"2")).unwrap();
    assert_eq!(read_key(&cluster, "a").unwrap(), b"3");
    cluster.spawn(other, &[]);
    // The server must not be treated as a stale copy again after another restart.
    cluster.kill(copied);
    cluster.spawn(copied, &[]);
    settle(&cluster);
    assert_eq!(
        cluster.stderr_of(copied).matches("is a stale copy").count(),
        2
    );
}

/// A write is stored on two servers. One of them goes down, and the other is restored from a backup
/// that predates the write.
#[test]
fn stale_backup_cannot_outvote_acknowledged_write() {
    let directory = tempfile::tempdir().unwrap();
    for accepts_loss in [false, true] {
        let (mut cluster, [leader, copied, other]) = cluster_with_backup(directory.path());
        cluster.kill(other);
        cluster
            .client()
            .write(put_operation("paid", b"yes"))
            .unwrap();
        cluster.kill(leader);
        cluster.kill(copied);
        restore_backup(directory.path(), &cluster.data(copied));
        if accepts_loss {
            fs::remove_file(cluster.data(copied).join("lives")).unwrap();
        }
        cluster.spawn(other, &[]);
        cluster.spawn(copied, &[]);
        if accepts_loss {
            cluster.client().write(put_operation("b", b"2")).unwrap();
            cluster.spawn(leader, &[]);
            cluster.wait_for_message(leader, "which this server had applied");
            settle(&cluster);
            assert_eq!(read_key(&cluster, "paid"), None);
        } else {
            cluster.wait_for_message(copied, "knows a newer incarnation");
            cluster.spawn(leader, &[]);
            assert_eq!(read_key(&cluster, "paid").unwrap(), b"yes");
            settle(&cluster);
        }
        fs::remove_dir_all(directory.path()).unwrap();
    }
}

#[test]
fn server_can_restart_at_new_address() {
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, [leader, moved, other]) = cluster_with_backup(directory.path());
    cluster.kill(moved);
    cluster.addresses.insert(moved, free_addresses(1).remove(0));
    cluster.spawn(moved, &[]);
    settle(&cluster);
    cluster.kill(other);
    cluster
        .client_of([leader, moved])
        .write(put_operation("b", b"2"))
        .unwrap();
    assert!(!cluster.stderr_of(moved).contains("copy"));
}
