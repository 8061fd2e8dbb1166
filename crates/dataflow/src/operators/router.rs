//! The last operator of a chain, which routes records to downstream tasks.

use std::hash::Hash;
use std::sync::Arc;

use chandy_lamport::state::stable_hash;
use chandy_lamport::{Channel, KeyGroups, SnapshotId};

use crate::body::message::Message;
use crate::body::push::Push;
use crate::body::{CapturedState, Emitter, RestoredState};
use crate::operators::stream_time::Delay;
use crate::{Record, TaskError, Time};

/// Distributes a batch of records among the tasks that own their key groups.
pub(crate) type KeyPartitioner<T> =
    Arc<dyn Fn(Vec<T>, &KeyGroupOwners, &mut [Vec<T>]) + Send + Sync>;

/// Creates a partitioner that routes each record by the hash of its key.
pub(crate) fn key_partitioner<T, K: Hash>(
    key: impl Fn(&T) -> K + Send + Sync + 'static,
) -> KeyPartitioner<T> {
    Arc::new(move |records, owners, tasks| {
        for record in records {
            let owner = owners.owner_of_hash(stable_hash(&key(&record)));
            tasks[owner].push(record);
        }
    })
}

/// Maps each key group to the task that owns it.
pub(crate) struct KeyGroupOwners {
    groups: KeyGroups,
    tasks: Vec<usize>,
}

impl KeyGroupOwners {
    fn new(groups: KeyGroups, tasks: u32) -> Self {
        let owner = |group| usize::try_from(groups.owner(group, tasks)).unwrap_or(0);
        Self {
            groups,
            tasks: (0..groups.count()).map(owner).collect(),
        }
    }

    fn owner_of_hash(&self, hash: u64) -> usize {
        let group = usize::try_from(self.groups.of_hash(hash)).unwrap_or(0);
        self.tasks.get(group).copied().unwrap_or(0)
    }
}

/// How records are distributed to the tasks of the next operator.
pub(crate) enum Partitioning<T> {
    /// Sends to the downstream task with the same subtask index.
    Forward,
    /// Distributes whole batches round-robin.
    Rebalance,
    /// Sends each record to the task that owns its key group.
    Hash(KeyPartitioner<T>),
}

impl<T> Clone for Partitioning<T> {
    fn clone(&self) -> Self {
        match self {
            Self::Forward => Self::Forward,
            Self::Rebalance => Self::Rebalance,
            Self::Hash(partitioner) => Self::Hash(partitioner.clone()),
        }
    }
}

/// Sends records to the tasks of the downstream operators.
pub(crate) struct Router<T> {
    pub(crate) edge: Edge<T>,
    /// The delay of the task's operators, by which the watermark is held back.
    pub(crate) delay: Delay,
}

/// The connection to one downstream operator.
pub(crate) struct Edge<T> {
    partitioning: Partitioning<T>,
    /// The first of the downstream operator's channels, which are consecutive.
    first: Channel,
    /// The number of the downstream operator's tasks.
    tasks: u32,
    /// The task that receives the next batch under round-robin partitioning.
    next_target: usize,
    owners: KeyGroupOwners,
}

impl<T: Record> Edge<T> {
    pub(crate) fn new(
        partitioning: Partitioning<T>,
        (first, tasks): (Channel, u32),
        groups: KeyGroups,
        next_target: usize,
    ) -> Self {
        Self {
            partitioning,
            first,
            tasks,
            next_target,
            owners: KeyGroupOwners::new(groups, tasks),
        }
    }

    pub(crate) fn send(&mut self, records: Vec<T>, out: &mut Emitter) {
        let channels = usize::try_from(self.tasks).unwrap_or(usize::MAX);
        match &self.partitioning {
            Partitioning::Forward => self.send_batch(0, records, out),
            Partitioning::Rebalance => {
                let to = self.next_target % channels;
                self.next_target = self.next_target.wrapping_add(1);
                // Send an empty batch on all other channels, because replicas expect one batch per
                // channel. Other runtimes drop empty batches.
                for other in (0..channels).filter(|other| *other != to) {
                    self.send_batch(other, Vec::new(), out);
                }
                self.send_batch(to, records, out);
            }
            Partitioning::Hash(_) if channels == 1 => self.send_batch(0, records, out),
            Partitioning::Hash(partitioner) => {
                let expected = records.len() / channels + records.len() / 8;
                let mut buckets: Vec<Vec<T>> = Vec::with_capacity(channels);
                buckets.resize_with(channels, || Vec::with_capacity(expected));
                partitioner(records, &self.owners, &mut buckets);
                for (to, bucket) in buckets.into_iter().enumerate() {
                    self.send_batch(to, bucket, out);
                }
            }
        }
    }

    fn send_batch(&self, to: Channel, records: Vec<T>, out: &mut Emitter) {
        if !records.is_empty() || out.keep_empty {
            out.send(self.first + to, Message::of(records));
        }
    }

    fn channels(&self) -> std::ops::Range<Channel> {
        self.first..self.first + usize::try_from(self.tasks).unwrap_or(0)
    }
}

impl<T: Record> Push<T> for Router<T> {
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        self.edge.send(records, out);
        Ok(())
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        for to in self.edge.channels() {
            out.send(to, Message::Watermark(self.delay.hold(time)));
        }
        Ok(())
    }

    fn capture(&mut self, _id: SnapshotId, _into: &mut CapturedState) -> Result<(), TaskError> {
        Ok(())
    }

    fn restore(&mut self, _from: &RestoredState<'_>) -> Result<(), TaskError> {
        Ok(())
    }

    fn completed(&mut self, _id: SnapshotId) -> Result<(), TaskError> {
        Ok(())
    }

    fn finish(&mut self) -> Result<(), TaskError> {
        Ok(())
    }
}
