//! Backups of running clusters, and new clusters made from them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use raft_server::Error;
use raft_server::client::Client;
use raft_server::internal::frame;
use raft_server::key_value::{KeyValue, Operation};
use raft_server::protocol::{Hello, Numbered, Reply, Request, VALUE_MAX};
use raft_server::recover::RecoverySource;

use crate::cluster::{TIMEOUT, wait_until};

type Cluster = crate::cluster::Cluster<KeyValue>;

fn put(client: &mut Client<KeyValue>, key: &[u8], value: &[u8]) {
    client.write(Operation::Put { key, value }).unwrap();
}

fn values(dir: &Path) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
    let mut all = BTreeMap::new();
    RecoverySource::<KeyValue>::read(dir)?.values(|key, value| {
        all.insert(key.to_vec(), value.to_vec());
        Ok(())
    })?;
    Ok(all)
}

#[test]
fn backup_under_writes_is_consistent_and_current() {
    let cluster = Cluster::new("127.0.98.1", 3, 1 << 20);
    let (mut client, acknowledged) = (cluster.client(1), AtomicU64::new(0));
    // Store a large value between the two counters, so that they end up in different chunks of the
    // backup.
    let large: Vec<_> = (0..251).cycle().take(VALUE_MAX).collect();
    put(&mut client, b"m", &large);
    let check = |id| {
        let (dir, before) = (cluster.data(10 + id), acknowledged.load(SeqCst));
        cluster.client(id).backup(&dir).unwrap();
        let values = values(&dir).unwrap();
        let [a, z] =
            [b"a", b"z"].map(|key| u64::from_le_bytes(values[&key[..]][..].try_into().unwrap()));
        assert!(z >= before && (z..=z + 1).contains(&a), "{before} {a} {z}");
        assert!(values[&b"m"[..]] == large);
    };
    thread::scope(|scope| {
        let backups = scope.spawn(|| {
            wait_until(|| acknowledged.load(SeqCst) > 0);
            (1..=3).for_each(check);
        });
        while !backups.is_finished() {
            let count = acknowledged.load(SeqCst) + 1;
            put(&mut client, b"a", &count.to_le_bytes());
            put(&mut client, b"z", &count.to_le_bytes());
            acknowledged.store(count, SeqCst);
        }
    });
}

#[test]
fn backup_from_a_server_without_quorum_fails() {
    let cluster = Cluster::new("127.0.98.2", 2, 1 << 20);
    put(&mut cluster.client(1), b"a", b"");
    cluster
        .client_for_single_server(1)
        .admin(&Request::Cut { from: [2].into() })
        .unwrap();
    let mut client =
        Client::<KeyValue>::new("", &[cluster.peers[&1].clone()], Duration::from_millis(500));
    let error = client.backup(&cluster.data(9).join("backup")).unwrap_err();
    assert!(error.to_string().contains("timed out"), "{error}");
    assert_eq!(cluster.data(9).read_dir().unwrap().count(), 0);
}

#[test]
fn disconnecting_drops_a_backup_and_it_cannot_be_resumed() {
    let cluster = Cluster::new("127.0.98.3", 1, 64 << 20);
    put(&mut cluster.client(1), b"a", &vec![7; VALUE_MAX]);
    let request_and_disconnect = |chunk: u64| {
        let (mut bytes, number, body) =
            (Vec::new(), 0xba_c0b5 << 40 | chunk, Request::<()>::Snapshot);
        frame::push(
            &Hello::Client {
                cluster: String::new(),
            },
            &mut bytes,
        )
        .unwrap();
        frame::push(&Numbered { number, body }, &mut bytes).unwrap();
        let mut stream = TcpStream::connect(&cluster.peers[&1]).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(&bytes).unwrap();
        bytes.clear();
        while frame::first(&bytes).unwrap().is_none() {
            assert_eq!((&stream).take(1).read_to_end(&mut bytes).unwrap(), 1);
        }
        frame::decode::<Numbered<Reply>>(&bytes[frame::HEADER_BYTES..])
            .unwrap()
            .body
    };
    // Abandon more backups than the server allows to be in progress at once.
    for _ in 0..6 {
        assert!(matches!(request_and_disconnect(0), Reply::Value(Some(_))));
        assert!(matches!(request_and_disconnect(1), Reply::Refused(_)));
    }
}

#[test]
fn damaged_backup_is_refused_or_intact() {
    damage_each_file("127.0.98.4", 2);
}

#[test]
#[ignore = "long test"]
fn long_damaged_backup_is_refused_or_intact() {
    damage_each_file("127.0.98.204", 6);
}

fn damage_each_file(host: &'static str, places: usize) {
    let cluster = Cluster::new(host, 1, 1 << 20);
    let (mut client, dir) = (cluster.client(1), cluster.data(9));
    put(&mut client, b"a", &[7; 200]);
    client.backup(&dir).unwrap();
    let expected = values(&dir).unwrap();
    for file in ["log", "snapshots"]
        .iter()
        .flat_map(|name| dir.join(name).read_dir().unwrap())
    {
        let path = file.unwrap().path();
        let intact = fs::read(&path).unwrap();
        let used = intact.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        for offset in (0..used).step_by(used / places + 1) {
            let mut flipped = intact.clone();
            flipped[offset] ^= 4;
            for damaged in [&flipped[..], &intact[..offset]] {
                fs::write(&path, damaged).unwrap();
                assert!(
                    values(&dir).ok().is_none_or(|found| found == expected),
                    "{path:?} at {offset}"
                );
            }
        }
        fs::write(&path, intact).unwrap();
    }
}
