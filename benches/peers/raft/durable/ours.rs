//! A `raft-node` server, with its default log and transport.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use raft_node::{
    Config, Context, DataDir, Group, Node, SnapshotReader, SnapshotWriter, StateMachine, Tcp,
};

use crate::map::{Contents, Map, Put, WRITES_PER_SNAPSHOT};
use crate::server::{ELECTION_TIMEOUT_MS, Replica, Settings};

/// About the size that the log accounts for one put, so that both sides take as many snapshots.
const ENTRY_BYTES: u64 = 19;

pub(crate) struct Server {
    id: u64,
    groups: Vec<Group<Map>>,
    _node: Node<Map>,
}

pub(crate) async fn start(settings: &Settings) -> Result<Arc<Server>> {
    let (id, maps) = (settings.id, settings.maps.clone());
    let address = &settings.addresses[&id];
    let mut config = Config::new("bench", id, address);
    config.election_timeout = Duration::from_millis(ELECTION_TIMEOUT_MS);
    config.snapshot_bytes = WRITES_PER_SNAPSHOT * ENTRY_BYTES;
    let (disk, transport) = (DataDir::open(&settings.dir)?, Tcp::bind(address, None)?);
    let open = move |group| Ok(maps[group as usize].clone());
    let node = match id {
        1 => Node::bootstrap(config, disk, transport, open).await?,
        _ => Node::join(config, disk, transport, open).await?,
    };
    let groups: Vec<_> = (0..settings.maps.len() as u64)
        .map(|id| node.group(id))
        .collect();
    if id == 1 {
        try_join_all(groups.iter().map(|group| async {
            node.create_group(group.id(), &settings.addresses).await?;
            group.transfer_leadership(id).await
        }))
        .await?;
    }
    Ok(Arc::new(Server {
        id,
        groups,
        _node: node,
    }))
}

impl Replica for Arc<Server> {
    async fn leads(&self) -> bool {
        let statuses = try_join_all(self.groups.iter().map(Group::status)).await;
        statuses.is_ok_and(|all| all.iter().all(|it| it.leadership.leader == Some(self.id)))
    }

    async fn put(&self, number: u64) -> Result<()> {
        let group = &self.groups[number as usize % self.groups.len()];
        Ok(group.propose(&Put::new(number)).await?)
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
        // Without a schema, as on openraft's side.
        output.write_pair(
            &[],
            &postcard::to_vec(&*self.lock_for_snapshot()).map_err(io::Error::other)?,
        )
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        let (_, bytes) = input.read_pair()?.unwrap_or_default();
        self.replace(postcard::from_bytes(&bytes).map_err(io::Error::other)?);
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        self.replace(Contents::default());
        Ok(())
    }

    fn digest(&self) -> io::Result<Option<u64>> {
        Ok(Some(self.summary().1))
    }
}
