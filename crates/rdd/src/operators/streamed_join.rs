//! A join that shuffles its left side only if the right side turns out to be large.
//!
//! The stages of a job are fixed before any size is known. So the right side is shuffled first, and
//! reports its size in one further block. If that is small, the left side's shuffle moves nothing,
//! and the join's tasks compute the left side themselves. The choice depends on the data alone, and
//! not on the memory budget.

use std::sync::Arc;

use crate::Row;
use crate::data::Key;
use crate::operators::hash_join::{OuterSides, hash_join, probe_table};
use crate::operators::join_table::{INDEX_BYTES, JoinIndex, JoinTable};
use crate::plan::job::datasets_of_stage;
use crate::plan::lineage::{Dependency, Shuffle};
use crate::plan::partitioner::{Partitioner, SharedPartitioner};
use crate::plan::rdd::Rdd;
use crate::row::has_heap;
use crate::storage::batch::{CowSink, Target};
use crate::storage::block_writer::BlockWriter;
use crate::storage::output::Output;
use crate::storage::task::{Halt, TaskContext};

/// The largest right side that is given to every task.
const STREAMED_BYTES_MAX: usize = 32 << 20;
/// In a loop, each job would otherwise repeat all earlier joins.
const JOINS_PER_STAGE_MAX: usize = 4;
const SIZE_OPERATOR: &str = "joinSize";

/// The size of a join's right side.
#[derive(Clone, Copy, Default, Row)]
struct Size {
    pairs: usize,
    /// Counting stops soon after [`STREAMED_BYTES_MAX`].
    bytes: usize,
}

impl Size {
    fn is_small(self) -> bool {
        self.bytes <= STREAMED_BYTES_MAX
    }

    /// Counts heap data by its encoding, because a spill changes spare capacity.
    #[inline(always)]
    fn add<T: Row>(&mut self, pair: &T, scratch: &mut Vec<u8>) {
        scratch.clear();
        if has_heap::<T>() && self.is_small() {
            pair.encode(scratch);
        }
        self.pairs += 1;
        self.bytes += size_of::<T>() + scratch.len();
    }
}

impl Rdd<Size> {
    fn total(&self, task: &TaskContext<'_>) -> Result<Size, Halt> {
        let total = task.shared(self.lineage.id, || {
            let parts = self.collect_partition(0, task)?;
            Ok(Size {
                pairs: parts.iter().map(|part| part.pairs).sum(),
                bytes: parts.iter().map(|part| part.bytes).sum(),
            })
        });
        Ok(*total?)
    }
}

impl<K: Key, V: Row> Rdd<(K, V)> {
    /// Returns whether streaming can save a shuffle without leaving workers idle.
    pub(super) fn may_stream_past<W: Row>(
        &self,
        right: &Rdd<(K, W)>,
        to: &SharedPartitioner<K>,
    ) -> bool {
        let id = Some(to.0.id());
        let has_partitioner = self.lineage.partitioner == id || right.lineage.partitioner == id;
        let own = self.num_partitions();
        let busy_workers = own.min(self.context.parallelism());
        !has_partitioner && (busy_workers..=own).contains(&to.0.partitions())
    }

    pub(super) fn has_room_for_join(&self) -> bool {
        let earlier = datasets_of_stage(&self.lineage);
        earlier
            .iter()
            .filter(|it| it.operator == SIZE_OPERATOR)
            .count()
            < JOINS_PER_STAGE_MAX
    }

    pub(super) fn streamed_join<W: Row, U: Row>(
        &self,
        operator: &'static str,
        right: &Rdd<(K, W)>,
        partitioner: &SharedPartitioner<K>,
        unmatched: OuterSides,
        row: impl Fn(Option<V>, Option<W>) -> Option<U> + Send + Sync + 'static,
    ) -> Rdd<(K, U)> {
        let count = partitioner.0.partitions();
        let left = self.clone();
        let shuffle = right.exchange_with_size(partitioner.clone());
        let right = self.read_blocks::<(K, W)>("partitionBy", &shuffle, 0..count);
        let size = self.read_blocks::<Size>(SIZE_OPERATOR, &shuffle, count..count + 1);
        let shuffled = left.unless_small(&size).partition_by(partitioner.clone());
        let parents = [
            &left.lineage,
            &shuffled.lineage,
            &right.lineage,
            &size.lineage,
        ];
        let dependencies = parents.map(|it| Dependency::Narrow(it.clone())).into();
        let compute = move |p: usize, task: &TaskContext<'_>, target: Target<'_, (K, U)>| {
            let size = size.total(task)?;
            if !size.is_small() {
                let read_left = |sink: CowSink<'_, _>| shuffled.partition_cow(p, task, sink);
                let read_right = |sink: CowSink<'_, _>| right.partition_cow(p, task, sink);
                return hash_join(&read_left, &read_right, unmatched, task, &row, target);
            }
            let own = p * left.num_partitions() / count..(p + 1) * left.num_partitions() / count;
            let read_left = |sink: CowSink<'_, _>| {
                own.clone()
                    .try_for_each(|q| left.partition_cow(q, task, sink))
            };
            if size.bytes + size.pairs * INDEX_BYTES > task.spill_policy().0 {
                let read_right = |sink: CowSink<'_, _>| {
                    (0..count).try_for_each(|q| right.partition_cow(q, task, sink))
                };
                return hash_join(&read_left, &read_right, unmatched, task, &row, target);
            }
            let table = task.shared(right.lineage.id, || {
                let mut pairs = Vec::with_capacity(size.pairs);
                for q in 0..count {
                    right.partition_ref(q, task, &mut |batch| {
                        pairs.extend_from_slice(batch);
                        Ok(())
                    })?;
                }
                Ok((JoinIndex::of(&pairs), pairs))
            })?;
            let (index, pairs) = &*table;
            probe_table(
                &read_left,
                JoinTable::new(pairs, index, false),
                unmatched,
                &row,
                target,
            )
        };
        self.context
            .unbatched_rdd(operator, count, dependencies, None, compute)
    }

    /// Creates a shuffle with a block for each partition, and a last one with its [`Size`].
    fn exchange_with_size(&self, partitioner: SharedPartitioner<K>) -> Arc<Shuffle> {
        let count = partitioner.0.partitions();
        let by_hash = partitioner.by_hash();
        let parent = self.clone();
        let map = move |p: usize, task: &TaskContext<'_>| {
            let mut writer = BlockWriter::for_shuffle(task, count, 1, Output::single_piece);
            let mut size = Size::default();
            let mut scratch = Vec::new();
            parent.partition_each(p, task, |pair| {
                size.add(&pair, &mut scratch);
                let block = match by_hash {
                    Some(hash) => hash.partition(&pair.0),
                    None => partitioner.0.partition(&pair.0),
                };
                writer.push(block, pair)
            })?;
            let mut outputs = writer.finish()?;
            outputs.push(Output::of(vec![size]));
            Ok(outputs)
        };
        self.context
            .shuffle(self.lineage.clone(), count + 1, Box::new(map))
    }

    /// Returns a dataset with a partition for each of these blocks of a shuffle.
    fn read_blocks<T: Row>(
        &self,
        operator: &'static str,
        shuffle: &Arc<Shuffle>,
        blocks: std::ops::Range<usize>,
    ) -> Rdd<T> {
        let dependencies = vec![Dependency::Wide(shuffle.clone())];
        let shuffle = shuffle.clone();
        self.context.stored_rdd(
            operator,
            blocks.len(),
            dependencies,
            None,
            move |p, task, sink| shuffle.read(blocks.start + p, task, sink),
        )
    }

    /// Returns this dataset, but without elements if `size` is small.
    fn unless_small(&self, size: &Rdd<Size>) -> Self {
        let dependencies = [&self.lineage, &size.lineage].map(|it| Dependency::Narrow(it.clone()));
        let parent = self.clone();
        let size = size.clone();
        let compute = move |p, task: &TaskContext<'_>, target: Target<'_, (K, V)>| match target {
            _ if size.total(task)?.is_small() => Ok(()),
            Target::Batches(sink) => parent.partition(p, task, sink),
            Target::Elements(sink) => parent.partition_each(p, task, sink),
        };
        self.context.unbatched_rdd(
            "unlessStreamed",
            self.num_partitions(),
            dependencies.into(),
            None,
            compute,
        )
    }
}
