//! Operators on any element type that need a shuffle.

use std::cmp::Reverse;
use std::sync::Arc;

use crate::data::{Data, Key};
use crate::job::JobError;
use crate::lineage::Dependency;
use crate::narrow::Random;
use crate::partitioner::{Partitioner, PartitionerId, Parts, RangePartitioner};
use crate::rdd::Rdd;

impl<T: Data> Rdd<T> {
    /// Distributes the elements evenly over `partitions` partitions, by position.
    pub fn repartition(&self, partitions: usize) -> Self {
        let numbered = self.whole("repartition", |p, all| {
            all.into_iter()
                .enumerate()
                .map(move |(i, value)| (i as u64 + p as u64, value))
                .collect::<Vec<_>>()
        });
        numbered.partition_by(Arc::new(Modulo(partitions))).values()
    }

    /// Groups elements by the key that `f` returns.
    pub fn group_by<K: Key>(
        &self,
        parts: impl Into<Parts<K>>,
        f: impl Fn(&T) -> K + Send + Sync + 'static,
    ) -> Rdd<(K, Vec<T>)> {
        self.key_by(f).group_by_key(parts)
    }

    /// Sorts by the key that `f` returns: the partitions are in order, and each is sorted. Runs a
    /// job that samples the keys.
    ///
    /// # Errors
    ///
    /// [`JobError`] of that job.
    pub fn sort_by<K: Key + Ord>(
        &self,
        partitions: usize,
        descending: bool,
        f: impl Fn(&T) -> K + Send + Sync + Clone + 'static,
    ) -> Result<Self, JobError> {
        let g = f.clone();
        let keys = self.map(move |value| g(&value));
        let parts = keys.range_partitioner(partitions, descending)?;
        let bounds = parts.clone();
        let (parent, key, count) = (self.clone(), f.clone(), parts.0.partitions());
        let shuffle = self.context.shuffle(
            self.lineage.clone(),
            count,
            Box::new(move |p, task| {
                let mut buckets: Vec<Vec<T>> = vec![Vec::new(); bounds.0.partitions()];
                parent.partition(p, task, &mut |batch| {
                    for value in batch {
                        buckets[bounds.0.partition(&key(&value))].push(value);
                    }
                    Ok(())
                })?;
                Ok(buckets.into_iter().map(crate::task::Output::of).collect())
            }),
        );
        let dependencies = vec![Dependency::Wide(shuffle.clone())];
        Ok(self
            .context
            .rdd("sortBy", count, dependencies, None, move |p, task, sink| {
                let mut all = Vec::new();
                for map in 0..shuffle.maps() {
                    let block = crate::pair::fetch::<T>(&shuffle, map, p, task)?;
                    task.count_records(block.len())?;
                    all.extend(crate::pair::owned(block));
                }
                if descending {
                    all.sort_by_key(|value| Reverse(f(value)));
                } else {
                    all.sort_by_key(&f);
                }
                sink(all)
            }))
    }

    /// Pairs each element with its position in the whole dataset. Runs a job that counts the
    /// elements of each partition.
    ///
    /// # Errors
    ///
    /// [`JobError`] of that job.
    pub fn zip_with_index(&self) -> Result<Rdd<(T, u64)>, JobError> {
        let counts = self.run(|all: Vec<T>| all.len() as u64)?;
        let starts: Vec<u64> = counts
            .iter()
            .scan(0, |total, count| {
                let start = *total;
                *total += count;
                Some(start)
            })
            .collect();
        Ok(self.whole("zipWithIndex", move |p, all| {
            let start = starts[p];
            all.into_iter()
                .enumerate()
                .map(move |(i, value)| (value, start + i as u64))
                .collect::<Vec<_>>()
        }))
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
        let sampled = self.map_partitions_with_index(move |p, all| {
            let mut random = Random::new(SAMPLE_SEED, p as u64);
            let step = (all.len() / wanted).max(1);
            // Takes one in `step` consecutive elements, at random: spread over the partition, and
            // independent of its order.
            let one = |near: &[K]| {
                let at = usize::try_from(random.next() % step as u64).unwrap_or(0);
                near[at % near.len()].clone()
            };
            let keys: Vec<K> = all.chunks(step).map(one).collect();
            [(all.len() as u64, keys)]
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
        let moved = self.partition_by(parts);
        let parent = moved.clone();
        Ok(moved.narrow(
            "sortByKey",
            moved.lineage.partitioner.clone(),
            move |p, task, sink| {
                let mut all = parent.collected(p, task)?;
                if descending {
                    all.sort_by(|a, b| b.0.cmp(&a.0));
                } else {
                    all.sort_by(|a, b| a.0.cmp(&b.0));
                }
                sink(all)
            },
        ))
    }

    /// Keeps the pairs with keys in `low..=high`.
    pub fn filter_by_range(&self, low: K, high: K) -> Self {
        self.filter(move |(key, _)| low <= *key && *key <= high)
    }
}

impl<T: Key> Rdd<T> {
    /// Removes duplicates.
    pub fn distinct(&self, partitions: usize) -> Self {
        self.map(|value| (value, ()))
            .reduce_by_key(partitions, |(), ()| ())
            .keys()
    }

    /// The elements that are in both datasets, each once.
    pub fn intersection(&self, other: &Self, partitions: usize) -> Self {
        self.map(|v| (v, ()))
            .cogroup(&other.map(|v| (v, ())), partitions)
            .filter(|(_, (here, there))| !here.is_empty() && !there.is_empty())
            .keys()
    }

    /// The elements that are not in the other dataset, with their duplicates.
    pub fn subtract(&self, other: &Self, partitions: usize) -> Self {
        self.map(|v| (v, ()))
            .subtract_by_key(&other.map(|v| (v, ())), partitions)
            .keys()
    }
}

/// Partitions by remainder; used by `repartition`.
struct Modulo(usize);

impl Partitioner<u64> for Modulo {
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

const SAMPLE_PER_RANGE: usize = 100;
const SAMPLE_SEED: u64 = 0x5eed;
