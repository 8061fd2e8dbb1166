//! Servers that run out of file descriptors or disk space.

use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::thread;
use std::time::Duration;

use raft_kv::client::Client;
use raft_kv::protocol::ReadConsistency;

use crate::{Cluster, namespaces, put};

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
    writer.write(put("a", b"1")).unwrap();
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
        writer.write(put("big", &value)).unwrap();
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
    namespaces::run("-m", SMALL_DISK, write_to_a_full_disk);
}

fn write_to_a_full_disk() {
    let mut cluster = Cluster::new();
    cluster.spawn_among(1, [1]);
    let mut client = cluster.client_of([1]);
    client.write(put("a", b"1")).unwrap();
    let path = cluster.directory.path().join("others");
    let mut others = File::create(&path).unwrap();
    while others.write_all(&[1; 1 << 16]).is_ok() {}
    let bytes = others.metadata().unwrap().len();
    others.set_len(bytes - (8 << 20)).unwrap();
    let address = [cluster.addresses[&1].clone()];
    // The server checks the free space only periodically.
    let why = cluster.until("a refusal", |_| {
        let mut hasty = Client::new("", &address, Duration::from_millis(500));
        hasty.write(put("a", b"2")).err()
    });
    assert!(why.to_string().contains("nearly full"), "{why}");
    assert!(client.get(b"a", ReadConsistency::Lease).unwrap().is_some());
    // Fills the disk completely, so the state machine's pending writes fail too.
    while others.write_all(&[1; 1 << 12]).is_ok() {}
    cluster.wait_for_message(1, "space");
    fs::remove_file(path).unwrap();
    drop(others);
    client.write(put("a", b"3")).unwrap();
}
