//! Actions that need several jobs or stages.

use std::ops::Range;
use std::sync::Arc;

use crate::Row;
use crate::data::Key;
use crate::operators::action::collect_job;
use crate::operators::narrow::Random;
use crate::operators::partition_rows::Rows;
use crate::plan::job::JobError;
use crate::plan::lineage::Dependency;
use crate::plan::partitioner::SharedPartitioner;
use crate::plan::rdd::Rdd;

impl<T: Row> Rdd<T> {
    /// Returns a uniform random sample of exactly `count` elements, without replacement. Returns
    /// all elements if there are fewer than `count`.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn take_sample(&self, count: usize, seed: u64) -> Result<Vec<T>, JobError> {
        let seed = self.context.send(seed);
        // Assign a random number to each element, and keep the elements with the lowest numbers.
        let ranked = self.scan("takeSample", move |p| {
            let mut random = Random::new(seed, p as u64);
            move |batch| batch.into_iter().map(|v| (random.next(), v)).collect()
        });
        Ok(ranked
            .take_smallest(count, |a, b| a.0.cmp(&b.0))?
            .into_iter()
            .map(|(_, value)| value)
            .collect())
    }

    /// Like [`Self::reduce`], but merges partial results in a tree of up to `depth` levels, which
    /// leaves less work to the driver.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn tree_reduce(
        &self,
        depth: u32,
        f: impl Fn(T, T) -> T + Send + Sync + Clone + 'static,
    ) -> Result<Option<T>, JobError> {
        let g = f.clone();
        let join = move |a: Option<T>, b: Option<T>| match (a, b) {
            (Some(a), Some(b)) => Some(g(a, b)),
            (a, b) => a.or(b),
        };
        self.admit(&f);
        let parts = self.fold_partitions(None, move |all: &mut Option<T>, batch| {
            *all = all.take().into_iter().chain(batch).reduce(&f);
        });
        Ok(parts.reduce_in_tree(depth, join)?.flatten())
    }

    /// Like [`Self::aggregate`], but merges partial results in a tree of up to `depth` levels,
    /// which leaves less work to the driver.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn tree_aggregate<C: Row>(
        &self,
        zero: C,
        depth: u32,
        add: impl Fn(&mut C, T) + Send + Sync + 'static,
        merge: impl Fn(&mut C, C) + Send + Sync + Clone + 'static,
    ) -> Result<C, JobError> {
        let zero = self.context.send(zero);
        self.admit(&add);
        self.admit(&merge);
        let empty = zero.clone();
        let parts = self.fold_partitions(zero, move |sum, batch| {
            batch.into_iter().for_each(|value| add(sum, value));
        });
        let join = move |mut a: C, b: C| {
            merge(&mut a, b);
            a
        };
        Ok(parts.reduce_in_tree(depth, join)?.unwrap_or(empty))
    }

    /// Reduces all elements in a tree of up to `depth` levels.
    #[track_caller]
    fn reduce_in_tree(
        &self,
        depth: u32,
        f: impl Fn(T, T) -> T + Send + Sync + Clone + 'static,
    ) -> Result<Option<T>, JobError> {
        // Each round divides the number of partitions by `fan_in`, so `fan_in` is the `depth`-th
        // root of that number, rounded up.
        let n = self.num_partitions();
        let fan_in = (2..n.max(2))
            .find(|fan_in| fan_in.saturating_pow(depth.max(1)) >= n)
            .unwrap_or_else(|| n.max(2));
        let mut parts = self.clone();
        for _ in 1..depth {
            let remaining = parts.num_partitions().div_ceil(fan_in);
            if remaining <= 1 {
                break;
            }
            let keyed = parts.map_collected("treeReduce", move |p, all| {
                all.into_iter()
                    .map(|value| (p / fan_in, value))
                    .collect::<Vec<_>>()
            });
            parts = keyed.reduce_by_key(remaining, f.clone()).values();
        }
        parts.reduce(f)
    }

    /// Runs `f` on each partition inside the tasks. If a task is retried, `f` may run more than
    /// once for a partition.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn foreach_partition(
        &self,
        f: impl Fn(Rows<T>) + Send + Sync + 'static,
    ) -> Result<(), JobError> {
        self.admit(&f);
        let done = self.map_rows("foreachPartition", move |_, rows| [f(rows)]);
        done.count().map(drop)
    }

    /// Iterates over the elements, partition by partition. Each partition is computed by its own
    /// job when it is reached, so that only one is in memory at a time.
    ///
    /// If a shuffle is lost during the iteration and its recomputed contents differ, the remaining
    /// partitions fail with [`JobError::Indeterminate`].
    pub fn to_local_iterator(&self) -> impl Iterator<Item = Result<T, JobError>> + use<T> {
        let (rdd, version) = (self.clone(), Arc::default());
        let collect = move |p| {
            rdd.results(&collect_job(&rdd.select_partitions(p..p + 1)).with_input_version(&version))
        };
        (0..self.num_partitions()).flat_map(move |p| match collect(p) {
            Ok(values) => values.into_iter().map(Ok).collect::<Vec<_>>(),
            Err(error) => vec![Err(error)],
        })
    }

    /// Returns a dataset with only the given range of partitions.
    pub(crate) fn select_partitions(&self, partitions: Range<usize>) -> Self {
        let parent = self.clone();
        let (start, count) = (partitions.start, partitions.len());
        let dependencies = vec![Dependency::Narrow(self.lineage.clone())];
        self.context.rdd(
            "partition",
            count,
            dependencies,
            None,
            move |p, task, sink| parent.partition(start + p, task, sink),
        )
    }
}

impl<K: Key, V: Row> Rdd<(K, V)> {
    /// Folds the values of each key, starting with `zero` in each task.
    #[track_caller]
    pub fn fold_by_key(
        &self,
        zero: V,
        partitioner: impl Into<SharedPartitioner<K>>,
        f: impl Fn(V, V) -> V + Send + Sync + Clone + 'static,
    ) -> Self {
        let g = f.clone();
        self.aggregate_by_key(
            zero,
            partitioner,
            move |sum, value| *sum = f(sum.clone(), value),
            move |sum, other| *sum = g(sum.clone(), other),
        )
    }

    /// Keeps each pair with the probability that `fraction` returns for its key.
    #[track_caller]
    pub fn sample_by_key(
        &self,
        fraction: impl Fn(&K) -> f64 + Send + Sync + 'static,
        seed: u64,
    ) -> Self {
        let seed = self.context.send(seed);
        self.admit(&fraction);
        self.filter_random("sampleByKey", seed, move |(key, _), unit| {
            unit < fraction(key)
        })
    }
}
