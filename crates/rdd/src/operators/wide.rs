//! Operators on any element type that need a shuffle.

use std::sync::Arc;

use crate::Row;
use crate::data::Key;
use crate::plan::job::JobError;
use crate::plan::partitioner::{Partitioner, PartitionerId, SharedPartitioner};
use crate::plan::rdd::Rdd;

impl<T: Row> Rdd<T> {
    /// Distributes the elements evenly over `partitions` partitions, by position.
    pub fn repartition(&self, partitions: usize) -> Self {
        // Round-robin from a different start in each partition, so that short partitions do not all
        // fill partition 0.
        let numbered = self.map_with_position("repartition", |p, i, value| (i + p as u64, value));
        numbered
            .partition_by(Arc::new(ModuloPartitioner(partitions)))
            .values()
    }

    /// Groups elements by the key that `f` returns.
    #[track_caller]
    pub fn group_by<K: Key>(
        &self,
        partitioner: impl Into<SharedPartitioner<K>>,
        f: impl Fn(&T) -> K + Send + Sync + 'static,
    ) -> Rdd<(K, Vec<T>)> {
        self.key_by(f).group_by_key(partitioner)
    }

    /// Pairs each element with its position in the whole dataset. Runs a job that counts the
    /// elements of each partition.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the counting job fails.
    pub fn zip_with_index(&self) -> Result<Rdd<(T, u64)>, JobError> {
        let counts = self.collect_folded(0u64, |count, batch| *count += batch.len() as u64)?;
        let starts: Vec<u64> = counts
            .iter()
            .scan(0, |total, count| {
                let start = *total;
                *total += count;
                Some(start)
            })
            .collect();
        let parent = self.clone();
        Ok(self.narrow("zipWithIndex", None, move |p, task, sink| {
            let mut positions = starts[p]..;
            parent.partition(p, task, &mut |batch| {
                sink(batch.into_iter().zip(&mut positions).collect())
            })?;
            // If the partition's length has changed, indexes would be duplicated or skipped.
            assert!(
                positions.start - starts[p] == counts[p],
                "the partition has changed since zip_with_index counted it: checkpoint it first"
            );
            Ok(())
        }))
    }
}

impl<T: Key> Rdd<T> {
    /// Removes duplicates.
    pub fn distinct(&self, partitions: usize) -> Self {
        self.unit_pairs().distinct_keys(partitions.into()).keys()
    }

    /// Returns the elements that occur in both datasets, without duplicates.
    pub fn intersection(&self, other: &Self, partitions: usize) -> Self {
        let keys = |rdd: &Self| rdd.unit_pairs().distinct_keys(partitions.into());
        keys(self).join(&keys(other), partitions).keys()
    }

    /// Returns the elements that do not occur in `other`. Duplicates are kept.
    pub fn subtract(&self, other: &Self, partitions: usize) -> Self {
        self.unit_pairs()
            .subtract_by_key(&other.unit_pairs(), partitions)
            .keys()
    }

    pub(crate) fn unit_pairs(&self) -> Rdd<(T, ())> {
        self.map(|key| (key, ()))
    }
}

impl<K: Key> Rdd<(K, ())> {
    pub(crate) fn distinct_keys(&self, partitioner: SharedPartitioner<K>) -> Self {
        self.reduce_by_key(partitioner, |(), ()| ())
    }
}

/// Assigns each key to partition `key % partitions`. Used by `repartition`.
struct ModuloPartitioner(usize);

impl Partitioner<u64> for ModuloPartitioner {
    fn partitions(&self) -> usize {
        self.0
    }

    fn partition(&self, key: &u64) -> usize {
        usize::try_from(key % self.0 as u64).expect("less than the number of partitions")
    }

    fn id(&self) -> PartitionerId {
        PartitionerId {
            kind: "remainder".to_owned(),
            partitions: self.0,
            digest: 0,
        }
    }
}
