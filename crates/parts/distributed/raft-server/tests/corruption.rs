//! Bit flips and truncations in a data directory.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raft_server::key_value::{KeyValue, Operation};
use raft_server::protocol::ReadConsistency::Linearizable;
use raft_server::recover::RecoverySource;
use seeded_rng::splitmix64;

type Cluster = crate::cluster::Cluster<KeyValue>;

const KEYS: u8 = 24;

fn value_for_key(key: u8) -> Vec<u8> {
    format!("balance={key:04}").repeat(100).into_bytes()
}

/// Creates one server whose data consists of a base snapshot, deltas and later entries.
fn populated_server(host: &'static str) -> Cluster {
    let cluster = Cluster::new(host, 1, 8_000);
    let mut client = cluster.client(1);
    for key in 0..KEYS {
        client
            .write(Operation::Append {
                key: &[key],
                value: &value_for_key(key),
            })
            .unwrap();
        if key % 5 == 0 {
            cluster.snapshot(1);
        }
    }
    cluster
}

fn assert_values(cluster: &Cluster) {
    let mut client = cluster.client(1);
    for key in 0..KEYS {
        let found = client.get(&[key], Linearizable).unwrap();
        assert!(found == Some(value_for_key(key)), "key {key} differs");
    }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = dir.read_dir().unwrap().map(|file| file.unwrap().path());
    let mut all: Vec<_> = paths
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                vec![path]
            }
        })
        .collect();
    all.sort();
    all
}

/// Corrupts the file by flipping one bit of the first `balance=0` value in each page.
fn flip_balances(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    for (number, page) in used_pages(&fs::read(path).unwrap()) {
        if page.contains(&b'=')
            && let Some(at) = page.windows(9).position(|text| text == b"balance=0")
        {
            file.write_all_at(b"8", (number * 4096 + at + 8) as u64)
                .unwrap();
        }
    }
}

fn used_pages(bytes: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    bytes
        .chunks(4096)
        .enumerate()
        .filter(|(_, page)| *page != [0; 4096])
}

#[test]
fn corrupt_database_is_rebuilt() {
    let mut cluster = populated_server("127.0.93.1");
    cluster.stop(1);
    flip_balances(&cluster.data(1).join("state.redb"));
    cluster.start(1);
    assert_values(&cluster);
}

#[test]
fn corruption_while_running_reaches_neither_clients_nor_snapshots() {
    let mut cluster = populated_server("127.0.93.2");
    cluster.snapshot(1);
    let database = cluster.data(1).join("state.redb");
    let incarnations = || fs::read(cluster.data(1).join("lives")).unwrap();
    let before = incarnations();
    flip_balances(&database);
    // Grow the database file, which makes redb drop its cache and read the corrupt pages.
    let (mut client, value) = (cluster.client(1), &vec![1; 1 << 20]);
    for key in [b"x", b"y"] {
        client.write(Operation::Put { key, value }).unwrap();
    }
    assert_values(&cluster);
    assert_ne!(incarnations(), before, "the server has not restarted");
    cluster.snapshot(1);
    cluster.stop(1);
    fs::remove_file(database).unwrap();
    cluster.start(1);
    assert_values(&cluster);
}

#[test]
fn corrupt_snapshot_is_replaced_without_a_quorum() {
    let mut cluster = Cluster::new("127.0.93.20", 3, 8_000);
    let (mut client, key, value) = (cluster.client(1), b"key", &value_for_key(0).repeat(10));
    client.write(Operation::Put { key, value: b"" }).unwrap();
    cluster.transfer_to(1);
    cluster.converge();
    cluster.stop(3);
    // Write enough data for the WAL to drop a segment, so that server 3 needs the snapshot.
    for _ in 0..17 {
        client
            .write(Operation::Put {
                key,
                value: &vec![0; 1 << 20],
            })
            .unwrap();
    }
    client.write(Operation::Put { key, value }).unwrap();
    cluster.converge();
    cluster.stop(2);
    cluster.snapshot(1);
    cluster.stop(1);
    for path in files(&cluster.data(1)) {
        if path.extension().is_some_and(|found| found == "snap") {
            flip_balances(&path);
        }
    }
    cluster.start(1);
    cluster.start(3);
    assert!(client.get(key, Linearizable).unwrap().as_ref() == Some(value));
    cluster.converge();
}

#[test]
fn recovery_survives_corruption_of_database_snapshot_or_log() {
    for extension in ["redb", "snap", "log"] {
        let mut cluster = populated_server("127.0.93.3");
        cluster.stop(1);
        let old = cluster.data(0);
        fs::rename(cluster.data(1), &old).unwrap();
        for path in files(&old) {
            if path.extension().is_some_and(|found| found == extension) {
                flip_balances(&path);
            }
        }
        let source = RecoverySource::<KeyValue>::read(&old).unwrap();
        source.begin_cluster(&cluster.data(1), "", 1).unwrap();
        cluster.start(1);
        assert_values(&cluster);
    }
}

/// For each seed, damages a random file of the data directory. The server has no peers, so
/// replication cannot mask a wrong answer.
fn damage_any_file(host: &'static str, seeds: Range<u64>) {
    let mut cluster = populated_server(host);
    cluster.stop(1);
    let dir = cluster.data(1);
    let originals: Vec<_> = files(&dir)
        .into_iter()
        .map(|path| (fs::read(&path).unwrap(), path))
        .filter(|(bytes, _)| !bytes.is_empty())
        .collect();
    let used: Vec<Vec<_>> = originals
        .iter()
        .map(|(bytes, _)| used_pages(bytes).collect())
        .collect();
    let mut refused = 0;
    for seed in seeds.clone() {
        for path in files(&dir) {
            fs::remove_file(path).unwrap();
        }
        for ((bytes, path), pages) in originals.iter().zip(&used) {
            let file = File::create(path).unwrap();
            file.set_len(bytes.len() as u64).unwrap();
            for &(number, page) in pages {
                file.write_all_at(page, number as u64 * 4096).unwrap();
            }
        }
        let mut state = seed;
        let mut below = |end: usize| usize::try_from(splitmix64(&mut state) % end as u64).unwrap();
        // Pick the database, which sorts last, for about a third of the seeds, because it has the
        // most complex structure.
        let (bytes, path) = &originals[below(originals.len() * 3 / 2).min(originals.len() - 1)];
        let pages: Vec<_> = used_pages(bytes)
            .filter(|(_, page)| *page != [255; 4096])
            .collect();
        let (number, page) = pages[below(pages.len())];
        let at = number * 4096 + below(page.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1);
        eprintln!("seed {seed}: byte {at} of {}", path.display());
        let file = File::options().write(true).open(path).unwrap();
        match below(10) {
            bit @ 0..8 => file
                .write_all_at(&[bytes[at] ^ (1 << bit)], at as u64)
                .unwrap(),
            _ => file.set_len(at as u64).unwrap(),
        }
        if let Err(error) = cluster.start_as::<KeyValue>(1) {
            let text = error.to_string();
            assert!(
                text.contains("remove it") || text.contains("backup"),
                "{text}"
            );
            assert!(
                path.extension()
                    .is_none_or(|it| it != "redb" && it != "snap"),
                "{text}"
            );
            refused += 1;
        } else {
            assert_values(&cluster);
            cluster.stop(1);
        }
    }
    eprintln!("{refused} of seeds {seeds:?} were refused");
}

#[test]
fn file_damage_is_repaired_or_refused() {
    damage_any_file("127.0.93.4", 0..8);
}

#[test]
#[ignore = "long test"]
fn long_file_damage_is_repaired_or_refused() {
    let hosts = ["127.0.93.5", "127.0.93.6", "127.0.93.7", "127.0.93.8"];
    std::thread::scope(|scope| {
        for (part, host) in (0..).zip(hosts) {
            scope.spawn(move || damage_any_file(host, part * 250..(part + 1) * 250));
        }
    });
}
