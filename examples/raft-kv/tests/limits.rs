//! Servers that run out of file descriptors or disk space.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use raft_kv::client::Client;
use raft_kv::protocol::{Operation, ReadConsistency, Request};
use test_support::run_in_namespaces;

use crate::{Cluster, put_operation};

#[test]
fn clients_beyond_descriptor_limit_are_rejected() {
    let mut cluster = Cluster::new();
    let server = cluster.command_among(1, &cluster.peers([1]));
    let mut few = Command::new("sh");
    few.args(["-c", "ulimit -n 64 && exec \"$@\"", "sh"]);
    few.arg(server.get_program()).args(server.get_args());
    cluster.run(1, few);
    // A client that is already connected keeps its service.
    let mut writer = cluster.client_of([1]);
    writer.write(put_operation("a", b"1")).unwrap();
    let address = [cluster.addresses[&1].clone()];
    let client = || Client::new("", &address, Duration::from_secs(1));
    let mut clients: Vec<_> = (0..60).map(|_| client()).collect();
    let answers: Vec<_> = thread::scope(|scope| {
        let asking = clients
            .iter_mut()
            .map(|one| scope.spawn(move || one.get(b"a", ReadConsistency::Stale)));
        let asking: Vec<_> = asking.collect();
        asking.into_iter().map(|one| one.join().unwrap()).collect()
    });
    let (served, turned_away): (Vec<_>, Vec<_>) = answers.into_iter().partition(Result::is_ok);
    assert!(served.len() > 10 && turned_away.len() > 10);
    let why = turned_away[0].as_ref().unwrap_err().to_string();
    assert!(why.contains("too many clients"), "{why}");
    // Status requests still work, and the log can still open new files.
    assert_eq!(client().status().unwrap().role, "leader");
    let value = vec![7; 1 << 20];
    for _ in 0..40 {
        writer.write(put_operation("big", &value)).unwrap();
    }
    drop(clients);
    let mut next = cluster.client_of([1]);
    assert_eq!(
        next.get(b"a", ReadConsistency::Lease).unwrap().unwrap(),
        b"1"
    );
}

/// Gives temporary files a small file system of their own.
const SMALL_DISK: &str = r#"mount -t tmpfs -o size=128m none "$1" && export TMPDIR="$1""#;

#[test]
fn full_disk_rejects_writes_without_crashing() {
    run_in_namespaces("-m", SMALL_DISK, write_to_a_full_disk);
}

fn write_to_a_full_disk() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    let mut client = cluster.client_of([1]);
    client.write(put_operation("a", b"1")).unwrap();
    let path = cluster.directory.path().join("others");
    let mut others = File::create(&path).unwrap();
    while others.write_all(&[1; 1 << 16]).is_ok() {}
    let bytes = others.metadata().unwrap().len();
    others.set_len(bytes - (8 << 20)).unwrap();
    let address = [cluster.addresses[&1].clone()];
    // Retry until a write is refused, because the server checks the free space only periodically.
    let why = cluster.wait_for_value("a refusal", |_| {
        let mut hasty = Client::new("", &address, Duration::from_millis(500));
        hasty.write(put_operation("a", b"2")).err()
    });
    assert!(why.to_string().contains("nearly full"), "{why}");
    assert!(client.get(b"a", ReadConsistency::Lease).unwrap().is_some());
    // Fills the disk completely, so the state machine's pending writes fail too.
    while others.write_all(&[1; 1 << 12]).is_ok() {}
    cluster.wait_for_message(1, "space");
    fs::remove_file(path).unwrap();
    drop(others);
    client.write(put_operation("a", b"3")).unwrap();
}

#[test]
fn deleting_keys_frees_space_on_full_disk() {
    run_in_namespaces("-m", SMALL_DISK, delete_on_a_full_disk);
}

/// Fills all but 20 MiB of the file system.
fn fill_disk(dir: &Path) {
    let mut others = File::create(dir.join("others")).unwrap();
    others
        .write_all(&vec![1; (free_mib(dir) - 20) << 20])
        .unwrap();
}

fn free_mib(dir: &Path) -> usize {
    let output = Command::new("df")
        .args(["-m", "--output=avail"])
        .arg(dir)
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.split_whitespace().last().unwrap().parse().unwrap()
}

fn delete_on_a_full_disk() {
    let mut cluster = Cluster::new();
    let mut command = cluster.command_among(1, &cluster.peers([1]));
    command.args(["--snapshot-mib", "8"]);
    cluster.run(1, command);
    let (mut client, value) = (cluster.client_of([1]), vec![7; 1_000_000]);
    let keys = || (0..14).map(|key: u8| key.to_string());
    for key in keys() {
        client.write(put_operation(&key, &value)).unwrap();
    }
    let applied = client.status().unwrap().applied;
    cluster.wait_for_value("a snapshot", |cluster| {
        cluster.client_of([1]).admin(&Request::Snapshot).unwrap();
        (cluster.status(1)?.snapshot >= applied).then_some(())
    });
    fill_disk(cluster.directory.path());
    cluster.wait_for_value("a refusal", |cluster| {
        let output = cluster.cli(&["put", "a", "1", "--timeout", "500"]);
        (!output.status.success() && cluster.stderr_of(1).contains("nearly full")).then_some(())
    });
    let mut client = cluster.client_of([1]);
    for key in keys() {
        client
            .write(Operation::Delete {
                key: key.as_bytes(),
            })
            .unwrap();
    }
    client.write(put_operation("a", b"2")).unwrap();
    cluster.wait_for_value("a small snapshot", |cluster| {
        let mut client = cluster.client_of([1]);
        client.admin(&Request::Snapshot).unwrap();
        client.write(put_operation("a", b"3")).unwrap();
        let files = cluster.data(1).join("snapshots").read_dir().unwrap();
        (files.count() == 0).then_some(())
    });
}

#[test]
fn leader_with_full_disk_transfers_leadership_to_voter() {
    run_in_namespaces("-m", "true", fill_the_leaders_disk);
}

fn fill_the_leaders_disk() {
    let mut cluster = Cluster::new();
    fs::create_dir(cluster.data(1)).unwrap();
    let mount = Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=80m", "none"])
        .arg(cluster.data(1))
        .status();
    assert!(mount.unwrap().success());
    (1..=3).for_each(|id| cluster.spawn(id, &[]));
    cluster.wait_for_value("leader 1 and learner 3", |cluster| {
        let (mut client, status) = (cluster.client(), cluster.status(1)?);
        if status.learners.is_empty() {
            client
                .change_members(&status, [1, 2].into(), [3].into())
                .unwrap();
            return None;
        }
        client.admin(&Request::Transfer { to: 1 }).unwrap();
        (status.role == "leader" && status.outgoing.is_empty()).then_some(())
    });
    fill_disk(&cluster.data(1));
    cluster.wait_for_value("leader 2", |cluster| (cluster.leader() == 2).then_some(()));
    cluster.kill(1);
    assert!(
        Command::new("umount")
            .arg(cluster.data(1))
            .status()
            .unwrap()
            .success()
    );
}
