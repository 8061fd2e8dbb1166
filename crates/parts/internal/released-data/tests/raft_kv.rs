//! The data directories and a backup of `raft-kv`. The digests are those of the output of its
//! command `get`.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::slice;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use raft_server::client::Client;
use raft_server::key_value::{KeyValue, Operation};
use raft_server::protocol::{ReadConsistency, Status};
use raft_server::recover::RecoverySource;
use raft_server::server::Settings;
use raft_server::store::StoreError;
use raft_server::{Outcome, Program, Values};

use crate::archive::{unpack, unpack_all};
use crate::output::assert_output;
use crate::raft_servers::{Running, TIMEOUT, ask_until, reserve_addresses};

/// These directories have neither an ID of their own nor the cluster's.
#[test]
fn directories_without_ids_open_and_get_them() {
    let data = unpack_all("df08319/kv.tar.xz");
    let mut cluster = Cluster::start("raft-kv", data.root().into());
    assert_eq!(cluster.get("colour").unwrap(), "blue");
    for number in 1..=40 {
        let value = cluster.get(&format!("key-{number}"));
        assert_eq!(value.unwrap(), format!("value-{number}"));
    }
    assert_eq!(cluster.get("big-30").unwrap().len(), 60_000);
    for id in 1..=3 {
        let status = cluster.status(id);
        assert!(status.whole && status.lost.is_none(), "{status:?}");
    }

    // Once the IDs are in the log, a wiped directory is recognized, and its server gets no vote.
    ask_until(|| {
        let statuses = [1, 2, 3].map(|id| cluster.status(id));
        let last = statuses[0].last;
        statuses.iter().all(|status| status.applied == last)
    });
    cluster.servers.remove(&2).unwrap().stop();
    fs::remove_dir_all(data.path("2")).unwrap();
    let wiped = Running::start::<Wiped>(cluster.settings(2));
    ask_until(|| IS_RECOGNIZED.load(SeqCst));
    let put = Operation::Put {
        key: b"colour",
        value: b"red",
    };
    cluster.client.write(put).unwrap();
    assert_eq!(cluster.get("colour").unwrap(), "red");
    assert_eq!(cluster.status(2).role, "waits");
    wiped.stop();
    cluster.stop();
}

/// The store of the wiped server. It differs from [`KeyValue`] only in where its reports go.
#[derive(Debug)]
struct Wiped;

static IS_RECOGNIZED: AtomicBool = AtomicBool::new(false);

impl Program for Wiped {
    type Operation<'a> = Operation<'a>;
    const NAME: &'static str = KeyValue::NAME;

    fn fits(operation: &Operation<'_>) -> bool {
        KeyValue::fits(operation)
    }

    fn run(operation: &Operation<'_>, values: &mut Values<'_>) -> Result<Outcome, StoreError> {
        KeyValue::run(operation, values)
    }

    fn report(_server: u64, message: &str) {
        if message.contains("with a different data directory") {
            IS_RECOGNIZED.store(true, SeqCst);
        }
    }
}

#[test]
fn directories_with_deleted_keys() {
    let data = unpack("d2886ffd/data.tar.xz", &["kv"]);
    let mut cluster = Cluster::start("raft-kv", data.path("kv"));
    let values = cluster.lines(&["colour", "last", "key-7", "key-30", "big"]);
    assert_output(&values, "red, then none", "ef53c09f3ac06844");
    assert_eq!(cluster.get("gone"), None);
    cluster.stop();
}

#[test]
fn directories_of_a_named_cluster() {
    let data = unpack("7fb4af55/data.tar.xz", &["kv"]);
    let mut cluster = Cluster::start("shop", data.path("kv"));
    let values = cluster.lines(&["tea", "jam", "big"]);
    assert_output(&values, "green, then black", "35daf335bf1a0d8a");
    assert_eq!(cluster.get("gone"), None);
    cluster.stop();
}

#[test]
fn directories_of_killed_servers() {
    let data = unpack("d621f630/data.tar.xz", &["kv/"]);
    let mut cluster = Cluster::start("raft-kv", data.path("kv"));
    assert_eq!(cluster.get("colour").unwrap(), "blue, then green");
    assert_eq!(cluster.get("key-20").unwrap(), "value-20");
    assert_eq!(cluster.get("key-7"), None);
    cluster.stop();
}

#[test]
fn online_backup() {
    let data = unpack("d621f630/data.tar.xz", &["kv.backup"]);
    let backup = RecoverySource::<KeyValue>::read(&data.path("kv.backup")).unwrap();
    assert!(backup.is_backup());
    let mut values = BTreeMap::new();
    let collect = |key: &[u8], value: &[u8]| {
        values.insert(text(key), text(value));
        Ok(())
    };
    backup.values(collect).unwrap();
    let numbered = values.keys().filter(|key| key.starts_with("key-"));
    assert_eq!(numbered.count(), 20);
    assert_eq!(values["colour"], "blue");
}

/// Three servers, whose directories are named after their IDs.
struct Cluster {
    name: &'static str,
    directory: PathBuf,
    addresses: BTreeMap<u64, String>,
    servers: BTreeMap<u64, Running>,
    client: Client<KeyValue>,
}

impl Cluster {
    fn start(name: &'static str, directory: PathBuf) -> Self {
        let addresses = reserve_addresses(3);
        let mut cluster = Self {
            name,
            directory,
            client: Client::new(name, &addresses, TIMEOUT),
            addresses: (1..).zip(addresses).collect(),
            servers: BTreeMap::new(),
        };
        for id in 1..=3 {
            let server = Running::start::<KeyValue>(cluster.settings(id));
            cluster.servers.insert(id, server);
        }
        cluster
    }

    fn settings(&self, id: u64) -> Settings {
        let directory = self.directory.join(id.to_string());
        let mut settings = Settings::new(id, self.addresses.clone(), &directory).unwrap();
        settings.cluster = self.name.into();
        settings
    }

    fn get(&mut self, key: &str) -> Option<String> {
        let consistency = ReadConsistency::Linearizable;
        let value = self.client.get(key.as_bytes(), consistency).unwrap();
        value.as_deref().map(text)
    }

    fn lines(&mut self, keys: &[&str]) -> String {
        let line = |key: &&str| self.get(key).unwrap() + "\n";
        keys.iter().map(line).collect()
    }

    fn status(&self, id: u64) -> Status {
        let address = slice::from_ref(&self.addresses[&id]);
        let mut client = Client::<KeyValue>::new(self.name, address, TIMEOUT);
        client.status().unwrap()
    }

    fn stop(self) {
        self.servers.into_values().for_each(Running::stop);
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}
