//! Operators on pairs that move elements between partitions, or need all elements of a key
//! together.

use std::sync::Arc;

use crate::Row;
use crate::data::Key;
use crate::operators::combine::{Combiner, KEYS_IN_L2_CACHE};
use crate::operators::map_side::{MapSideCombiner, Pairs, pieces};
use crate::operators::shuffle::PieceReader;
use crate::plan::lineage::{Dependency, MapWork};
use crate::plan::partitioner::{Partitioner, SharedPartitioner};
use crate::plan::rdd::Rdd;
use crate::storage::batch::CowBatch;
use crate::storage::task::TaskContext;

impl<K: Key, V: Row> Rdd<(K, V)> {
    /// Moves each pair to its key's partition. Does nothing if the dataset already has this
    /// partitioner.
    pub fn partition_by(&self, partitioner: impl Into<SharedPartitioner<K>>) -> Self {
        let partitioner = partitioner.into();
        if self.lineage.partitioner.as_ref() == Some(&partitioner.0.id()) {
            return self.clone();
        }
        let (count, id) = (partitioner.0.partitions(), Some(partitioner.0.id()));
        let by_hash = partitioner.by_hash();
        let shuffle = self.exchange(count, move |(key, _)| match by_hash {
            Some(hash) => hash.partition(key),
            None => partitioner.0.partition(key),
        });
        let dependencies = vec![Dependency::Wide(shuffle.clone())];
        self.context.stored_rdd(
            "partitionBy",
            count,
            dependencies,
            id,
            move |p, task, sink| shuffle.read(p, task, sink),
        )
    }

    /// Combines the values of each key. `create` turns the first value into a state, `add` adds a
    /// value to a state, and `merge` merges two states.
    ///
    /// The result must not depend on the order of the values.
    #[track_caller]
    pub fn combine_by_key<C: Row>(
        &self,
        partitioner: impl Into<SharedPartitioner<K>>,
        create: impl Fn(V) -> C + Send + Sync + 'static,
        add: impl Fn(&mut C, V) + Send + Sync + 'static,
        merge: impl Fn(&mut C, C) + Send + Sync + 'static,
    ) -> Rdd<(K, C)> {
        self.admit(&create);
        self.admit(&add);
        self.admit(&merge);
        self.combine("combineByKey", &partitioner.into(), create, add, merge)
    }

    /// Combines the values of each key with `f`, which must be associative and commutative.
    ///
    /// The running result is cloned for each call of `f`. If values own heap memory, prefer
    /// [`Self::combine_by_key`], which updates in place.
    #[track_caller]
    pub fn reduce_by_key(
        &self,
        partitioner: impl Into<SharedPartitioner<K>>,
        f: impl Fn(V, V) -> V + Send + Sync + 'static,
    ) -> Self {
        self.admit(&f);
        let f = Arc::new(f);
        let g = f.clone();
        let into = move |a: &mut V, b| *a = f(a.clone(), b);
        self.combine(
            "reduceByKey",
            &partitioner.into(),
            |v| v,
            into,
            move |a: &mut V, b| *a = g(a.clone(), b),
        )
    }

    /// Folds the values of each key into a copy of `zero` with `add`, and merges the results of two
    /// tasks with `merge`.
    #[track_caller]
    pub fn aggregate_by_key<C: Row>(
        &self,
        zero: C,
        partitioner: impl Into<SharedPartitioner<K>>,
        add: impl Fn(&mut C, V) + Send + Sync + 'static,
        merge: impl Fn(&mut C, C) + Send + Sync + 'static,
    ) -> Rdd<(K, C)> {
        let zero = self.context.send(zero);
        self.admit(&add);
        self.admit(&merge);
        let add = Arc::new(add);
        let first = add.clone();
        let create = move |value| {
            let mut state = zero.clone();
            first(&mut state, value);
            state
        };
        self.combine(
            "aggregateByKey",
            &partitioner.into(),
            create,
            move |c: &mut C, v| add(c, v),
            merge,
        )
    }

    /// Collects all values of each key. This shuffles every value, so prefer `reduce_by_key` where
    /// possible.
    pub fn group_by_key(&self, partitioner: impl Into<SharedPartitioner<K>>) -> Rdd<(K, Vec<V>)> {
        // No map-side combine: grouping would not shrink the data.
        let shuffled = self.partition_by(partitioner);
        shuffled.combine_within_partitions(
            "groupByKey",
            |v| vec![v],
            Vec::push,
            |a, mut b| a.append(&mut b),
        )
    }

    fn combine<C: Row>(
        &self,
        operator: &'static str,
        partitioner: &SharedPartitioner<K>,
        create: impl Fn(V) -> C + Send + Sync + 'static,
        add: impl Fn(&mut C, V) + Send + Sync + 'static,
        merge: impl Fn(&mut C, C) + Send + Sync + 'static,
    ) -> Rdd<(K, C)> {
        if self.lineage.partitioner.as_ref() == Some(&partitioner.0.id()) {
            return self.combine_within_partitions(operator, create, add, merge);
        }
        let merge = Arc::new(merge);
        let (parent, to, map_merge) = (self.clone(), partitioner.clone(), merge.clone());
        let map = move |p: usize, task: &TaskContext<'_>| {
            let mut side = MapSideCombiner::new(task, &to, &*map_merge);
            if <(K, V)>::ALLOCATES
                && let Some(compute) = parent.unbatched()
            {
                compute(p, task, &mut |pair| side.add_one(pair, &create, &add))?;
            } else {
                parent.partition(p, task, &mut |batch| side.add_all(batch, &create, &add))?;
            }
            side.finish()
        };
        self.combine_shuffled(operator, partitioner, Box::new(map), merge)
    }

    /// Combines without a shuffle. All pairs with the same key must already be in the same
    /// partition.
    fn combine_within_partitions<C: Row>(
        &self,
        operator: &'static str,
        create: impl Fn(V) -> C + Send + Sync + 'static,
        add: impl Fn(&mut C, V) + Send + Sync + 'static,
        merge: impl Fn(&mut C, C) + Send + Sync + 'static,
    ) -> Rdd<(K, C)> {
        let parent = self.clone();
        self.narrow(
            operator,
            self.lineage.partitioner.clone(),
            move |p, task, sink| {
                let mut combiner = Combiner::new(task, 0, &merge);
                parent.partition(p, task, &mut |batch| {
                    combiner.prefetch(&batch);
                    batch
                        .into_iter()
                        .try_for_each(|(key, value)| combiner.add(key, value, &create, &add))
                })?;
                combiner.flush(sink)
            },
        )
    }
}

impl<T: Row> Rdd<T> {
    /// Fuses `flat_map` and `reduce_by_key` to avoid copying every key.
    ///
    /// `pairs` emits the key-value pairs of an element, with borrowed keys. A key is copied only
    /// when it is new to the task.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let lines = context.parallelize(["to be or", "not to be"].map(str::to_owned), 2);
    /// let counts = lines.reduce_pairs_by_key(
    ///     2,
    ///     |line, pairs| line.split(' ').for_each(|word| pairs.add(word, 1u64)),
    ///     |a, b| a + b,
    /// );
    /// assert_eq!(counts.collect_as_map()?["be"], 2);
    /// # let _: rdd::Rdd<(String, u64)> = counts;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[track_caller]
    pub fn reduce_pairs_by_key<K: Key, V: Row>(
        &self,
        partitioner: impl Into<SharedPartitioner<K>>,
        pairs: impl Fn(&T, &mut Pairs<'_, '_, K, V>) + Send + Sync + 'static,
        f: impl Fn(V, V) -> V + Send + Sync + 'static,
    ) -> Rdd<(K, V)> {
        self.admit(&f);
        self.admit(&pairs);
        let partitioner = partitioner.into();
        let merge = Arc::new(move |a: &mut V, b| *a = f(a.clone(), b));
        let (parent, to, map_merge) = (self.clone(), partitioner.clone(), merge.clone());
        let map = move |p: usize, task: &TaskContext<'_>| {
            let mut side = MapSideCombiner::new(task, &to, &*map_merge);
            parent.partition_ref(p, task, &mut |batch| {
                let mut into = Pairs::new(&mut side, &*map_merge);
                for value in batch {
                    pairs(value, &mut into);
                }
                into.finish()
            })?;
            side.finish()
        };
        self.combine_shuffled("reducePairsByKey", &partitioner, Box::new(map), merge)
    }

    /// Creates a shuffle with the map side `map`, and a dataset that merges the shuffled states by
    /// key.
    fn combine_shuffled<K: Key, C: Row>(
        &self,
        operator: &'static str,
        partitioner: &SharedPartitioner<K>,
        map: MapWork,
        merge: Arc<impl Fn(&mut C, C) + Send + Sync + 'static>,
    ) -> Rdd<(K, C)> {
        let (count, id) = (partitioner.0.partitions(), Some(partitioner.0.id()));
        let shuffle = self.context.shuffle(self.lineage.clone(), count, map);
        let dependencies = vec![Dependency::Wide(shuffle.clone())];
        self.context
            .rdd(operator, count, dependencies, id, move |p, task, sink| {
                let reader = PieceReader::<(K, C)>::open(&shuffle, p, task)?;
                let merge = &*merge;
                // Keys may repeat within a block, and a sparse table wastes the CPU cache. Growing
                // costs little if many pieces reuse the table.
                let longest = reader.lengths(0).max().unwrap_or(0);
                let expected = longest.min(KEYS_IN_L2_CACHE).max(longest / pieces(count));
                let mut combiner = Combiner::new(task, expected, merge);
                let mut keys = longest;
                // Each key occurs in exactly one piece, so the table can be flushed after every
                // piece.
                for piece in 0..pieces(count) {
                    // Batches only serve to prefetch the keys of a large table.
                    if K::ALLOCATES && keys <= KEYS_IN_L2_CACHE {
                        reader.read_each(piece, task, &mut |(key, state)| {
                            combiner.add(key, state, &|c| c, merge)
                        })?;
                    } else {
                        reader.read(piece, task, &mut |batch| {
                            combiner.prefetch(&batch);
                            match batch {
                                CowBatch::Borrowed(pairs) => pairs
                                    .iter()
                                    .try_for_each(|pair| combiner.merge_stored(pair, merge)),
                                CowBatch::Owned(pairs) => {
                                    pairs.into_iter().try_for_each(|(key, state)| {
                                        combiner.add(key, state, &|c| c, merge)
                                    })
                                }
                            }
                        })?;
                    }
                    keys = combiner.keys();
                    combiner.flush(&mut *sink)?;
                }
                Ok(())
            })
    }
}

/// Takes the values out of a block, cloning them if it is shared.
pub(crate) fn into_values<T: Row>(block: Arc<Vec<T>>) -> Vec<T> {
    Arc::try_unwrap(block).unwrap_or_else(|shared| shared.to_vec())
}
