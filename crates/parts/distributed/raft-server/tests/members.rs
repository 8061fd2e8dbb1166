//! Tests of how servers handle outdated addresses, registrations and member lists.

use std::fs;
use std::io::{self, Write};
use std::net::{Shutdown, TcpListener};

use raft_server::internal::{Answer, PeerView, frame};
use raft_server::key_value::{KeyValue, Operation};
use raft_server::protocol::ReadConsistency::Stale;
use raft_server::protocol::Request;

use crate::cluster::{TIMEOUT, wait_until};

type Cluster = crate::cluster::Cluster<KeyValue>;

fn put_empty_value(cluster: &Cluster, key: &[u8]) {
    cluster
        .client(1)
        .write(Operation::Put { key, value: b"" })
        .unwrap();
}

#[test]
fn added_members_can_restart_at_new_addresses() {
    let mut cluster = Cluster::new("127.0.96.1", 1, 1 << 20);
    for id in 2..=3 {
        cluster.assign_address(id);
        cluster.start(id);
        cluster.add_learner(id);
    }
    cluster.set_voters(&[1, 2, 3]);
    cluster.converge();
    (1..=3).for_each(|id| cluster.assign_address(id));
    (1..=3).for_each(|id| cluster.stop(id));
    (2..=3).for_each(|id| cluster.start(id));
    put_empty_value(&cluster, b"a");
    let addresses = Vec::from_iter(cluster.peers.clone());
    wait_until(|| cluster.status(2).addresses == addresses);
}

#[test]
fn restarted_server_accepts_a_leader_that_was_replaced_during_its_downtime() {
    let mut cluster = Cluster::new("127.0.96.2", 4, 1 << 20);
    put_empty_value(&cluster, b"a");
    cluster.converge();
    // Make server 2 the leader and write, which ensures that it has registered its data directory.
    cluster.transfer_to(2);
    put_empty_value(&cluster, b"b");
    cluster.converge();
    cluster.stop(4);
    cluster.set_voters(&[1, 3, 4]);
    cluster.stop(2);
    fs::remove_dir_all(cluster.data(2)).unwrap();
    cluster.start(2);
    cluster.add_learner(2);
    cluster.set_voters(&[1, 2, 3]);
    cluster.set_voters(&[2]);
    put_empty_value(&cluster, b"c");
    // Stop servers 1 and 3, so that only the replaced member can be the leader.
    [1, 3].into_iter().for_each(|id| cluster.stop(id));
    let status = cluster.status(2);
    cluster
        .client_for_single_server(2)
        .change_members(&status, [2].into(), [4].into())
        .unwrap();
    cluster.start(4);
    wait_until(|| {
        cluster
            .client_for_single_server(4)
            .get(b"c", Stale)
            .unwrap()
            .is_some()
    });
}

#[test]
fn membership_change_based_on_stale_status_is_declined() {
    let cluster = Cluster::new("127.0.96.3", 1, 1 << 20);
    let (mut client, seen) = (cluster.client(1), cluster.status(1));
    client
        .change_members(&seen, [1].into(), [8].into())
        .unwrap();
    assert!(
        !client
            .change_members(&seen, [1].into(), [9].into())
            .unwrap()
    );
    assert_eq!(cluster.status(1).learners, [8].into());
}

/// While a follower installs a snapshot, its keepalives report a current commit index together with
/// the data directory ID that the leader had before it was replaced. The leader must not conclude
/// that it has been removed.
#[test]
fn leader_ignores_outdated_directory_id_in_follower_keepalive() {
    let cluster = Cluster::new("127.0.96.4", 1, 1 << 20);
    put_empty_value(&cluster, b"a");
    let follower = TcpListener::bind("127.0.96.4:0").unwrap();
    follower.set_nonblocking(true).unwrap();
    let (mut client, address) = (
        cluster.client(1),
        follower.local_addr().unwrap().to_string(),
    );
    client
        .admin(&Request::Address { node: 2, address })
        .unwrap();
    client
        .change_members(&cluster.status(1), [1].into(), [2].into())
        .unwrap();
    let current = cluster.status(1).last;
    // Sends the leader one handshake reply for each index in `commits`. Returns whether the leader
    // has read them.
    let reply = |commits: &[u64]| {
        let mut frames = Vec::new();
        for &commit in commits {
            let answer = Answer {
                cluster_id: None,
                is_empty: false,
                commit,
                is_member: true,
                folder: Some(7),
            };
            let view = PeerView {
                recorded: None,
                elsewhere: None,
                term: 1,
            };
            frame::push(&(answer, view), &mut frames).unwrap();
        }
        let closed = follower.accept().and_then(|(mut stream, _)| {
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(&frames)?;
            stream.shutdown(Shutdown::Write)?;
            io::copy(&mut stream, &mut io::sink())
        });
        closed.is_ok()
    };
    wait_until(|| reply(&[1, current]));
    assert_eq!(cluster.status(1).role, "leader");
    put_empty_value(&cluster, b"b");
    // If the same answer arrives as the first reply on a connection, instead of as a keepalive, the
    // server concludes that it has been replaced.
    wait_until(|| {
        reply(&[current]);
        cluster.status(1).role == "removed"
    });
}
