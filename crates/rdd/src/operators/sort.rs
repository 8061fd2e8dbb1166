//! A distributed sample sort. Map tasks distribute the elements to key ranges, and each range is
//! then sorted separately. A range that exceeds the memory budget uses an external merge sort.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::Arc;

use crate::data::Key;
use crate::operators::key_sample::{KeyOf, KeySample, SAMPLE_PER_PARTITION};
use crate::operators::shuffle::PieceReader;
use crate::operators::sorter::{MOVED_BYTES_MAX, Sorter, sort_by_key, sort_encoded};
use crate::plan::job::JobError;
use crate::plan::lineage::{Dependency, Shuffle};
use crate::plan::partitioner::{
    Order, Partitioner, PartitionerId, RangePartitioner, SharedPartitioner,
};
use crate::plan::rdd::Rdd;
use crate::row::has_heap;
use crate::row::sort_key::common_prefix;
use crate::storage::batch::{Sink, Target};
use crate::storage::output::Output;
use crate::storage::task::TaskContext;
use crate::{Row, SortKey};

/// The total number of key ranges for large elements. Sorting reads them and their heap data
/// in random order, which is fast only if a range fits in the CPU cache.
const RANGE_COUNT: usize = 512;
/// The minimum number of elements per range.
const RANGE_ELEMENTS_MIN: u64 = 32;
const SAMPLE_PER_RANGE: usize = 8;

impl<T: Row> Rdd<T> {
    /// Sorts the dataset by the key that `f` returns, both within and across partitions. The sort
    /// is stable. This call runs jobs to sample the keys, and may already run the shuffle.
    ///
    /// Unlike in Spark, `f` is called several times for an element, and must return the same key.
    /// For a random order, `map` to pairs with random keys, and use [`Rdd::sorted_by_key`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if one of these jobs fails.
    #[track_caller]
    pub fn sorted_by<K: SortKey>(
        &self,
        partitions: usize,
        order: Order,
        f: impl Fn(&T) -> K + Send + Sync + 'static,
    ) -> Result<Self, JobError> {
        self.admit(&f);
        let f = Arc::new(f);
        let f = move |value: &T| f(value);
        self.sample_sort::<K>(
            "sortBy",
            partitions,
            order,
            |_| None,
            move |value| Cow::Owned(f(value)),
        )
    }

    /// Sorts each partition on its own by the key that `f` returns. The sort is stable, and this
    /// call runs no job. As in [`Self::sorted_by`], `f` must always return the same key.
    #[track_caller]
    pub fn sort_within_partitions<K: SortKey>(
        &self,
        order: Order,
        f: impl Fn(&T) -> K + Send + Sync + 'static,
    ) -> Self {
        let order = self.context.send(order);
        self.admit(&f);
        let f = Arc::new(f);
        let g = f.clone();
        self.sort_partitions(
            move |values| sort_by_key::<T, K>(values, |value| Cow::Owned(f(value)), order),
            move |a, b| order.apply(g(a).compare(&g(b))),
        )
    }

    /// `sort` sorts a run in memory, and `compare` merges spilled runs.
    fn sort_partitions(
        &self,
        sort: impl Fn(&mut [T]) + Send + Sync + 'static,
        compare: impl Fn(&T, &T) -> Ordering + Send + Sync + 'static,
    ) -> Self {
        let (parent, id) = (self.clone(), self.lineage.partitioner.clone());
        self.narrow("sortWithinPartitions", id, move |p, task, sink| {
            let mut sorter = Sorter::new(task, 0, &sort);
            parent.partition(p, task, &mut |batch| sorter.add(batch))?;
            sorter.finish(&compare, sink)
        })
    }

    /// Implements `sorted_by` and `sorted_by_key`. `partitioner` gives the partitioner ID of the
    /// result, if any.
    fn sample_sort<K: SortKey>(
        &self,
        operator: &'static str,
        partitions: usize,
        order: Order,
        partitioner: fn(&RangePartitioner<K>) -> Option<PartitionerId>,
        key: impl Fn(&T) -> Cow<'_, K> + Send + Sync + Clone + 'static,
    ) -> Result<Self, JobError> {
        assert!(partitions > 0, "a dataset has at least one partition");
        self.context.check_runs_any_job("the sample of a sort")?;
        let order = self.context.on_driver(|| order);
        let (ranges, shuffle) = self.shuffle_by_range(
            &(Arc::new(key.clone()) as KeyOf<T, K>),
            partitions,
            order,
            &|ranges| {
                let (key, blocks) = (key.clone(), ranges.partitioner.partitions());
                self.exchange_in_pieces(blocks, ranges.pieces, Output::pieces, move |value| {
                    ranges.bucket(&key(value))
                })
            },
        )?;
        let (count, id) = (shuffle.reduces(), partitioner(&ranges.partitioner));
        let dependencies = vec![Dependency::Wide(shuffle.clone())];
        let compute = move |p, task: &TaskContext<'_>, mut target: Target<'_, T>| {
            let sort = |values: &mut [T]| sort_by_key(values, &key, order);
            let compare = |a: &T, b: &T| order.apply(key(a).compare(&key(b)));
            let reader = PieceReader::<T>::open(&shuffle, p, task)?;
            for piece in 0..ranges.pieces {
                if T::ALLOCATES
                    && sort_encoded(&reader, piece, &key, order, task, target.reborrow())?
                {
                    continue;
                }
                let mut sorter = Sorter::new(task, reader.length(piece), &sort);
                reader.read(piece, task, &mut |batch| sorter.add(batch.into_owned()))?;
                sorter.finish(&compare, &mut |batch| target.send(batch))?;
            }
            Ok(())
        };
        Ok(self
            .context
            .unbatched_rdd(operator, count, dependencies, id, compute))
    }

    /// Chooses balanced ranges, and returns them with their shuffle.
    ///
    /// Sampling the whole input would compute it twice. If the input is in random order, sampling
    /// the start of each partition is enough. To confirm that, this runs the shuffle and checks
    /// that the partitions are balanced. If they are, later jobs reuse the shuffle's blocks.
    fn shuffle_by_range<K: SortKey>(
        &self,
        key: &KeyOf<T, K>,
        partitions: usize,
        order: Order,
        exchange: &dyn Fn(Arc<Ranges<K>>) -> Arc<Shuffle>,
    ) -> Result<(Arc<Ranges<K>>, Arc<Shuffle>), JobError> {
        let is_small = !has_heap::<T>() && size_of::<T>() <= MOVED_BYTES_MAX;
        let target_ranges = if is_small { 1 } else { RANGE_COUNT };
        let size = (SAMPLE_PER_PARTITION * partitions).max(SAMPLE_PER_RANGE * target_ranges);
        let plan = |sample: KeySample<K>| {
            let max_ranges =
                usize::try_from(sample.elements() / RANGE_ELEMENTS_MIN).unwrap_or(target_ranges);
            let pieces = (target_ranges.min(max_ranges) / partitions).max(1);
            let ranges = Arc::new(Ranges::new(sample, partitions, pieces, order));
            (ranges.clone(), exchange(ranges))
        };
        let sample = KeySample::of_prefixes(self, key, size)?;
        if sample.is_complete() {
            return Ok(plan(sample));
        }
        if sample.seems_representative(partitions) {
            let (ranges, shuffle) = plan(sample);
            let lengths = self.partition_lengths(shuffle.clone(), ranges.pieces)?;
            let mean = lengths.iter().sum::<usize>() / partitions;
            if lengths.iter().all(|length| *length <= mean + mean / 3) {
                return Ok((ranges, shuffle));
            }
        }
        Ok(plan(KeySample::of_all(self, key, size)?))
    }

    /// Runs a shuffle of this dataset, and returns the number of elements for each partition.
    fn partition_lengths(
        &self,
        shuffle: Arc<Shuffle>,
        pieces: usize,
    ) -> Result<Vec<usize>, JobError> {
        let (count, dependencies) = (shuffle.reduces(), vec![Dependency::Wide(shuffle.clone())]);
        let compute = move |p, task: &TaskContext<'_>, sink: Sink<'_, usize>| {
            let reader = PieceReader::<T>::open(&shuffle, p, task)?;
            sink(vec![(0..pieces).map(|piece| reader.length(piece)).sum()])
        };
        self.context
            .rdd("partitionLengths", count, dependencies, None, compute)
            .collect()
    }
}

impl<K: Key + SortKey> Rdd<K> {
    /// Samples the dataset, and creates a partitioner whose ranges hold roughly equal numbers of
    /// elements.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the sampling job fails.
    pub fn sample_ranges(
        &self,
        partitions: usize,
        order: Order,
    ) -> Result<SharedPartitioner<K>, JobError> {
        let size = SAMPLE_PER_PARTITION * partitions;
        let key: KeyOf<K, K> = Arc::new(|key| Cow::Borrowed(key));
        let sample = KeySample::of_all(self, &key, size)?;
        let ranges =
            RangePartitioner::of_weighted_sample(sample.into_weighted(), partitions, order);
        Ok(Arc::new(ranges).into())
    }
}

impl<K: SortKey, V: Row> Rdd<(K, V)> {
    /// Like [`Rdd::sorted_by`], but sorts pairs by their key. The order of values with equal keys
    /// is unspecified.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the sampling job fails.
    pub fn sorted_by_key(&self, partitions: usize, order: Order) -> Result<Self, JobError> {
        let id = |ranges: &RangePartitioner<K>| Some(ranges.id());
        self.sample_sort::<K>("sortByKey", partitions, order, id, |pair| {
            Cow::Borrowed(&pair.0)
        })
    }

    /// Keeps the pairs with keys in `low..=high`.
    pub fn filter_by_range(&self, low: K, high: K) -> Self {
        let (low, high) = self.context.on_driver(|| (low, high));
        self.trusting()
            .filter(move |(key, _)| low.compare(key).is_le() && key.compare(&high).is_le())
    }
}

impl<K: Key + SortKey, V: SortKey> Rdd<(K, V)> {
    /// Moves each pair to its key's partition and sorts each partition by key, then value.
    pub fn repartition_and_sort_within_partitions(
        &self,
        partitioner: impl Into<SharedPartitioner<K>>,
    ) -> Self {
        self.partition_by(partitioner)
            .sort_partitions(|pairs| pairs.sort_by(SortKey::compare), SortKey::compare)
    }
}

/// A range partitioner whose partitions are divided further into smaller key ranges. Each small
/// range is stored as a separate part (*piece*) of a shuffle block, so it can be sorted on its own.
struct Ranges<K> {
    partitioner: RangePartitioner<K>,
    /// Number of pieces of each partition.
    pieces: usize,
    /// The inclusive upper bounds of the ranges, in ascending order. The last range is unbounded.
    bounds: Vec<K>,
    /// What the abbreviations of the bounds skip.
    prefix: Vec<u8>,
    abbreviations: Vec<u64>,
    /// The output bucket of each range, computed as `partition * pieces + piece`.
    buckets: Vec<usize>,
}

impl<K: SortKey> Ranges<K> {
    fn new(sample: KeySample<K>, partitions: usize, pieces: usize, order: Order) -> Self {
        let sample = sample.into_weighted();
        let quantiles = |count| RangePartitioner::of_sorted_sample(&sample, count, order);
        // Both sets of bounds are quantiles of the same sample. Every partition bound is therefore
        // also a range bound, and each partition has at most `pieces` ranges.
        let (partitioner, bounds) = (quantiles(partitions), quantiles(partitions * pieces).bounds);
        let mut buckets = vec![0];
        for (range, bound) in bounds.iter().enumerate() {
            // After a partition bound, the next range is the first piece of the next partition.
            // Otherwise it is the next piece of the same partition.
            let previous = partitioner.bounds.binary_search_by(|it| it.compare(bound));
            buckets.push(previous.map_or(buckets[range] + 1, |partition| (partition + 1) * pieces));
        }
        if order == Order::Descending {
            let last = partitioner.partitions() * pieces - 1;
            buckets
                .iter_mut()
                .for_each(|bucket| *bucket = last - *bucket);
        }
        let prefix = common_prefix(bounds.iter());
        let abbreviations = bounds.iter().map(|key| key.abbreviate(&prefix)).collect();
        Self {
            partitioner,
            pieces,
            bounds,
            prefix,
            abbreviations,
            buckets,
        }
    }

    #[inline]
    fn bucket(&self, key: &K) -> usize {
        let number = key.abbreviate(&self.prefix);
        let start = self.abbreviations.partition_point(|bound| *bound < number);
        // Full keys need to be compared only if the abbreviation ties with a bound.
        if self.abbreviations.get(start) != Some(&number) {
            return self.buckets[start];
        }
        let end = self.abbreviations.partition_point(|bound| *bound <= number);
        let ties = &self.bounds[start..end];
        self.buckets[start + ties.partition_point(|bound| bound.compare(key).is_lt())]
    }
}
