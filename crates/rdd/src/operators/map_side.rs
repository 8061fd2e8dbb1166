//! Combines values by key on the map side of a shuffle. If keys rarely repeat in the first records,
//! only the most frequent (*heavy*) keys are combined from then on. If equal keys are adjacent, as
//! in sorted input, they are combined without a table.
//!
//! Each shuffle block is subdivided by hash into *pieces*, so that the reducer's hash tables fit
//! the CPU cache.

use std::borrow::Borrow;
use std::hash::Hash;

use rustc_hash::FxHashMap;

use crate::Row;
use crate::data::{Key, hash_to_bucket, key_hash};
use crate::operators::combine::Combiner;
use crate::plan::partitioner::SharedPartitioner;
use crate::row::{deep_size, has_heap};
use crate::storage::block_writer::BlockWriter;
use crate::storage::output::Output;
use crate::storage::task::{Halt, TaskContext};

/// Returns the number of pieces per block for a shuffle with this many partitions.
pub(crate) fn pieces(partitions: usize) -> usize {
    (PIECES_PER_TASK / partitions).max(1)
}

/// The output of one map task. Pairs are grouped by reduce partition, and each partition is
/// subdivided by key hash into pieces.
pub(crate) struct Buckets<'a, K, C> {
    partitioner: &'a SharedPartitioner<K>,
    by_hash: bool,
    pieces: usize,
    buckets: usize,
    writer: BlockWriter<(K, C)>,
}

impl<'a, K: Key, C: Row> Buckets<'a, K, C> {
    fn new(task: &TaskContext<'_>, partitioner: &'a SharedPartitioner<K>) -> Self {
        let partitions = partitioner.0.partitions();
        let pieces = pieces(partitions);
        Self {
            by_hash: partitioner.by_hash().is_some(),
            partitioner,
            pieces,
            buckets: partitions * pieces,
            writer: BlockWriter::for_shuffle(task, partitions, pieces, Output::pieces),
        }
    }

    #[inline(always)]
    fn push(&mut self, key: K, value: C) -> Result<(), Halt> {
        // With a hash partitioner, a single mapping of the hash selects both the partition and the
        // piece, so the pieces subdivide the partition's hash range.
        let (before, bucket_count) = if self.by_hash {
            (0, self.buckets)
        } else {
            (
                self.partitioner.0.partition(&key) * self.pieces,
                self.pieces,
            )
        };
        self.writer.push(
            before + hash_to_bucket(key_hash(&key), bucket_count),
            (key, value),
        )
    }
}

/// The adaptive combiner of one map task.
pub(crate) struct MapSideCombiner<'a, K, C> {
    table: Option<Combiner<'a, K, C>>,
    /// Keys that were frequent in the first records. They are still combined after the table is
    /// dropped.
    heavy: FxHashMap<K, Option<C>>,
    sampled: FxHashMap<K, usize>,
    records: usize,
    /// How many of the first records had the same key as their predecessor.
    adjacent_repeats: usize,
    is_clustered: bool,
    always_combine: bool,
    buckets: Buckets<'a, K, C>,
}

impl<'a, K: Key, C: Row> MapSideCombiner<'a, K, C> {
    pub(crate) fn new(
        task: &TaskContext<'_>,
        partitioner: &'a SharedPartitioner<K>,
        merge: &'a dyn Fn(&mut C, C),
    ) -> Self {
        Self {
            table: Some(Combiner::new(task, 0, merge)),
            heavy: FxHashMap::default(),
            sampled: FxHashMap::default(),
            records: 0,
            adjacent_repeats: 0,
            is_clustered: false,
            always_combine: false,
            buckets: Buckets::new(task, partitioner),
        }
    }

    pub(crate) fn add_all<V: Row>(
        &mut self,
        pairs: Vec<(K, V)>,
        create: &impl Fn(V) -> C,
        add: &impl Fn(&mut C, V),
    ) -> Result<(), Halt> {
        if let Some(table) = &mut self.table {
            if self.records < TRIAL_RECORDS {
                self.adjacent_repeats +=
                    pairs.windows(2).filter(|two| two[0].0 == two[1].0).count();
            }
            for (key, value) in pairs {
                if self.records < TRIAL_RECORDS && self.records.is_multiple_of(SAMPLE_INTERVAL) {
                    sample(&mut self.sampled, key.clone());
                }
                self.records += 1;
                table.add(key, value, create, add)?;
            }
            return self.check_combine_ratio();
        }
        let mut pairs = pairs.into_iter();
        while let Some((key, value)) = pairs.next() {
            match self.heavy.get_mut(&key) {
                Some(Some(sum)) => add(sum, value),
                Some(none) => *none = Some(create(value)),
                None => {
                    let mut sum = create(value);
                    while self.is_clustered
                        && pairs.as_slice().first().is_some_and(|next| next.0 == key)
                        && let Some((_, value)) = pairs.next()
                    {
                        add(&mut sum, value);
                    }
                    self.buckets.push(key, sum)?;
                }
            }
        }
        Ok(())
    }

    /// Like [`Self::add_all`], for one pair.
    #[inline]
    pub(crate) fn add_one<V: Row>(
        &mut self,
        (key, value): (K, V),
        create: &impl Fn(V) -> C,
        add: &impl Fn(&mut C, V),
    ) -> Result<(), Halt> {
        match &mut self.table {
            Some(table) if self.records >= TRIAL_RECORDS => {
                self.records += 1;
                let keys = table.keys();
                table.add(key, value, create, add)?;
                if table.keys() == keys {
                    return Ok(());
                }
                self.check_combine_ratio()
            }
            None if !self.heavy.contains_key(&key) => self.buckets.push(key, create(value)),
            _ => self.add_all(vec![(key, value)], create, add),
        }
    }

    /// Like [`Self::add_one`], but copies the key only if it is new.
    pub(crate) fn add_borrowed<Q, V: Row>(
        &mut self,
        key: &Q,
        value: V,
        create: &impl Fn(V) -> C,
        add: &impl Fn(&mut C, V),
    ) -> Result<(), Halt>
    where
        K: Borrow<Q> + for<'q> From<&'q Q>,
        Q: Hash + Eq + ?Sized,
    {
        self.records += 1;
        if let Some(table) = &mut self.table {
            if self.records <= TRIAL_RECORDS && self.records.is_multiple_of(SAMPLE_INTERVAL) {
                sample(&mut self.sampled, K::from(key));
            }
            return table.add_borrowed(key, value, create, add);
        }
        match self.heavy.get_mut(key) {
            Some(Some(sum)) => add(sum, value),
            Some(none) => *none = Some(create(value)),
            None => self.buckets.push(K::from(key), create(value))?,
        }
        Ok(())
    }

    /// Stops combining if more than half of the records had a new key. Even if those keys repeat
    /// later, the reducer's small tables combine them faster than one large table here.
    pub(crate) fn check_combine_ratio(&mut self) -> Result<(), Halt> {
        let keys = self.table.as_ref().map_or(0, Combiner::keys);
        if self.always_combine || self.records < TRIAL_RECORDS {
            return Ok(());
        }
        // A table is also of no use if there are many keys, and nearly every run has a new one.
        let runs = self.records - self.adjacent_repeats;
        self.is_clustered = self.adjacent_repeats > self.records / 8
            && keys > (self.records / 8).max(runs - runs / 8);
        if keys <= self.records / 2 && !self.is_clustered {
            return Ok(());
        }
        let samples: usize = self.sampled.values().sum();
        self.heavy = std::mem::take(&mut self.sampled)
            .into_iter()
            .filter(|(_, count)| count * HEAVY_KEY_RATIO >= samples && *count > 1)
            .map(|(key, _)| (key, None))
            .collect();
        // Keep using the table if heavy keys have states with heap data. Such states may grow
        // without bound, and `heavy` cannot spill them.
        if has_heap::<C>() && !self.heavy.is_empty() {
            self.heavy.clear();
            self.always_combine = true;
            return Ok(());
        }
        self.flush_table()
    }

    pub(crate) fn finish(mut self) -> Result<Vec<Output>, Halt> {
        self.flush_table()?;
        for (key, sum) in self.heavy {
            if let Some(sum) = sum {
                self.buckets.push(key, sum)?;
            }
        }
        self.buckets.writer.finish()
    }

    fn flush_table(&mut self) -> Result<(), Halt> {
        let Some(mut table) = self.table.take() else {
            return Ok(());
        };
        table.flush(&mut |batch| {
            for (key, sum) in batch {
                self.buckets.push(key, sum)?;
            }
            Ok(())
        })
    }
}

/// Counts a sampled key. Large keys are skipped, because the sample is not charged to the memory
/// budget.
fn sample<K: Key>(sampled: &mut FxHashMap<K, usize>, key: K) {
    if deep_size(&key) <= 1024 {
        *sampled.entry(key).or_insert(0) += 1;
    }
}

/// The sink for the key-value pairs that the closure of [`crate::Rdd::reduce_pairs_by_key`] emits.
pub struct Pairs<'a, 'm, K, V> {
    side: &'a mut MapSideCombiner<'m, K, V>,
    merge: &'a dyn Fn(&mut V, V),
    failed: Option<Halt>,
}

impl<K, V> std::fmt::Debug for Pairs<'_, '_, K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pairs").finish_non_exhaustive()
    }
}

impl<'a, 'm, K: Key, V: Row> Pairs<'a, 'm, K, V> {
    pub(crate) fn new(
        side: &'a mut MapSideCombiner<'m, K, V>,
        merge: &'a dyn Fn(&mut V, V),
    ) -> Self {
        Self {
            side,
            merge,
            failed: None,
        }
    }

    /// Adds a pair.
    pub fn add<Q>(&mut self, key: &Q, value: V)
    where
        K: Borrow<Q> + for<'q> From<&'q Q>,
        Q: Hash + Eq + ?Sized,
    {
        if self.failed.is_some() {
            return;
        }
        let added = self
            .side
            .add_borrowed(key, value, &|first| first, &self.merge);
        self.failed = added.err();
    }

    pub(crate) fn finish(self) -> Result<(), Halt> {
        match self.failed {
            Some(failed) => Err(failed),
            None => self.side.check_combine_ratio(),
        }
    }
}

/// Total number of pieces in the blocks of one map task.
const PIECES_PER_TASK: usize = 256;
/// Number of records after which the map side decides whether combining pays off.
const TRIAL_RECORDS: usize = 32 * 1024;
/// The sampling interval for finding heavy keys among the first `TRIAL_RECORDS` records.
const SAMPLE_INTERVAL: usize = 16;
/// A key is heavy if it makes up at least `1 / HEAVY_KEY_RATIO` of the samples.
const HEAVY_KEY_RATIO: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::test_env::TestEnv;

    #[test]
    fn adjacent_keys_are_combined_without_a_table() {
        let (env, partitioner) = (TestEnv::new(usize::MAX), SharedPartitioner::from(1));
        let add = |sum: &mut usize, value| *sum += value;
        let mut side = MapSideCombiner::new(&TaskContext::new(&env, 0), &partitioner, &add);
        let trial = (0..TRIAL_RECORDS).map(|n| (2 + n / 4, 1));
        for batch in [trial.collect(), vec![(0, 1), (0, 2), (1, 4), (0, 8)]] {
            side.add_all(batch, &|first| first, &add).unwrap();
        }
        let block = side.finish().unwrap()[0].block();
        let mut pairs = block.values::<Vec<(usize, usize)>>().unwrap().concat();
        pairs.sort_unstable();
        assert_eq!(pairs[..4], [(0, 3), (0, 8), (1, 4), (2, 4)]);
    }

    #[test]
    fn high_cardinality_input_combines_only_heavy_keys() {
        let (env, partitioner) = (TestEnv::new(usize::MAX), SharedPartitioner::from(4));
        let add = |sum: &mut usize, value| *sum += value;
        for (keys, expected) in [
            (TRIAL_RECORDS / 2, vec![4]),
            (TRIAL_RECORDS / 2 + 1, vec![2, 1, 1]),
        ] {
            let mut side = MapSideCombiner::new(&TaskContext::new(&env, 0), &partitioner, &add);
            let trial =
                (0..TRIAL_RECORDS - 1).map(|key| (if key < keys { key } else { key % 2 }, 1));
            for batch in [trial.collect(), vec![(16, 1)], [(0, 1), (16, 1)].repeat(2)] {
                side.add_all(batch, &|first| first, &add).unwrap();
            }
            let mut pairs: Vec<(usize, usize)> = Vec::new();
            for output in side.finish().unwrap() {
                let pieces = output.block().values::<Vec<(usize, usize)>>().unwrap();
                assert_eq!(pieces.iter().filter(|piece| !piece.is_empty()).count(), 64);
                pairs.extend(pieces.concat());
            }
            let sums =
                |key| Vec::from_iter(pairs.iter().filter(|pair| pair.0 == key).map(|pair| pair.1));
            assert_eq!(sums(16), expected);
            assert_eq!(sums(0).len(), expected.len().min(2));
        }
    }
}
