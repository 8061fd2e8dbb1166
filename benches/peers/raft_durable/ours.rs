//! A `raft-node` server, with its default log and transport.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use raft_node::{
    Config, Context, DataDir, Group, Node, SnapshotReader, SnapshotWriter, StateMachine, Tcp,
};

use crate::map::{Contents, Map, Put, WRITES_PER_SNAPSHOT};
use crate::server::{ELECTION_TIMEOUT_MS, Replica, Settings};

/// About the size that the log accounts for one put, so that both sides take as many snapshots.
const ENTRY_BYTES: u64 = 64;

pub(crate) struct Server {
    id: u64,
    group: Group<Map>,
    _node: Node<Map>,
}

pub(crate) async fn start(settings: &Settings) -> Result<Arc<Server>> {
    let (id, map) = (settings.id, settings.map.clone());
    let address = &settings.addresses[&id];
    let mut config = Config::new("bench", id, address);
    config.election_timeout = Duration::from_millis(ELECTION_TIMEOUT_MS);
    config.snapshot_bytes = WRITES_PER_SNAPSHOT * ENTRY_BYTES;
    let (disk, transport) = (DataDir::open(&settings.dir)?, Tcp::bind(address, None)?);
    let node = Node::start(config, disk, transport, move |_| Ok(map.clone())).await?;
    let group = node.create_group(1, &settings.addresses).await?;
    Ok(Arc::new(Server {
        id,
        group,
        _node: node,
    }))
}

impl Replica for Arc<Server> {
    async fn leads(&self) -> bool {
        self.group
            .status()
            .await
            .is_ok_and(|status| status.leadership.leader == Some(self.id))
    }

    async fn put(&self, put: Put) -> Result<()> {
        Ok(self.group.propose(&put).await?)
    }
}

impl StateMachine for Map {
    type Command = Put;
    type Reply = ();
    type Query = ();
    type Answer = (u64, u64);

    fn apply(&mut self, put: Put, _: &Context) -> io::Result<()> {
        self.put(put);
        Ok(())
    }

    fn query(&self, (): ()) -> io::Result<(u64, u64)> {
        Ok(self.summary())
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        output.write(&*self.lock_for_snapshot())
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        input.read().map(|contents| self.replace(contents))
    }

    fn clear(&mut self) -> io::Result<()> {
        self.replace(Contents::default());
        Ok(())
    }

    fn digest(&self) -> io::Result<Option<u64>> {
        Ok(Some(self.summary().1))
    }
}
