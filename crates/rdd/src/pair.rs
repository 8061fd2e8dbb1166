//! Operators on pairs that move elements between partitions, or need all elements of a key
//! together.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use crate::combine::Combiner;
use crate::data::{Data, Key};
use crate::lineage::{Dependency, MapWork, Shuffle};
use crate::map_side::{MapSide, Pairs, pieces};
use crate::partitioner::Parts;
use crate::rdd::{BATCH, Rdd};
use crate::task::{Halt, Output, TaskContext};

/// The result of `cogroup` for a key: its values on the left and on the right.
pub type Groups<V, W> = (Vec<V>, Vec<W>);
/// The result of `full_outer_join` for a key; at least one value is present.
pub type Either<V, W> = (Option<V>, Option<W>);
type Merge<C> = dyn Fn(&mut C, C) + Send + Sync;

impl<K: Key, V: Data> Rdd<(K, V)> {
    /// Moves each pair to its key's partition. Does nothing if the dataset already has this
    /// partitioner.
    pub fn partition_by(&self, parts: impl Into<Parts<K>>) -> Self {
        let parts = parts.into();
        if self.lineage.partitioner.as_ref() == Some(&parts.0.id()) {
            return self.clone();
        }
        let shuffle = self.exchange(&parts);
        self.read(&shuffle, "partitionBy", &parts)
    }

    /// Combines the values of each key: `create` turns the first value into a state, `add` adds a
    /// value to it, `merge` joins the states of two tasks.
    ///
    /// The result must not depend on the order of the values.
    pub fn combine_by_key<C: Data>(
        &self,
        parts: impl Into<Parts<K>>,
        create: impl Fn(V) -> C + Send + Sync + 'static,
        add: impl Fn(&mut C, V) + Send + Sync + 'static,
        merge: impl Fn(&mut C, C) + Send + Sync + 'static,
    ) -> Rdd<(K, C)> {
        self.combine("combineByKey", &parts.into(), create, add, merge)
    }

    /// Joins the values of each key with `f`, which must be associative and commutative.
    ///
    /// Values are cloned for each call of `f`; for values that own memory, [`Self::combine_by_key`]
    /// can update in place.
    pub fn reduce_by_key(
        &self,
        parts: impl Into<Parts<K>>,
        f: impl Fn(V, V) -> V + Send + Sync + 'static,
    ) -> Self {
        let f = Arc::new(f);
        let g = f.clone();
        let into = move |a: &mut V, b| *a = f(a.clone(), b);
        self.combine(
            "reduceByKey",
            &parts.into(),
            |v| v,
            into,
            move |a: &mut V, b| *a = g(a.clone(), b),
        )
    }

    /// Folds the values of each key into a copy of `zero` with `add`, and joins the results of two
    /// tasks with `merge`.
    pub fn aggregate_by_key<C: Data>(
        &self,
        zero: C,
        parts: impl Into<Parts<K>>,
        add: impl Fn(&mut C, V) + Send + Sync + 'static,
        merge: impl Fn(&mut C, C) + Send + Sync + 'static,
    ) -> Rdd<(K, C)> {
        let add = Arc::new(add);
        let first = add.clone();
        let create = move |value| {
            let mut made = zero.clone();
            first(&mut made, value);
            made
        };
        self.combine(
            "aggregateByKey",
            &parts.into(),
            create,
            move |c: &mut C, v| add(c, v),
            merge,
        )
    }

    /// Collects all values of each key. All values are moved between partitions; if possible use
    /// `reduce_by_key`, which moves less data.
    pub fn group_by_key(&self, parts: impl Into<Parts<K>>) -> Rdd<(K, Vec<V>)> {
        let moved = self.partition_by(parts);
        moved.within(
            "groupByKey",
            |v| vec![v],
            Vec::push,
            |a, mut b| a.append(&mut b),
        )
    }

    /// Collects the values in both datasets for each key of either.
    pub fn cogroup<W: Data>(
        &self,
        other: &Rdd<(K, W)>,
        parts: impl Into<Parts<K>>,
    ) -> Rdd<(K, Groups<V, W>)> {
        let parts = parts.into();
        let (left, right) = (
            self.partition_by(parts.clone()),
            other.partition_by(parts.clone()),
        );
        let mut made = left.zip_whole("cogroup", &right, |left, right| {
            let mut table = FxHashMap::<K, (Vec<V>, Vec<W>)>::default();
            for (key, value) in left {
                table.entry(key).or_default().0.push(value);
            }
            for (key, value) in right {
                table.entry(key).or_default().1.push(value);
            }
            Ok(table.into_iter().collect())
        });
        made.set_partitioner(&parts);
        made
    }

    /// Returns all pairs of a value in this dataset and one in the other with the same key. Needs
    /// no shuffle if both already have the requested partitioner.
    pub fn join<W: Data>(
        &self,
        other: &Rdd<(K, W)>,
        parts: impl Into<Parts<K>>,
    ) -> Rdd<(K, (V, W))> {
        let parts = parts.into();
        let (left, right) = (
            self.partition_by(parts.clone()),
            other.partition_by(parts.clone()),
        );
        left.same_context(&right);
        let dependencies = vec![
            Dependency::Narrow(left.lineage.clone()),
            Dependency::Narrow(right.lineage.clone()),
        ];
        let id = Some(parts.0.id());
        self.context.rdd(
            "join",
            left.num_partitions(),
            dependencies,
            id,
            move |p, task, sink| {
                let build = right.collected(p, task)?;
                let mut table = JoinTable::new(&build);
                for (at, (key, _)) in build.iter().enumerate() {
                    table.insert(key, at);
                }
                left.partition_ref(p, task, &mut |batch| {
                    let mut out = Vec::with_capacity(batch.len());
                    for (key, value) in batch {
                        table.matches(key, |at| {
                            out.push((key.clone(), (value.clone(), build[at].1.clone())));
                        });
                    }
                    if out.is_empty() { Ok(()) } else { sink(out) }
                })
            },
        )
    }

    /// Like [`Self::join`], plus each value of this dataset without a match, paired with `None`.
    pub fn left_outer_join<W: Data>(
        &self,
        other: &Rdd<(K, W)>,
        parts: impl Into<Parts<K>>,
    ) -> Rdd<(K, (V, Option<W>))> {
        self.cogroup(other, parts).flat_map_values(|(left, right)| {
            left.into_iter()
                .flat_map(|v| or_none(&right).map(|w| (v.clone(), w)).collect::<Vec<_>>())
                .collect::<Vec<_>>()
        })
    }

    /// Like [`Self::join`], plus each value of the other dataset without a match, paired with
    /// `None`.
    pub fn right_outer_join<W: Data>(
        &self,
        other: &Rdd<(K, W)>,
        parts: impl Into<Parts<K>>,
    ) -> Rdd<(K, (Option<V>, W))> {
        self.cogroup(other, parts).flat_map_values(|(left, right)| {
            right
                .into_iter()
                .flat_map(|w| or_none(&left).map(|v| (v, w.clone())).collect::<Vec<_>>())
                .collect::<Vec<_>>()
        })
    }

    /// Like [`Self::join`], plus each value of either dataset without a match.
    pub fn full_outer_join<W: Data>(
        &self,
        other: &Rdd<(K, W)>,
        parts: impl Into<Parts<K>>,
    ) -> Rdd<(K, Either<V, W>)> {
        self.cogroup(other, parts).flat_map_values(|(left, right)| {
            or_none(&left)
                .flat_map(|v| or_none(&right).map(|w| (v.clone(), w)).collect::<Vec<_>>())
                .collect::<Vec<_>>()
        })
    }

    /// The pairs whose key is not in the other dataset.
    pub fn subtract_by_key<W: Data>(
        &self,
        other: &Rdd<(K, W)>,
        parts: impl Into<Parts<K>>,
    ) -> Self {
        self.cogroup(other, parts)
            .flat_map_values(|(left, right)| if right.is_empty() { left } else { Vec::new() })
    }

    fn combine<C: Data>(
        &self,
        operator: &'static str,
        parts: &Parts<K>,
        create: impl Fn(V) -> C + Send + Sync + 'static,
        add: impl Fn(&mut C, V) + Send + Sync + 'static,
        merge: impl Fn(&mut C, C) + Send + Sync + 'static,
    ) -> Rdd<(K, C)> {
        if self.lineage.partitioner.as_ref() == Some(&parts.0.id()) {
            return self.within(operator, create, add, merge);
        }
        let merge: Arc<Merge<C>> = Arc::new(merge);
        let (parent, to, map_merge) = (self.clone(), parts.clone(), merge.clone());
        let map = move |p: usize, task: &TaskContext<'_>| {
            let mut side = MapSide::new(task, &to, &*map_merge);
            parent.partition(p, task, &mut |batch| side.add_all(batch, &create, &add))?;
            side.finish()
        };
        self.combined(operator, parts, Box::new(map), merge)
    }

    /// Combines within partitions, if the pairs of each key are in the same one already.
    fn within<C: Data>(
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
                    batch
                        .into_iter()
                        .try_for_each(|(key, value)| combiner.add(key, value, &create, &add))
                })?;
                combiner.flush(sink)
            },
        )
    }

    fn exchange(&self, parts: &Parts<K>) -> Arc<Shuffle> {
        let (parent, to) = (self.clone(), parts.clone());
        let map = move |p: usize, task: &TaskContext<'_>| {
            let mut buckets: Vec<Vec<(K, V)>> = vec![Vec::new(); to.0.partitions()];
            parent.partition(p, task, &mut |batch| {
                for pair in batch {
                    buckets[to.0.partition(&pair.0)].push(pair);
                }
                Ok(())
            })?;
            Ok(buckets.into_iter().map(Output::of).collect())
        };
        self.context
            .shuffle(self.lineage.clone(), parts.0.partitions(), Box::new(map))
    }

    fn read(&self, shuffle: &Arc<Shuffle>, operator: &'static str, parts: &Parts<K>) -> Self {
        let shuffle = shuffle.clone();
        let dependencies = vec![Dependency::Wide(shuffle.clone())];
        let (count, id) = (parts.0.partitions(), Some(parts.0.id()));
        self.context
            .rdd(operator, count, dependencies, id, move |p, task, sink| {
                for map in 0..shuffle.maps() {
                    let block = fetch::<(K, V)>(&shuffle, map, p, task)?;
                    task.count_records(block.len())?;
                    match Arc::try_unwrap(block) {
                        Ok(own) => sink(own)?,
                        Err(shared) => shared
                            .chunks(BATCH)
                            .try_for_each(|batch| sink(batch.to_vec()))?,
                    }
                }
                Ok(())
            })
    }
}

impl<K: Key, V: Data + Ord> Rdd<(K, V)>
where
    K: Ord,
{
    /// Moves each pair to its key's partition and sorts each partition by key, then value.
    pub fn repartition_and_sort_within_partitions(&self, parts: impl Into<Parts<K>>) -> Self {
        let moved = self.partition_by(parts);
        let parent = moved.clone();
        moved.narrow(
            "sortWithinPartitions",
            moved.lineage.partitioner.clone(),
            move |p, task, sink| {
                let mut all = parent.collected(p, task)?;
                all.sort();
                sink(all)
            },
        )
    }
}

impl<T: Data> Rdd<T> {
    /// `flat_map` and `reduce_by_key` in one step, without copying every key: `pairs` adds the
    /// pairs of an element, and a key is copied only when it is new in its task.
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
    pub fn reduce_pairs_by_key<K: Key, V: Data>(
        &self,
        parts: impl Into<Parts<K>>,
        pairs: impl Fn(&T, &mut Pairs<'_, '_, K, V>) + Send + Sync + 'static,
        f: impl Fn(V, V) -> V + Send + Sync + 'static,
    ) -> Rdd<(K, V)> {
        let parts = parts.into();
        let merge: Arc<Merge<V>> = Arc::new(move |a: &mut V, b| *a = f(a.clone(), b));
        let (parent, to, map_merge) = (self.clone(), parts.clone(), merge.clone());
        let map = move |p: usize, task: &TaskContext<'_>| {
            let mut side = MapSide::new(task, &to, &*map_merge);
            parent.partition_ref(p, task, &mut |batch| {
                let mut into = Pairs::new(&mut side, &*map_merge);
                batch.iter().for_each(|value| pairs(value, &mut into));
                into.finish()
            })?;
            side.finish()
        };
        self.combined("reducePairsByKey", &parts, Box::new(map), merge)
    }

    /// Reads the pieces of a shuffle and combines them.
    fn combined<K: Key, C: Data>(
        &self,
        operator: &'static str,
        parts: &Parts<K>,
        map: MapWork,
        merge: Arc<Merge<C>>,
    ) -> Rdd<(K, C)> {
        let (count, id) = (parts.0.partitions(), Some(parts.0.id()));
        let shuffle = self.context.shuffle(self.lineage.clone(), count, map);
        let dependencies = vec![Dependency::Wide(shuffle.clone())];
        self.context
            .rdd(operator, count, dependencies, id, move |p, task, sink| {
                let mut blocks = (0..shuffle.maps())
                    .map(|map| fetch::<Vec<(K, C)>>(&shuffle, map, p, task))
                    .collect::<Result<Vec<_>, _>>()?;
                let mut combiner: Option<Combiner<'_, K, C>> = None;
                for piece in 0..pieces(count) {
                    let lengths = blocks
                        .iter()
                        .filter_map(|block| block.get(piece))
                        .map(Vec::len);
                    let (total, expected) =
                        lengths.fold((0, 0), |(sum, max), length| (sum + length, length.max(max)));
                    let combiner =
                        combiner.get_or_insert_with(|| Combiner::new(task, expected, &*merge));
                    for block in &mut blocks {
                        take_piece(block, piece, |pair| {
                            combiner.add(pair.0, pair.1, &|c| c, &*merge)
                        })?;
                    }
                    task.count_records(total)?;
                    combiner.flush(&mut *sink)?;
                }
                Ok(())
            })
    }

    /// Sets the partitioner. Only for a new dataset that is not shared yet.
    fn set_partitioner<K>(&mut self, parts: &Parts<K>) {
        let lineage = Arc::get_mut(&mut self.lineage).expect("a new dataset is not shared");
        lineage.partitioner = Some(parts.0.id());
    }
}

pub(crate) fn fetch<T: Data>(
    shuffle: &Shuffle,
    map: usize,
    reduce: usize,
    task: &TaskContext<'_>,
) -> Result<Arc<Vec<T>>, Halt> {
    let block = task.env().fetch(shuffle.id(), map, reduce)?;
    // A block that cannot be read counts as lost, so that it is recomputed.
    block.values().map_err(|source| {
        crate::task::FetchError {
            shuffle: shuffle.id(),
            map,
            reduce,
            source: Some(source),
        }
        .into()
    })
}

/// Takes one piece of a block. Values are moved if the block is not shared; otherwise they are
/// copied one at a time, since another attempt may read the block again.
fn take_piece<T: Data, E>(
    block: &mut Arc<Vec<Vec<T>>>,
    piece: usize,
    f: impl FnMut(T) -> Result<(), E>,
) -> Result<(), E> {
    match Arc::get_mut(block) {
        Some(own) => own
            .get_mut(piece)
            .map(std::mem::take)
            .into_iter()
            .flatten()
            .try_for_each(f),
        None => block
            .get(piece)
            .into_iter()
            .flatten()
            .cloned()
            .try_for_each(f),
    }
}

/// Moves the values out of a block that is not shared, or copies them, since another attempt may
/// read the block again.
pub(crate) fn owned<T: Data>(block: Arc<Vec<T>>) -> Vec<T> {
    Arc::try_unwrap(block).unwrap_or_else(|shared| shared.to_vec())
}

fn or_none<V: Clone>(values: &[V]) -> impl Iterator<Item = Option<V>> + '_ {
    let none = values.is_empty().then_some(None);
    values.iter().cloned().map(Some).chain(none)
}

/// Positions by key: the table has the last one, a linked list the others.
struct JoinTable<K> {
    last: FxHashMap<K, u32>,
    before: Vec<u32>,
}

impl<K: Key> JoinTable<K> {
    fn new<W>(build: &[(K, W)]) -> Self {
        assert!(
            u32::try_from(build.len()).is_ok_and(|n| n < NONE),
            "a partition to join has under 2^32 - 1 elements"
        );
        let last = FxHashMap::with_capacity_and_hasher(build.len(), rustc_hash::FxBuildHasher);
        Self {
            last,
            before: vec![NONE; build.len()],
        }
    }

    fn insert(&mut self, key: &K, at: usize) {
        let number = u32::try_from(at).expect("checked when made");
        if let Some(before) = self.last.insert(key.clone(), number) {
            self.before[at] = before;
        }
    }

    fn matches(&self, key: &K, mut each: impl FnMut(usize)) {
        let mut at = self.last.get(key).copied().unwrap_or(NONE);
        while at != NONE {
            each(at as usize);
            at = self.before[at as usize];
        }
    }
}

const NONE: u32 = u32::MAX;
