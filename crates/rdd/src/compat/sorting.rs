//! The deprecated forms of sorting, which take a flag in place of an [`Order`].

use crate::operators::Order;
use crate::partitioner::{RangePartitioner, SharedPartitioner};
use crate::{Data, JobError, Key, Rdd, With};

impl<T: Data> Rdd<T> {
    /// Like [`Self::sorted_by`], but with a flag that means the opposite of Spark's.
    ///
    /// # Errors
    ///
    /// [`JobError`] if a job fails.
    #[deprecated(
        since = "0.1.2",
        note = "use `sorted_by`: `true` is `Order::Descending`"
    )]
    #[track_caller]
    pub fn sort_by<K: Key + Ord>(
        &self,
        partitions: usize,
        descending: bool,
        f: impl Fn(&T) -> K + Send + Sync + Clone + 'static,
    ) -> Result<Self, JobError> {
        self.sorted_by(partitions, order(descending), f)
    }
}

impl<T: Data, C: Send + Sync + 'static> With<T, C> {
    /// Like [`Self::sorted_by`], but with a flag that means the opposite of Spark's.
    ///
    /// # Errors
    ///
    /// [`JobError`] if a job fails.
    #[deprecated(
        since = "0.1.2",
        note = "use `sorted_by`: `true` is `Order::Descending`"
    )]
    #[track_caller]
    pub fn sort_by<K: Key + Ord>(
        &self,
        partitions: usize,
        descending: bool,
        f: fn(&C, &T) -> K,
    ) -> Result<Rdd<T>, JobError> {
        self.sorted_by(partitions, order(descending), f)
    }
}

impl<K: Key + Ord, V: Data> Rdd<(K, V)> {
    /// Like [`Self::sorted_by_key`], but with a flag that means the opposite of Spark's.
    ///
    /// # Errors
    ///
    /// [`JobError`] if a job fails.
    #[deprecated(
        since = "0.1.2",
        note = "use `sorted_by_key`: `true` is `Order::Descending`"
    )]
    pub fn sort_by_key(&self, partitions: usize, descending: bool) -> Result<Self, JobError> {
        self.sorted_by_key(partitions, order(descending))
    }
}

impl<K: Key + Ord> Rdd<K> {
    /// Like [`Self::sample_ranges`], but with a flag that means the opposite of Spark's.
    ///
    /// # Errors
    ///
    /// [`JobError`] if a job fails.
    #[deprecated(
        since = "0.1.2",
        note = "use `sample_ranges`: `true` is `Order::Descending`"
    )]
    pub fn range_partitioner(
        &self,
        partitions: usize,
        descending: bool,
    ) -> Result<SharedPartitioner<K>, JobError> {
        self.sample_ranges(partitions, order(descending))
    }
}

impl<K: Data + Ord> RangePartitioner<K> {
    /// Like [`Self::with_bounds`], but with a flag that means the opposite of Spark's.
    #[deprecated(
        since = "0.1.2",
        note = "use `with_bounds`: `true` is `Order::Descending`"
    )]
    pub fn new(bounds: Vec<K>, descending: bool) -> Self {
        Self::with_bounds(bounds, order(descending))
    }

    /// Like [`Self::of_sample`], but with a flag that means the opposite of Spark's.
    #[deprecated(
        since = "0.1.2",
        note = "use `of_sample`: `true` is `Order::Descending`"
    )]
    pub fn from_sample(sample: Vec<K>, partitions: usize, descending: bool) -> Self {
        Self::of_sample(sample, partitions, order(descending))
    }

    /// Like [`Self::of_weighted_sample`], but with a flag that means the opposite of Spark's.
    #[deprecated(
        since = "0.1.2",
        note = "use `of_weighted_sample`: `true` is `Order::Descending`"
    )]
    pub fn from_weighted_sample(
        sample: Vec<(K, u64)>,
        partitions: usize,
        descending: bool,
    ) -> Self {
        Self::of_weighted_sample(sample, partitions, order(descending))
    }
}

fn order(descending: bool) -> Order {
    if descending {
        Order::Descending
    } else {
        Order::Ascending
    }
}
