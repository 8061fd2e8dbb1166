//! Joins: in a hash table while one side fits into memory, otherwise by grouping both on disk.

use rustc_hash::FxHashMap;

use crate::batch::{BATCH, Batcher};
use crate::combine::Combiner;
use crate::data::{Data, Key};
use crate::lineage::Dependency;
use crate::partitioner::Parts;
use crate::rdd::{Rdd, Sink, append};
use crate::size::total_size;
use crate::task::{Halt, TaskContext};

/// The result of `cogroup` for a key: its values on the left and on the right.
pub type Groups<V, W> = (Vec<V>, Vec<W>);
/// The result of `full_outer_join` for a key; at least one value is present.
pub type Either<V, W> = (Option<V>, Option<W>);
/// Computes a partition from the same partition of two datasets.
type Join<L, R, T> = fn(&Rdd<L>, &Rdd<R>, usize, &TaskContext<'_>, Sink<'_, T>) -> Result<(), Halt>;

impl<K: Key, V: Data> Rdd<(K, V)> {
    /// Collects the values in both datasets for each key of either.
    pub fn cogroup<W: Data>(
        &self,
        other: &Rdd<(K, W)>,
        parts: impl Into<Parts<K>>,
    ) -> Rdd<(K, Groups<V, W>)> {
        self.copartitioned(
            "cogroup",
            other,
            &parts.into(),
            |left, right, p, task, sink| {
                let mut groups = Combiner::new(task, 0, &merge_groups);
                left.partition(p, task, &mut |batch| add_left(&mut groups, batch))?;
                right.partition(p, task, &mut |batch| add_right(&mut groups, batch))?;
                groups.flush(sink)
            },
        )
    }

    /// Returns all pairs of a value in this dataset and one in the other with the same key. Needs
    /// no shuffle if both already have the requested partitioner.
    pub fn join<W: Data>(
        &self,
        other: &Rdd<(K, W)>,
        parts: impl Into<Parts<K>>,
    ) -> Rdd<(K, (V, W))> {
        self.copartitioned("join", other, &parts.into(), join_partition)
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

    fn copartitioned<W: Data, T: Data>(
        &self,
        operator: &'static str,
        other: &Rdd<(K, W)>,
        parts: &Parts<K>,
        join: Join<(K, V), (K, W), T>,
    ) -> Rdd<T> {
        self.same_context(other);
        let (left, right) = (
            self.partition_by(parts.clone()),
            other.partition_by(parts.clone()),
        );
        let dependencies = vec![
            Dependency::Narrow(left.lineage.clone()),
            Dependency::Narrow(right.lineage.clone()),
        ];
        self.context.rdd(
            operator,
            left.num_partitions(),
            dependencies,
            Some(parts.id()),
            move |p, task, sink| join(&left, &right, p, task, sink),
        )
    }
}

fn join_partition<K: Key, V: Data, W: Data>(
    left: &Rdd<(K, V)>,
    right: &Rdd<(K, W)>,
    p: usize,
    task: &TaskContext<'_>,
    sink: Sink<'_, (K, (V, W))>,
) -> Result<(), Halt> {
    // The hash table holds a copy of each key.
    let limit = task.spill_policy().0 / 2;
    let (mut build, mut bytes) = (Vec::new(), 0);
    let mut groups = Combiner::new(task, 0, &merge_groups);
    right.partition(p, task, &mut |batch| {
        bytes += total_size(&batch);
        append(&mut build, batch);
        if bytes > limit {
            add_right(&mut groups, std::mem::take(&mut build))?;
        }
        Ok(())
    })?;
    let mut out = Batcher::new(BATCH, sink);
    if bytes > limit {
        left.partition(p, task, &mut |batch| add_left(&mut groups, batch))?;
        return groups.flush(&mut |batch| {
            for (key, (values, others)) in batch {
                for value in &values {
                    for other in &others {
                        out.push((key.clone(), (value.clone(), other.clone())))?;
                    }
                }
            }
            out.flush()
        });
    }
    let mut table = JoinTable::new(&build);
    for (at, (key, _)) in build.iter().enumerate() {
        table.insert(key, at);
    }
    left.partition_ref(p, task, &mut |batch| {
        for (key, value) in batch {
            table.matches(key, |at| {
                out.push((key.clone(), (value.clone(), build[at].1.clone())))
            })?;
        }
        out.flush()
    })
}

fn add_left<K: Key, V: Data, W: Data>(
    groups: &mut Combiner<'_, K, Groups<V, W>>,
    batch: Vec<(K, V)>,
) -> Result<(), Halt> {
    for (key, value) in batch {
        groups.add(key, value, &|v| (vec![v], vec![]), &|all, v| all.0.push(v))?;
    }
    Ok(())
}

fn add_right<K: Key, V: Data, W: Data>(
    groups: &mut Combiner<'_, K, Groups<V, W>>,
    batch: Vec<(K, W)>,
) -> Result<(), Halt> {
    for (key, value) in batch {
        groups.add(key, value, &|w| (vec![], vec![w]), &|all, w| all.1.push(w))?;
    }
    Ok(())
}

fn merge_groups<V, W>(into: &mut Groups<V, W>, mut other: Groups<V, W>) {
    into.0.append(&mut other.0);
    into.1.append(&mut other.1);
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

    fn matches(
        &self,
        key: &K,
        mut each: impl FnMut(usize) -> Result<(), Halt>,
    ) -> Result<(), Halt> {
        let mut at = self.last.get(key).copied().unwrap_or(NONE);
        while at != NONE {
            each(at as usize)?;
            at = self.before[at as usize];
        }
        Ok(())
    }
}

const NONE: u32 = u32::MAX;
