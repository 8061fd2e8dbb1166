//! A service with one lease, whose engine is a volume that an operator can mount anywhere.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_node::disk::Disk;
use raft_node::host::{Host, Start};
use raft_node::{
    Batch, CheckpointRecords, Config, Context, NodeError, SnapshotReader, SnapshotWriter,
    StateMachine,
};
use raft_node_sim::cluster::Application;

pub(super) const LEASE: Duration = Duration::from_secs(4);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Volume {
    /// Each command so far.
    pub(super) writes: Vec<u64>,
    expiry: Duration,
    records: BTreeMap<u16, Vec<u8>>,
}

#[derive(Clone, Default)]
pub(super) struct Service {
    pub(super) volume: Arc<Mutex<Volume>>,
}

impl Application for Service {
    fn start(
        &self,
        start: Start,
        config: Config,
        disk: Arc<dyn Disk>,
        seed: u64,
    ) -> Result<Host, NodeError> {
        let service = self.clone();
        let open = move |_| Ok(service.clone());
        Host::open(start, config, disk, seed, open)
    }
}

impl StateMachine for Service {
    /// A unique number. Each command tries to take the lease, and 0 is rejected.
    type Command = u64;
    /// The command's position among all, and whether it has got the lease.
    type Reply = (usize, bool);
    type Query = ();
    /// All commands, and whether the lease is held.
    type Answer = (Vec<u64>, bool);
    const TICK: Option<Duration> = Some(Duration::from_secs(1));

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()> {
        let volume = &mut *self.volume.lock().unwrap();
        let records = batch.apply(|number, context| {
            if number == 0 {
                return Err(raft_node::reject("no number"));
            }
            let is_free = context.elapsed >= volume.expiry;
            if is_free {
                volume.expiry = context.elapsed + LEASE;
            }
            volume.writes.push(number);
            Ok((volume.writes.len() - 1, is_free))
        })?;
        volume.records.extend(records);
        Ok(())
    }

    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        let records = self.volume.lock().unwrap().records.clone();
        Ok(records.into_iter().collect())
    }

    fn query(&self, (): ()) -> io::Result<Self::Answer> {
        unreachable!("the node calls `query_at`")
    }

    fn query_at(&self, (): (), context: &Context) -> io::Result<Self::Answer> {
        let volume = self.volume.lock().unwrap();
        Ok((volume.writes.clone(), context.elapsed < volume.expiry))
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        let volume = self.volume.lock().unwrap();
        output.write(&(volume.writes.clone(), volume.expiry))
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        let volume = &mut *self.volume.lock().unwrap();
        (volume.writes, volume.expiry) = input.read()?;
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        *self.volume.lock().unwrap() = Volume::default();
        Ok(())
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        Ok(Some(Self::default()))
    }
}
