//! An openraft server. It always starts in an empty directory, so it has no code for restarts.

mod log;
mod machine;
mod network;

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Result;
use openraft::{Config, SnapshotPolicy};
use tokio::net::TcpListener;

use crate::map::{Put, WRITES_PER_SNAPSHOT};
use crate::server::{ELECTION_TIMEOUT_MS, Replica, Settings};

openraft::declare_raft_types!(pub(crate) Types: D = Put, R = (), NodeId = u64, Node = ());

type Raft = openraft::Raft<Types, machine::Machine>;
type Snapshot = openraft::alias::SnapshotOf<Types, Vec<u8>>;

pub(crate) async fn start(settings: &Settings, is_pipelined: bool) -> Result<Raft> {
    let config = Config {
        heartbeat_interval: ELECTION_TIMEOUT_MS / 5,
        // Omits heartbeats while entries are being replicated.
        heartbeat_min_interval: Some(ELECTION_TIMEOUT_MS / 5),
        election_timeout_min: ELECTION_TIMEOUT_MS,
        election_timeout_max: 2 * ELECTION_TIMEOUT_MS,
        max_payload_entries: 4_096,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(WRITES_PER_SNAPSHOT),
        // The slower follower should not need snapshots.
        max_in_snapshot_log_to_keep: WRITES_PER_SNAPSHOT,
        ..Config::default()
    };
    let listener = TcpListener::bind(&settings.addresses[&settings.id]).await?;
    let network = network::Network {
        addresses: settings.addresses.clone(),
        is_pipelined,
    };
    let (log, machine) = (
        log::Log::create(&settings.dir.join("log"))?,
        machine::Machine::new(settings),
    );
    let raft = Raft::new(
        settings.id,
        Arc::new(config.validate()?),
        network,
        log,
        machine,
    )
    .await?;
    tokio::spawn(network::listen(listener, raft.clone()));
    // This server is started last.
    if settings.id == 3 {
        raft.initialize(BTreeSet::from([1, 2, 3])).await?;
    }
    Ok(raft)
}

impl Replica for Raft {
    async fn leads(&self) -> bool {
        self.is_leader()
            && self
                .ensure_linearizable(openraft::ReadPolicy::ReadIndex)
                .await
                .is_ok()
    }

    async fn put(&self, number: u64) -> Result<()> {
        self.client_write(Put::new(number)).await?;
        Ok(())
    }
}
