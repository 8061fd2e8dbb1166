//! Servers that are killed, wiped, copied, or short of descriptors or disk space.

use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::time::Duration;

use raft_kv::client::{ReadConsistency, get, write};
use raft_kv::store::{GROUP, Operation, Store};
use test_support::run_in_namespaces;

use crate::{Cluster, program};

#[test]
fn acknowledged_writes_survive_the_kill_of_each_leader() {
    let mut cluster = Cluster::start();
    let client = cluster.client();
    for digit in ["1", "2", "3"] {
        cluster.cli_ok(&["append", "digits", digit]);
        let leader = cluster.leader();
        cluster.kill(leader);
        cluster.spawn(leader, &[]);
    }
    for read in [ReadConsistency::Linearizable, ReadConsistency::Lease] {
        assert_eq!(get(&client, b"digits", read).unwrap().unwrap(), b"123");
    }
    cluster.cli_ok(&["admin", "snapshot"]);
    assert!(cluster.cli_ok(&["admin", "status"]).contains("leader"));
}

/// The first server founds a cluster if its directory is empty, and the others join one.
#[test]
fn wiped_or_copied_server_does_not_take_part() {
    let mut cluster = Cluster::start();
    cluster.cli_ok(&["put", "a", "1"]);
    cluster.kill(1);
    let original = cluster.directory.path().join("original");
    fs::rename(cluster.data(1), &original).unwrap();
    cluster.spawn(1, &[]);
    assert_eq!(cluster.end(1), Some(2));
    cluster.wait_for_message(1, "new ID");

    fs::remove_dir_all(cluster.data(1)).unwrap();
    let copied = Command::new("cp")
        .arg("-a")
        .args([original, cluster.data(1)])
        .status();
    assert!(copied.unwrap().success());
    cluster.spawn(1, &[]);
    assert_eq!(cluster.end(1), Some(2));
    cluster.wait_for_message(1, "is a copy");
    assert_eq!(cluster.cli_ok(&["get", "a"]), "1\n");
}

#[test]
fn directory_of_another_server_is_refused() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    cluster.cli_ok(&["put", "a", "1"]);
    cluster.kill(1);
    let mut other = program(&["server", "--id=2", "--peers", &cluster.peers([2]), "--data"]);
    let output = other.arg(cluster.data(1)).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("belongs to node 1"));
}

#[test]
fn clients_beyond_the_descriptor_limit_are_rejected_and_the_log_continues() {
    let mut cluster = Cluster::new();
    let server = cluster.command_among(1, &cluster.peers([1]));
    let mut few = Command::new("sh");
    few.args(["-c", "ulimit -n 256 && exec \"$@\"", "sh"]);
    few.arg(server.get_program()).args(server.get_args());
    cluster.run(1, few);
    let writer = cluster.client_of([1]);
    write(&writer, &Operation::put("a", "1")).unwrap();
    let connect = |_| {
        let client = raft_node::Client::<Store>::new("raft-kv", [&cluster.addresses[&1]], None);
        let client = client.with_retry_timeout(Duration::ZERO).blocking();
        client.local_status(GROUP).map(|_| client)
    };
    let clients = Vec::from_iter((0..256).map(connect));
    let served = clients.iter().flatten().count();
    assert!((128..200).contains(&served), "{served}");
    let refusal = clients[255].as_ref().unwrap_err().to_string();
    assert!(refusal.contains("too many clients"), "{refusal}");
    // These take more than one segment.
    for _ in 0..6 {
        write(&writer, &Operation::put("big", vec![7; 1 << 20])).unwrap();
    }
}

#[test]
fn full_disk_refuses_writes_until_keys_are_deleted() {
    let small_disk = r#"mount -t tmpfs -o size=256m none "$1" && export TMPDIR="$1""#;
    run_in_namespaces("-m", small_disk, || {
        let mut cluster = Cluster::new();
        cluster.spawn_among(1, [1]);
        let client = cluster.client_of([1]);
        for key in 0..8 {
            write(&client, &Operation::put([key], vec![key; 1 << 20])).unwrap();
        }
        let mut ballast = File::create(cluster.directory.path().join("ballast")).unwrap();
        while raft_node::disk::free_bytes(cluster.directory.path()) >= 127 << 20 {
            ballast.write_all(&[1; 1 << 20]).unwrap();
        }
        let refusal = |it: &Cluster| it.status(1).map(|status| status.write_refusal);
        cluster.wait_for_value("a refusal", |it| refusal(it).flatten());
        assert_eq!(
            get(&client, &[7], ReadConsistency::Lease)
                .unwrap()
                .unwrap()
                .len(),
            1 << 20
        );
        for key in 0..8 {
            write(
                &client,
                &Operation::Delete {
                    key: vec![key].into(),
                },
            )
            .unwrap();
        }
        write(&client, &Operation::put("a", "1")).unwrap();
    });
}
