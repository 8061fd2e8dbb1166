//! Partitioners, which assign each key to a partition.

use std::any::type_name;
use std::cmp::Ordering;
use std::sync::Arc;

use twox_hash::XxHash3_64;

use crate::data::{Key, hash_to_bucket, key_hash};
use crate::storage::block::encode;
use crate::{Row, SortKey};

/// Assigns keys to partitions.
///
/// Two partitioners with equal IDs must agree on every key, because datasets with equal partitioner
/// IDs are joined without a shuffle.
pub trait Partitioner<K>: Send + Sync {
    /// Returns the number of partitions, at least 1.
    fn partitions(&self) -> usize;

    /// Returns the partition of `key`, less than [`Self::partitions`].
    fn partition(&self, key: &K) -> usize;

    /// Returns the partitioner's identity.
    fn id(&self) -> PartitionerId;
}

/// Identifies a partitioner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionerId {
    /// The kind of partitioner: `hash`, `range of` followed by the key type, or a custom name.
    pub kind: String,
    /// The number of partitions.
    pub partitions: usize,
    /// Digest of everything else that determines partitions, such as the bounds of ranges.
    pub digest: u64,
}

/// The partitioner argument of shuffling operators. Pass a number for that many hash partitions, or
/// an `Arc` of any [`Partitioner`].
#[derive(Clone)]
pub struct SharedPartitioner<K>(pub(crate) Arc<dyn Partitioner<K>>);

impl<K> std::fmt::Debug for SharedPartitioner<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.id().fmt(f)
    }
}

impl<K> SharedPartitioner<K> {
    pub(crate) fn id(&self) -> PartitionerId {
        self.0.id()
    }
}

impl<K: Key> SharedPartitioner<K> {
    /// If this is a hash partitioner, returns it as a concrete type so that callers can avoid
    /// dynamic dispatch.
    pub(crate) fn by_hash(&self) -> Option<HashPartitioner> {
        let hash = HashPartitioner {
            partitions: self.0.partitions(),
        };
        (self.id() == Partitioner::<K>::id(&hash)).then_some(hash)
    }
}

impl<K: Key> From<usize> for SharedPartitioner<K> {
    fn from(partitions: usize) -> Self {
        Self(Arc::new(HashPartitioner::new(partitions)))
    }
}

impl<K, P: Partitioner<K> + 'static> From<Arc<P>> for SharedPartitioner<K> {
    fn from(partitioner: Arc<P>) -> Self {
        Self(partitioner)
    }
}

/// Partitions by the hash of the key.
#[derive(Clone, Copy, Debug)]
pub struct HashPartitioner {
    partitions: usize,
}

impl HashPartitioner {
    /// Creates a partitioner with `partitions` partitions.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn new(partitions: usize) -> Self {
        assert!(partitions > 0, "a dataset has at least one partition");
        Self { partitions }
    }
}

impl<K: Key> Partitioner<K> for HashPartitioner {
    fn partitions(&self) -> usize {
        self.partitions
    }

    fn partition(&self, key: &K) -> usize {
        hash_to_bucket(key_hash(key), self.partitions)
    }

    fn id(&self) -> PartitionerId {
        PartitionerId {
            kind: "hash".to_owned(),
            partitions: self.partitions,
            digest: 0,
        }
    }
}

/// The direction of a sort. To mix directions, wrap parts of a key in [`std::cmp::Reverse`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Row)]
pub enum Order {
    /// The smallest key comes first.
    Ascending,
    /// The greatest key comes first.
    Descending,
}

impl Order {
    #[inline]
    pub(crate) fn apply(self, ascending: Ordering) -> Ordering {
        match self {
            Self::Ascending => ascending,
            Self::Descending => ascending.reverse(),
        }
    }
}

/// Partitions by key range. In ascending order, bound `i` is the inclusive upper bound of partition
/// `i`, and the last partition holds all greater keys.
#[derive(Clone, Debug)]
pub struct RangePartitioner<K> {
    pub(crate) bounds: Vec<K>,
    order: Order,
}

impl<K: SortKey> RangePartitioner<K> {
    /// Creates a partitioner from `bounds`, after sorting and deduplicating them.
    pub fn with_bounds(mut bounds: Vec<K>, order: Order) -> Self {
        bounds.sort_by(K::compare);
        bounds.dedup_by(|a, b| a.compare(b).is_eq());
        Self { bounds, order }
    }

    /// Creates at most `partitions` partitions of about the same size, from a sample of the keys.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn of_sample(sample: Vec<K>, partitions: usize, order: Order) -> Self {
        let weighted = sample.into_iter().map(|key| (key, 1)).collect();
        Self::of_weighted_sample(weighted, partitions, order)
    }

    /// Creates at most `partitions` partitions of about the same size from a weighted sample. The
    /// weight of a sampled key is the number of keys that it represents.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub(crate) fn of_weighted_sample(
        mut sample: Vec<(K, u64)>,
        partitions: usize,
        order: Order,
    ) -> Self {
        assert!(partitions > 0, "a dataset has at least one partition");
        sample.sort_by(|(a, _), (b, _)| a.compare(b));
        Self::of_sorted_sample(&sample, partitions, order)
    }

    pub(crate) fn of_sorted_sample(sample: &[(K, u64)], partitions: usize, order: Order) -> Self {
        let total_weight: u128 = sample.iter().map(|(_, weight)| u128::from(*weight)).sum();
        let mut bounds = Vec::new();
        let (mut before, mut quantile) = (0, 1);
        for (key, weight) in sample {
            before += u128::from(*weight);
            // Add each key as a bound at most once, even if it spans several quantiles or occurs
            // repeatedly in the sample.
            while quantile < partitions
                && before * partitions as u128 > total_weight * quantile as u128
            {
                if bounds
                    .last()
                    .is_none_or(|last: &K| last.compare(key).is_lt())
                {
                    bounds.push(key.clone());
                }
                quantile += 1;
            }
        }
        Self { bounds, order }
    }
}

impl<K: SortKey> Partitioner<K> for RangePartitioner<K> {
    fn partitions(&self) -> usize {
        self.bounds.len() + 1
    }

    fn partition(&self, key: &K) -> usize {
        let ascending = self
            .bounds
            .partition_point(|bound| bound.compare(key).is_lt());
        if self.order == Order::Descending {
            self.bounds.len() - ascending
        } else {
            ascending
        }
    }

    fn id(&self) -> PartitionerId {
        let digest =
            XxHash3_64::oneshot(&encode(&self.bounds)) ^ u64::from(self.order == Order::Descending);
        PartitionerId {
            kind: format!("range of {}", type_name::<K>()),
            partitions: self.bounds.len() + 1,
            digest,
        }
    }
}
