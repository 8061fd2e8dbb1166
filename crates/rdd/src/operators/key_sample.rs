//! Samples a dataset's keys in order to choose key ranges of roughly equal size.

use std::borrow::Cow;
use std::sync::Arc;

use rdd_types::TextArena;

use crate::operators::narrow::Random;
use crate::plan::job::JobError;
use crate::plan::lineage::Dependency;
use crate::plan::rdd::Rdd;
use crate::row::{deep_size, total_size};
use crate::storage::task::Halt;
use crate::{Row, SortKey};

/// Number of sampled keys for each partition of the result.
pub(crate) const SAMPLE_PER_PARTITION: usize = 100;
/// Number of elements to read from the start of each partition for a prefix sample.
const PREFIX_ELEMENTS: u64 = 16 << 10;
const SEED: u64 = 0x5eed;

/// Returns the key of an element.
pub(crate) type KeyOf<T, K> = Arc<dyn Fn(&T) -> Cow<'_, K> + Send + Sync>;

pub(crate) struct KeySample<K> {
    /// For each partition, the number of elements read and the sampled keys, in input order.
    partitions: Vec<(u64, Vec<K>)>,
    /// The maximum number of elements read from each partition.
    limit: u64,
}

impl<K: SortKey> KeySample<K> {
    /// Samples about `size` keys from the entire dataset.
    pub(crate) fn of_all<T: Row>(
        rdd: &Rdd<T>,
        key: &KeyOf<T, K>,
        size: usize,
    ) -> Result<Self, JobError> {
        Self::new(rdd, key, size, u64::MAX)
    }

    /// Samples only the start of each partition. If the lineage contains a shuffle, all elements
    /// are sampled instead, because computing a prefix may cost as much as the whole partition.
    pub(crate) fn of_prefixes<T: Row>(
        rdd: &Rdd<T>,
        key: &KeyOf<T, K>,
        size: usize,
    ) -> Result<Self, JobError> {
        let ancestry = rdd.lineage.ancestry();
        let mut dependencies = ancestry.iter().flat_map(|rdd| rdd.dependencies());
        let shuffled = dependencies.any(|dependency| matches!(dependency, Dependency::Wide(_)));
        Self::new(
            rdd,
            key,
            size,
            if shuffled { u64::MAX } else { PREFIX_ELEMENTS },
        )
    }

    fn new<T: Row>(
        rdd: &Rdd<T>,
        key: &KeyOf<T, K>,
        size: usize,
        limit: u64,
    ) -> Result<Self, JobError> {
        let per_partition = size.div_ceil(rdd.num_partitions());
        let partitions = sample_partitions(rdd, key.clone(), per_partition, limit)?;
        let mut sample = Self { partitions, limit };
        let elements = u128::from(sample.elements().max(1));
        // Resample partitions that are much larger than average, so that each contributes keys in
        // proportion to its size.
        for (p, partition) in sample.partitions.iter_mut().enumerate() {
            let share = (size as u128 * u128::from(partition.0)).div_ceil(elements);
            let share = usize::try_from(share).unwrap_or(per_partition);
            if share > 2 * per_partition {
                *partition =
                    sample_partitions(&rdd.select_partitions(p..p + 1), key.clone(), share, limit)?
                        .remove(0);
            }
        }
        Ok(sample)
    }

    /// Returns the number of elements read.
    pub(crate) fn elements(&self) -> u64 {
        self.partitions.iter().map(|(count, _)| count).sum()
    }

    /// Returns whether all elements were read.
    pub(crate) fn is_complete(&self) -> bool {
        self.partitions.iter().all(|(count, _)| *count < self.limit)
    }

    /// Guesses whether the sampled prefixes are representative of the whole input. The keys must
    /// show no rising or falling trend, and enough of them must be distinct to fill `partitions`
    /// partitions evenly.
    pub(crate) fn seems_representative(&self, partitions: usize) -> bool {
        let (mut pairs, mut rising, mut falling) = (0, 0usize, 0);
        for (_, keys) in &self.partitions {
            // Compare each key in the first half with its counterpart in the second half. In random
            // input, rises and falls are about equally common.
            let (early, late) = keys.split_at(keys.len() / 2);
            for (early, late) in early.iter().zip(late) {
                pairs += 1;
                rising += usize::from(early.compare(late).is_lt());
                falling += usize::from(early.compare(late).is_gt());
            }
        }
        // The share of equal pairs is about the reciprocal of the number of distinct keys.
        let equal = pairs - rising - falling;
        rising.abs_diff(falling) * 3 < pairs && equal * 8 * partitions < pairs
    }

    /// Returns the sorted keys. Each key's weight is proportional to the number of elements that it
    /// represents.
    pub(crate) fn into_weighted(self) -> Vec<(K, u64)> {
        let mut weighted = Vec::new();
        for (count, keys) in self.partitions {
            // Weights can be fractional, so use fixed point with 16 fractional bits.
            let weight = (count << 16) / (keys.len() as u64).max(1);
            weighted.extend(keys.into_iter().map(|key| (key, weight)));
        }
        weighted.sort_by(|a, b| a.0.compare(&b.0));
        weighted
    }
}

/// Reads up to `limit` elements of each partition. For each partition, returns the number of
/// elements read and a sample of about `target_size` keys.
fn sample_partitions<T: Row, K: Row>(
    rdd: &Rdd<T>,
    key: KeyOf<T, K>,
    target_size: usize,
    limit: u64,
) -> Result<Vec<(u64, Vec<K>)>, JobError> {
    let parent = rdd.clone();
    let sampled = rdd.narrow("sampleKeys", None, move |p, task, sink| {
        // Divide the memory limit among the partitions, because the driver holds all their samples
        // at once.
        let memory = task.spill_policy().0.max(4 << 20) / parent.num_partitions();
        let mut arena = TextArena::new();
        let mut random = Random::new(SEED, p as u64);
        let (mut keys, mut bytes) = (Vec::new(), 0);
        // Stratified sampling: pick one random element from every `step` consecutive ones. When the
        // sample is full, drop half of it and double the step.
        let (mut count, mut next, mut step) = (0u64, 0u64, 1u64);
        let read = parent.partition_ref(p, task, &mut |batch| {
            while next < limit
                && let Some(value) = batch.get(usize::try_from(next - count).unwrap_or(usize::MAX))
            {
                let mut key = key(value).into_owned();
                key.compact(&mut arena);
                bytes += deep_size(&key);
                keys.push(key);
                if keys.len().is_multiple_of(2) && (keys.len() >= 2 * target_size || bytes > memory)
                {
                    let half = keys.len() / 2;
                    for i in 0..half {
                        keys.swap(i, 2 * i + usize::from(random.next_f64() < 0.5));
                    }
                    keys.truncate(half);
                    bytes = total_size(&keys);
                    step *= 2;
                }
                next = keys.len() as u64 * step + random.next() % step;
            }
            count = limit.min(count + batch.len() as u64);
            if count < limit {
                Ok(())
            } else {
                Err(Halt::LimitReached)
            }
        });
        match read {
            Ok(()) | Err(Halt::LimitReached) => sink(vec![(count, keys)]),
            failed => failed,
        }
    });
    sampled.collect()
}
