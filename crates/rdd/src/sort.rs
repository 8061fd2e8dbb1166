//! Sorting: ranges from a sample of the keys, then an external merge sort of each range.

use std::cmp::Reverse;
use std::mem::needs_drop;
use std::sync::Arc;

use crate::batch::{BATCH, Batcher};
use crate::data::{Data, Key};
use crate::job::JobError;
use crate::lineage::Dependency;
use crate::narrow::Random;
use crate::partitioner::{Parts, RangePartitioner};
use crate::rdd::{Rdd, Sink, append};
use crate::run_file::{Compare, Runs};
use crate::size::{deep_size, total_size};
use crate::task::{Halt, TaskContext};

impl<T: Data> Rdd<T> {
    /// Sorts by the key that `f` returns: the partitions are in order, and each is sorted. Runs a
    /// job that samples the keys.
    ///
    /// # Errors
    ///
    /// [`JobError`] of the sampling job.
    pub fn sort_by<K: Key + Ord>(
        &self,
        partitions: usize,
        descending: bool,
        f: impl Fn(&T) -> K + Send + Sync + Clone + 'static,
    ) -> Result<Self, JobError> {
        let g = f.clone();
        let keys = self.map(move |value| g(&value));
        let parts = keys.range_partitioner(partitions, descending)?;
        let (key, count) = (f.clone(), parts.0.partitions());
        let shuffle = self.exchange(count, move |value| parts.0.partition(&key(value)));
        let dependencies = vec![Dependency::Wide(shuffle.clone())];
        Ok(self
            .context
            .rdd("sortBy", count, dependencies, None, move |p, task, sink| {
                let sort = |values: &mut [T]| {
                    if descending {
                        sort_by_key(values, |value| Reverse(f(value)));
                    } else {
                        sort_by_key(values, &f);
                    }
                };
                let compare = |a: &T, b: &T| {
                    if descending {
                        f(b).cmp(&f(a))
                    } else {
                        f(a).cmp(&f(b))
                    }
                };
                let mut sorter = Sorter::new(task, &sort);
                shuffle.read(p, task, &mut |batch| sorter.add(batch.into_owned()))?;
                sorter.finish(&compare, sink)
            }))
    }

    fn sort_partitions(
        &self,
        operator: &'static str,
        compare: impl Fn(&T, &T) -> std::cmp::Ordering + Send + Sync + 'static,
    ) -> Self {
        let parent = self.clone();
        self.narrow(
            operator,
            self.lineage.partitioner.clone(),
            move |p, task, sink| {
                let sort = |values: &mut [T]| values.sort_by(&compare);
                let mut sorter = Sorter::new(task, &sort);
                parent.partition(p, task, &mut |batch| sorter.add(batch))?;
                sorter.finish(&compare, sink)
            },
        )
    }
}

impl<K: Key + Ord> Rdd<K> {
    /// Creates ranges of about the same size for these elements, from a sample.
    ///
    /// # Errors
    ///
    /// [`JobError`] of the job that takes the sample.
    pub fn range_partitioner(
        &self,
        partitions: usize,
        descending: bool,
    ) -> Result<Parts<K>, JobError> {
        let each = (SAMPLE_PER_RANGE * partitions).div_ceil(self.num_partitions());
        let mut samples = self.samples(each)?;
        let whole: u64 = samples.iter().map(|(count, _)| count).sum();
        // A partition larger than average is sampled again, in proportion to its size.
        for (p, sample) in samples.iter_mut().enumerate() {
            let share = (SAMPLE_PER_RANGE * partitions) as u128 * u128::from(sample.0);
            let share = usize::try_from(share.div_ceil(u128::from(whole.max(1)))).unwrap_or(each);
            if share > 2 * each
                && let Some(more) = self.some(p..p + 1).samples(share)?.pop()
            {
                *sample = more;
            }
        }
        let weighted = samples.into_iter().flat_map(|(count, keys)| {
            // Fixed-point number, since an element's weight may be fractional.
            let weight = (count << 16) / (keys.len() as u64).max(1);
            keys.into_iter().map(move |key| (key, weight))
        });
        Ok(Parts(Arc::new(RangePartitioner::from_weighted_sample(
            weighted.collect(),
            partitions,
            descending,
        ))))
    }

    /// Returns the number of elements of each partition, and a sample of about `wanted` elements.
    fn samples(&self, wanted: usize) -> Result<Vec<(u64, Vec<K>)>, JobError> {
        let parent = self.clone();
        let sampled = self.narrow("sampleKeys", None, move |p, task, sink| {
            // The program holds the samples of all partitions at once.
            let limit = task.spill_policy().0.max(4 << 20) / parent.num_partitions();
            let mut random = Random::new(SAMPLE_SEED, p as u64);
            let (mut keys, mut bytes) = (Vec::new(), 0);
            // Takes one in `step` consecutive elements, at random: spread over the partition, and
            // independent of its order. A full sample is halved, and the step doubled.
            let (mut count, mut next, mut step) = (0u64, 0u64, 1u64);
            parent.partition_ref(p, task, &mut |batch| {
                while let Some(key) = batch.get(usize::try_from(next - count).unwrap_or(usize::MAX))
                {
                    bytes += deep_size(key);
                    keys.push(key.clone());
                    if keys.len().is_multiple_of(2) && (keys.len() >= 2 * wanted || bytes > limit) {
                        let half = keys.len() / 2;
                        for i in 0..half {
                            keys.swap(i, 2 * i + usize::from(random.unit() < 0.5));
                        }
                        keys.truncate(half);
                        bytes = total_size(&keys);
                        step *= 2;
                    }
                    next = keys.len() as u64 * step + random.next() % step;
                }
                count += batch.len() as u64;
                Ok(())
            })?;
            sink(vec![(count, keys)])
        });
        sampled.collect()
    }
}

impl<K: Key + Ord, V: Data> Rdd<(K, V)> {
    /// Sorts by key. See [`Rdd::sort_by`]; the order of values with equal keys is not specified.
    ///
    /// # Errors
    ///
    /// [`JobError`] of the job that samples.
    pub fn sort_by_key(&self, partitions: usize, descending: bool) -> Result<Self, JobError> {
        let parts = self.keys().range_partitioner(partitions, descending)?;
        Ok(self
            .partition_by(parts)
            .sort_partitions("sortByKey", move |a, b| {
                if descending {
                    b.0.cmp(&a.0)
                } else {
                    a.0.cmp(&b.0)
                }
            }))
    }

    /// Keeps the pairs with keys in `low..=high`.
    pub fn filter_by_range(&self, low: K, high: K) -> Self {
        self.filter(move |(key, _)| low <= *key && *key <= high)
    }
}

impl<K: Key, V: Data + Ord> Rdd<(K, V)>
where
    K: Ord,
{
    /// Moves each pair to its key's partition and sorts each partition by key, then value.
    pub fn repartition_and_sort_within_partitions(&self, parts: impl Into<Parts<K>>) -> Self {
        self.partition_by(parts)
            .sort_partitions("sortWithinPartitions", Ord::cmp)
    }
}

/// A stable sort that writes a run whenever its buffer is full.
struct Sorter<'a, T> {
    buffer: Vec<T>,
    bytes: usize,
    limit: usize,
    runs: Runs,
    sort: &'a dyn Fn(&mut [T]),
}

impl<'a, T: Data> Sorter<'a, T> {
    fn new(task: &TaskContext<'_>, sort: &'a dyn Fn(&mut [T])) -> Self {
        let (limit, directory) = task.spill_policy();
        Self {
            buffer: Vec::new(),
            bytes: 0,
            // The remaining third of the limit is for scratch space or cached keys.
            limit: limit / 3 * 2,
            runs: Runs::new(limit, directory),
            sort,
        }
    }

    fn add(&mut self, batch: Vec<T>) -> Result<(), Halt> {
        self.bytes += total_size(&batch);
        append(&mut self.buffer, batch);
        if self.bytes > self.limit {
            (self.sort)(&mut self.buffer);
            self.runs.add(&self.buffer)?;
            self.buffer.clear();
            self.bytes = 0;
        }
        Ok(())
    }

    fn finish(mut self, compare: Compare<'_, T>, sink: Sink<'_, T>) -> Result<(), Halt> {
        (self.sort)(&mut self.buffer);
        if self.runs.is_empty() {
            return sink(self.buffer);
        }
        self.runs.add(&self.buffer)?;
        drop(self.buffer);
        let mut out = Batcher::new(BATCH, sink);
        self.runs.merge(compare, &mut |value| out.push(value))?;
        out.flush()
    }
}

/// Keys with heap data are computed once, since each call of `key` allocates.
fn sort_by_key<T, K: Ord>(values: &mut [T], key: impl Fn(&T) -> K) {
    if const { needs_drop::<K>() } {
        values.sort_by_cached_key(key);
    } else {
        values.sort_by_key(key);
    }
}

const SAMPLE_PER_RANGE: usize = 100;
const SAMPLE_SEED: u64 = 0x5eed;
