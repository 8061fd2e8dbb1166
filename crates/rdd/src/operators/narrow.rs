//! Operators that compute each partition from a bounded number of parent partitions.

use std::sync::Arc;

use crate::Row;
use crate::plan::deep_drop::DeepDrop;
use crate::plan::lineage::Dependency;
use crate::plan::rdd::Rdd;
use crate::storage::batch::{BATCH_LENGTH, Batcher, batch_length, filter_batch, map_batch};
use crate::storage::task::TaskError;

impl<T: Row> Rdd<T> {
    /// Applies `f` to each element.
    #[track_caller]
    pub fn map<U: Row>(&self, f: impl Fn(T) -> U + Send + Sync + 'static) -> Rdd<U> {
        self.admit(&f);
        let f = Arc::new(f);
        let input = self.unpartitioned();
        let parent = input.clone();
        let for_batches = f.clone();
        let mut mapped = input.narrow("map", None, move |p, task, sink| {
            parent.partition(p, task, &mut |batch| map_batch(batch, &*for_batches, sink))
        });
        if T::ALLOCATES && U::ALLOCATES && input.compute_each.is_some() {
            let parent = DeepDrop::new(input.clone());
            mapped.compute_each = Some(Arc::new(move |p, task, sink| {
                parent.get().partition_each(p, task, |value| sink(f(value)))
            }));
        }
        mapped
    }

    /// Applies `f` to each element and concatenates the results.
    #[track_caller]
    pub fn flat_map<U: Row, I: IntoIterator<Item = U>>(
        &self,
        f: impl Fn(T) -> I + Send + Sync + 'static,
    ) -> Rdd<U> {
        self.admit(&f);
        let input = self.unpartitioned();
        let parent = input.clone();
        input.narrow("flatMap", None, move |p, task, sink| {
            parent.partition(p, task, &mut |batch| {
                let mut out = Batcher::new(batch_length::<U>(), sink);
                for value in batch {
                    for item in f(value) {
                        out.push(item)?;
                    }
                }
                out.flush()
            })
        })
    }

    /// Keeps the elements for which `keep` returns true.
    #[track_caller]
    pub fn filter(&self, keep: impl Fn(&T) -> bool + Send + Sync + 'static) -> Self {
        self.admit(&keep);
        let keep = Arc::new(keep);
        self.with_alternative(move |input| input.filter_shared(keep.clone()))
    }

    fn filter_shared(&self, keep: Arc<impl Fn(&T) -> bool + Send + Sync + 'static>) -> Self {
        let parent = self.clone();
        let for_batches = keep.clone();
        let partitioner = self.lineage.partitioner.clone();
        let mut filtered = self.narrow("filter", partitioner, move |p, task, sink| {
            parent.partition(p, task, &mut |mut batch| {
                filter_batch(&mut batch, &*for_batches);
                if batch.is_empty() {
                    Ok(())
                } else {
                    sink(batch)
                }
            })
        });
        if T::ALLOCATES && self.compute_each.is_some() {
            let parent = DeepDrop::new(self.clone());
            filtered.compute_each = Some(Arc::new(move |p, task, sink| {
                let pass = |value| if keep(&value) { sink(value) } else { Ok(()) };
                parent.get().partition_each(p, task, pass)
            }));
        }
        filtered
    }

    /// Collects the elements of each partition into a single `Vec`.
    pub fn glom(&self) -> Rdd<Vec<T>> {
        self.map_collected("glom", |_, all| [all])
    }

    /// Pairs each element with the key that `f` returns.
    #[track_caller]
    pub fn key_by<K: Row>(&self, f: impl Fn(&T) -> K + Send + Sync + 'static) -> Rdd<(K, T)> {
        self.map(move |value| (f(&value), value))
    }

    /// Concatenates two datasets, with the partitions of `self` first. For many datasets,
    /// [`Context::union`](crate::Context::union) is faster.
    ///
    /// # Panics
    ///
    /// If the contexts differ.
    pub fn union(&self, other: &Self) -> Self {
        self.context.union([self.clone(), other.clone()])
    }

    /// Returns the Cartesian product, which pairs every element of `self` with every element of
    /// `other`.
    ///
    /// # Panics
    ///
    /// If the contexts differ.
    pub fn cartesian<U: Row>(&self, other: &Rdd<U>) -> Rdd<(T, U)> {
        self.assert_same_context(other);
        let (left, right) = (self.clone(), other.clone());
        let (count, dependencies) = (
            self.num_partitions() * other.num_partitions(),
            vec![
                Dependency::Narrow(self.lineage.clone()),
                Dependency::Narrow(other.lineage.clone()),
            ],
        );
        self.context.rdd(
            "cartesian",
            count,
            dependencies,
            None,
            move |p, task, sink| {
                let inner = right.collect_partition(p % right.num_partitions(), task)?;
                left.partition(p / right.num_partitions(), task, &mut |batch| {
                    for value in batch {
                        sink(
                            inner
                                .iter()
                                .map(|other| (value.clone(), other.clone()))
                                .collect(),
                        )?;
                    }
                    Ok(())
                })
            },
        )
    }

    /// Pairs the elements at the same position of the same partition.
    ///
    /// An action on the result fails if two partitions differ in length.
    ///
    /// # Panics
    ///
    /// If the numbers of partitions or the contexts differ.
    pub fn zip<U: Row>(&self, other: &Rdd<U>) -> Rdd<(T, U)> {
        self.zip_collected("zip", other, |left: Vec<T>, right: Vec<U>| {
            let lengths = (left.len(), right.len());
            if lengths.0 == lengths.1 {
                Ok(left.into_iter().zip(right).collect())
            } else {
                Err(TaskError::UnequalZip {
                    left: lengths.0,
                    right: lengths.1,
                })
            }
        })
    }

    /// Applies `f` to each partition of `self` and the corresponding partition of `other`.
    ///
    /// # Panics
    ///
    /// If the numbers of partitions or the contexts differ.
    #[track_caller]
    pub fn zip_partitions<U: Row, V: Row>(
        &self,
        other: &Rdd<U>,
        f: impl Fn(Vec<T>, Vec<U>) -> Vec<V> + Send + Sync + 'static,
    ) -> Rdd<V> {
        self.admit(&f);
        self.zip_collected("zipPartitions", other, move |left, right| {
            Ok(f(left, right))
        })
    }

    /// Pairs each element with a unique ID, without running a job. Element `i` of partition `p`
    /// gets the ID `i * n + p`, where `n` is the number of partitions.
    pub fn zip_with_unique_id(&self) -> Rdd<(T, u64)> {
        let n = self.num_partitions() as u64;
        self.map_with_position("zipWithUniqueId", move |p, i, value| {
            (value, i * n + p as u64)
        })
    }

    /// Keeps each element with probability `fraction`. The choice depends only on `seed`, the
    /// partition and the element's position.
    ///
    /// # Panics
    ///
    /// If `fraction` is not between 0 and 1.
    #[track_caller]
    pub fn sample(&self, fraction: f64, seed: u64) -> Self {
        let (fraction, seed) = self.context.send((fraction, seed));
        assert!(
            (0.0..=1.0).contains(&fraction),
            "a fraction is between 0 and 1"
        );
        self.filter_random("sample", seed, move |_, unit| unit < fraction)
    }

    /// Splits the dataset at random by weight: each element goes to exactly one of the results.
    ///
    /// # Panics
    ///
    /// If the weights are not positive numbers.
    #[track_caller]
    pub fn random_split(&self, weights: &[f64], seed: u64) -> Vec<Self> {
        let (weights, seed) = self.context.send((weights.to_vec(), seed));
        let total: f64 = weights.iter().sum();
        assert!(
            total.is_finite() && weights.iter().all(|w| *w > 0.0),
            "weights are positive numbers"
        );
        let mut low = 0.0;
        let last = weights.len().saturating_sub(1);
        weights
            .iter()
            .enumerate()
            .map(|(i, weight)| {
                // The last range extends past 1, so that rounding cannot drop an element.
                let range = (low, if i == last { 2.0 } else { low + weight / total });
                low = range.1;
                self.filter_random("randomSplit", seed, move |_, unit| {
                    range.0 <= unit && unit < range.1
                })
            })
            .collect()
    }

    /// Merges adjacent partitions until `partitions` are left, without a shuffle. Never increases
    /// their number.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn coalesce(&self, partitions: usize) -> Self {
        assert!(partitions > 0, "a dataset has at least one partition");
        let parent = self.clone();
        let (from, to) = (self.num_partitions(), partitions.min(self.num_partitions()));
        let dependencies = vec![Dependency::Narrow(self.lineage.clone())];
        self.context
            .rdd("coalesce", to, dependencies, None, move |p, task, sink| {
                (p * from / to..(p + 1) * from / to)
                    .try_for_each(|q| parent.partition(q, task, &mut *sink))
            })
    }

    /// Applies a stateful transformation to each batch. `start(p)` creates the closure that
    /// transforms the batches of partition `p`.
    pub(crate) fn scan<U: Row, F: FnMut(Vec<T>) -> Vec<U>>(
        &self,
        operator: &'static str,
        start: impl Fn(usize) -> F + Send + Sync + 'static,
    ) -> Rdd<U> {
        let parent = self.clone();
        self.narrow(operator, None, move |p, task, sink| {
            let mut f = start(p);
            parent.partition(p, task, &mut |batch| sink(f(batch)))
        })
    }

    /// Maps each element with `f`, which also receives the partition index and the element's
    /// position in the partition.
    pub(crate) fn map_with_position<U: Row>(
        &self,
        operator: &'static str,
        f: impl Fn(usize, u64, T) -> U + Send + Sync + 'static,
    ) -> Rdd<U> {
        let parent = self.clone();
        self.narrow(operator, None, move |p, task, sink| {
            let mut positions = 0..;
            parent.partition(p, task, &mut |batch| {
                let numbered = batch.into_iter().zip(&mut positions);
                sink(numbered.map(|(value, i)| f(p, i, value)).collect())
            })
        })
    }

    /// Filters with `keep`, which receives each element and a random number in `0.0..1.0`.
    pub(crate) fn filter_random(
        &self,
        operator: &'static str,
        seed: u64,
        keep: impl Fn(&T, f64) -> bool + Send + Sync + 'static,
    ) -> Self {
        let parent = self.clone();
        self.narrow(operator, None, move |p, task, sink| {
            let mut random = Random::new(seed, p as u64);
            parent.partition(p, task, &mut |mut batch| {
                batch.retain(|value| keep(value, random.next_f64()));
                sink(batch)
            })
        })
    }

    pub(crate) fn map_collected<U: Row, I: IntoIterator<Item = U>>(
        &self,
        operator: &'static str,
        f: impl Fn(usize, Vec<T>) -> I + Send + Sync + 'static,
    ) -> Rdd<U> {
        let parent = self.clone();
        self.narrow(operator, None, move |p, task, sink| {
            let all = parent.collect_partition(p, task)?;
            let mut out = Batcher::new(batch_length::<U>(), sink);
            for value in f(p, all) {
                out.push(value)?;
            }
            out.flush()
        })
    }

    pub(crate) fn zip_collected<U: Row, V: Row>(
        &self,
        operator: &'static str,
        other: &Rdd<U>,
        f: impl Fn(Vec<T>, Vec<U>) -> Result<Vec<V>, TaskError> + Send + Sync + 'static,
    ) -> Rdd<V> {
        self.assert_same_context(other);
        assert_eq!(
            self.num_partitions(),
            other.num_partitions(),
            "{operator} needs equal numbers of partitions"
        );
        let (left, right) = (self.clone(), other.clone());
        let dependencies = vec![
            Dependency::Narrow(self.lineage.clone()),
            Dependency::Narrow(other.lineage.clone()),
        ];
        self.context.rdd(
            operator,
            self.num_partitions(),
            dependencies,
            None,
            move |p, task, sink| {
                sink(f(
                    left.collect_partition(p, task)?,
                    right.collect_partition(p, task)?,
                )?)
            },
        )
    }

    pub(crate) fn assert_same_context<U>(&self, other: &Rdd<U>) {
        assert!(
            self.context.is_same(&other.context),
            "datasets of two contexts cannot be combined"
        );
    }
}

impl<K: Row, V: Row> Rdd<(K, V)> {
    /// Returns the keys of all pairs.
    pub fn keys(&self) -> Rdd<K> {
        self.map(|(key, _)| key)
    }

    /// Returns the values of all pairs.
    pub fn values(&self) -> Rdd<V> {
        self.map(|(_, value)| value)
    }

    /// Applies `f` to each value. Keys stay in their partitions, so the partitioner is kept.
    #[track_caller]
    pub fn map_values<W: Row>(&self, f: impl Fn(V) -> W + Send + Sync + 'static) -> Rdd<(K, W)> {
        self.admit(&f);
        let f = Arc::new(f);
        self.with_alternative(move |input| {
            let parent = input.clone();
            let f = f.clone();
            let partitioner = input.lineage.partitioner.clone();
            input.narrow("mapValues", partitioner, move |p, task, sink| {
                parent.partition(p, task, &mut |batch| {
                    map_batch(batch, |(k, v)| (k, f(v)), sink)
                })
            })
        })
    }

    /// Applies `f` to each value and pairs each result with the key. The partitioner is kept.
    #[track_caller]
    pub fn flat_map_values<W: Row, I: IntoIterator<Item = W>>(
        &self,
        f: impl Fn(V) -> I + Send + Sync + 'static,
    ) -> Rdd<(K, W)> {
        self.admit(&f);
        let parent = self.clone();
        self.narrow(
            "flatMapValues",
            self.lineage.partitioner.clone(),
            move |p, task, sink| {
                parent.partition(p, task, &mut |batch| {
                    let mut out = Batcher::new(BATCH_LENGTH, sink);
                    for (key, value) in batch {
                        for item in f(value) {
                            out.push((key.clone(), item))?;
                        }
                    }
                    out.flush()
                })
            },
        )
    }
}

/// A small seeded random number generator (`SplitMix64`). Every attempt of a task draws the same
/// numbers.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64, stream: u64) -> Self {
        let mut random = Self(seed ^ stream.wrapping_mul(0xd134_2543_de82_ef95));
        random.next();
        random
    }

    pub(crate) fn next(&mut self) -> u64 {
        seeded_rng::splitmix64(&mut self.0)
    }

    /// Returns a number in `0.0..1.0`.
    pub(crate) fn next_f64(&mut self) -> f64 {
        let high = u32::try_from(self.next() >> 32).expect("32 bits");
        f64::from(high) / 4_294_967_296.0
    }
}
