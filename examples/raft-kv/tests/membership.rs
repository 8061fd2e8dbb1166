//! Tests membership with servers that have another cluster's data, have lost their log, or were
//! removed.

use std::fs;

use raft_kv::protocol::{ReadConsistency, Request};

use crate::{Cluster, put_operation};

fn read_key(cluster: &Cluster, ids: &[u64], key: &str) -> Option<Vec<u8>> {
    let mut client = cluster.client_of(ids.iter().copied());
    client
        .get(key.as_bytes(), ReadConsistency::Linearizable)
        .unwrap()
}

/// Server 3 first starts with a wrong list of initial members, which is then corrected.
#[test]
fn single_node_cluster_does_not_merge_with_another() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(3, [3]);
    cluster
        .client_of([3])
        .write(put_operation("paid", b"yes"))
        .unwrap();
    cluster.kill(3);
    for id in [3, 1, 2] {
        cluster.spawn(id, &[]);
    }
    for id in [1, 2] {
        cluster.wait_for_message(id, "server 3 belongs to a cluster without server");
    }
    // Whichever address a client uses, it must reach the same cluster, which has every acknowledged
    // write.
    cluster.client().write(put_operation("x", b"1")).unwrap();
    for key in ["paid", "x"] {
        assert!(
            read_key(&cluster, &[1, 2, 3], key).is_some(),
            "{key} is lost"
        );
    }
    assert_eq!(cluster.leader(), 3);
    // Servers 1 and 2 can still be added to server 3's cluster.
    for id in ["1", "2"] {
        let address = cluster.addresses[&id.parse().unwrap()].clone();
        cluster.cli_ok(&["admin", "add", id, &address]);
    }
    cluster.kill(3);
    assert_eq!(read_key(&cluster, &[1, 2], "paid").unwrap(), b"yes");
}

/// Server 3 bootstraps alone, while the other two form their own cluster.
#[test]
fn server_exits_if_majority_is_in_another_cluster() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(3, [3]);
    cluster
        .client_of([3])
        .write(put_operation("paid", b"yes"))
        .unwrap();
    cluster.kill(3);
    cluster.spawn(1, &[]);
    cluster.spawn(2, &[]);
    cluster
        .client_of([1, 2])
        .write(put_operation("x", b"1"))
        .unwrap();
    cluster.spawn(3, &[]);
    assert_eq!(cluster.end(3), Some(2));
    let message = cluster.stderr_of(3);
    assert!(message.contains("belongs to another cluster"), "{message}");
    assert_eq!(read_key(&cluster, &[1, 2], "x").unwrap(), b"1");
    // When it is started on its own, server 3 still serves its data.
    cluster.spawn_among(3, [3]);
    assert_eq!(read_key(&cluster, &[3], "paid").unwrap(), b"yes");
}

#[test]
fn wiped_server_does_not_vote() {
    let mut cluster = Cluster::start();
    let mut client = cluster.client();
    client.write(put_operation("a", b"1")).unwrap();
    // Wait until all three servers have applied the write and registered each other.
    cluster.wait_for_value("the same everywhere", |cluster| {
        let all: Vec<_> = (1..=3).map_while(|id| cluster.status(id)).collect();
        let same = all.len() == 3 && all.iter().all(|one| one.applied == all[0].last);
        (same && all[0].applied > 3).then_some(())
    });
    cluster.kill(3);
    client.write(put_operation("b", b"2")).unwrap();
    cluster.kill(1);
    cluster.kill(2);
    fs::remove_dir_all(cluster.data(2)).unwrap();
    cluster.spawn(2, &[]);
    cluster.spawn(3, &[]);
    cluster.wait_for_message(2, "server 3 has registered server 2 with a different");
    let standing = cluster.status(2).unwrap();
    assert_eq!((standing.role.as_str(), standing.last), ("waits", 0));
    // Only server 1 has the second write, so no leader can be elected until server 1 returns.
    cluster.spawn(1, &[]);
    assert_eq!(read_key(&cluster, &[1, 2, 3], "b").unwrap(), b"2");
    assert_eq!(cluster.status(2).unwrap().role, "waits");
    // After being removed and added, server 2 catches up and votes.
    cluster.cli_ok(&["admin", "remove", "2"]);
    let address = cluster.addresses[&2].clone();
    cluster.cli_ok(&["admin", "add", "2", &address]);
    cluster.kill(1);
    assert_eq!(read_key(&cluster, &[2, 3], "b").unwrap(), b"2");
}

/// A server without a log needs a majority to admit it. It may have lost its log, even if the one
/// reachable peer has never seen it.
#[test]
fn empty_server_needs_admission_by_majority() {
    let mut cluster = Cluster::new();
    cluster.spawn(1, &[]);
    cluster.spawn(2, &[]);
    cluster
        .client_of([1, 2])
        .write(put_operation("a", b"1"))
        .unwrap();
    let follower = 3 - cluster.leader();
    cluster.kill(follower);
    cluster.spawn(3, &[]);
    cluster.wait_for_value("its waiting", |cluster| {
        cluster.status(3).filter(|status| status.role == "waits")
    });
    cluster.spawn(follower, &[]);
    cluster.wait_for_value("its part", |cluster| {
        cluster.status(3).filter(|status| status.applied > 0)
    });
    cluster.kill(1);
    assert_eq!(read_key(&cluster, &[2, 3], "a").unwrap(), b"1");
}

#[test]
fn unreachable_learner_is_not_promoted() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    cluster
        .client_of([1])
        .write(put_operation("a", b"1"))
        .unwrap();
    let nobody = cluster.addresses[&3].clone();
    let hasty = ["--timeout", "1000"];
    let added = cluster.cli(&[&["admin", "add", "2", &nobody][..], &hasty].concat());
    assert_eq!(added.status.code(), Some(1));
    let message = String::from_utf8(added.stderr).unwrap();
    assert!(message.contains("server 2 at"), "{message}");
    // The leader also refuses a client that skips the catch-up check.
    let mut client = cluster.client_of([1]);
    client.write(put_operation("a", b"2")).unwrap();
    let voters = [1, 2].into();
    let learners = [].into();
    let address = [cluster.addresses[&1].clone()];
    let mut careless =
        raft_kv::client::Client::new("raft-kv", &address, std::time::Duration::from_millis(300));
    let refused = careless.admin(&Request::Members { voters, learners });
    assert!(refused.unwrap_err().to_string().contains("server 2"));
    // Removes the learner, and adds it at its real address.
    cluster.cli_ok(&["admin", "remove", "2"]);
    assert_eq!(cluster.status(1).unwrap().learners, [].into());
    let peers = cluster.peers([1, 2]);
    let mut joins = cluster.command_among(2, &peers);
    joins.arg("--join");
    cluster.run(2, joins);
    let address = cluster.addresses[&2].clone();
    cluster.cli_ok(&["admin", "add", "2", &address]);
    assert_eq!(cluster.status(1).unwrap().voters, [1, 2].into());
    cluster.kill(1);
    cluster.spawn_among(1, [1]);
    assert_eq!(read_key(&cluster, &[1], "a").unwrap(), b"2");
}

#[test]
fn removal_that_loses_quorum_is_refused() {
    let mut cluster = Cluster::start();
    cluster.client().write(put_operation("a", b"1")).unwrap();
    let leader = cluster.leader();
    let (dead, other) = match leader {
        1 => (2, 3),
        2 => (3, 1),
        _ => (1, 2),
    };
    cluster.kill(dead);
    let remove = |id: u64| {
        let id = id.to_string();
        let output = cluster.cli(&["admin", "remove", &id, "--timeout", "1500"]);
        output.status.code()
    };
    assert_eq!(remove(other), Some(1));
    assert_eq!(remove(dead), Some(0));
    assert_eq!(remove(other), Some(0));
    assert_eq!(remove(leader), Some(1));
    assert_eq!(read_key(&cluster, &[leader], "a").unwrap(), b"1");
}

/// A removed leader has its removal in its own log. It therefore never campaigns, and no peer tells
/// it that it was removed.
#[test]
fn removed_leader_reports_removal_after_restart() {
    let mut cluster = Cluster::start();
    cluster.client().write(put_operation("a", b"1")).unwrap();
    let leader = cluster.leader();
    cluster.cli_ok(&["admin", "remove", &leader.to_string()]);
    cluster.kill(leader);
    fs::write(cluster.server_log_path(leader), "").unwrap();
    cluster.spawn(leader, &[]);
    cluster.wait_for_message(leader, "was removed from the cluster");
}

#[test]
fn removed_server_does_not_disrupt_cluster() {
    let mut cluster = Cluster::start();
    cluster.client().write(put_operation("a", b"1")).unwrap();
    let leader = cluster.leader();
    let removed = leader % 3 + 1;
    let rest: Vec<_> = (1..=3).filter(|id| *id != removed).collect();
    cluster.cli_ok(&["admin", "remove", &removed.to_string()]);
    cluster.wait_for_message(removed, "was removed from the cluster");
    cluster.kill(removed);
    cluster.spawn(removed, &[]);
    let role = |cluster: &Cluster| Some(cluster.status(removed)?.role);
    cluster.wait_for_value("its notice", |cluster| {
        role(cluster).filter(|role| role == "removed")
    });
    assert_eq!(
        cluster
            .stderr_of(removed)
            .matches("was removed from")
            .count(),
        2
    );
    let term = cluster.status(leader).unwrap().term;
    cluster
        .client_of(rest)
        .write(put_operation("a", b"2"))
        .unwrap();
    assert_eq!(cluster.status(leader).unwrap().term, term);
    // Added again, the server resumes with its old log.
    let address = cluster.addresses[&removed].clone();
    cluster.cli_ok(&["admin", "add", &removed.to_string(), &address]);
    assert!(cluster.status(leader).unwrap().voters.contains(&removed));
}
