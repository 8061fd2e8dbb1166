//! Joins and cogroups: operators on two datasets of pairs with the same partitioner.

use crate::Row;
use crate::data::Key;
use crate::operators::combine::Combiner;
use crate::operators::hash_join::{OuterSides, hash_join};
use crate::plan::lineage::Dependency;
use crate::plan::partitioner::SharedPartitioner;
use crate::plan::rdd::Rdd;
use crate::storage::batch::Target;
use crate::storage::task::{Halt, TaskContext};

/// The result of `cogroup` for a key: its values on the left and on the right.
pub type Groups<V, W> = (Vec<V>, Vec<W>);
/// The result of `full_outer_join` for a key; at least one value is present.
pub type Either<V, W> = (Option<V>, Option<W>);

impl<K: Key, V: Row> Rdd<(K, V)> {
    /// Groups both datasets by key. Each key that occurs in either dataset is paired with its
    /// values from `self` and its values from `other`.
    pub fn cogroup<W: Row>(
        &self,
        other: &Rdd<(K, W)>,
        partitioner: impl Into<SharedPartitioner<K>>,
    ) -> Rdd<(K, Groups<V, W>)> {
        self.copartitioned(
            "cogroup",
            other,
            &partitioner.into(),
            |left, right, p, task, mut target| {
                let mut groups = Combiner::new(task, 0, &merge_groups);
                left.partition(p, task, &mut |batch| add_left(&mut groups, batch))?;
                right.partition(p, task, &mut |batch| add_right(&mut groups, batch))?;
                groups.flush(&mut |batch| target.send(batch))
            },
        )
    }

    /// Computes the inner join, which has an element `(k, (v, w))` for each `(k, v)` in `self` and
    /// `(k, w)` in `other`. No shuffle is needed if both datasets already have the requested
    /// partitioner.
    ///
    /// If `other` has at most 32 MiB, and the next operator is one such as `map` that drops the
    /// partitioner, `self` is not shuffled either. So pass the smaller dataset as `other`.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let orders = context.parallelize([(1, 250), (2, 900)], 2);
    /// let names = context.parallelize([(1, "Ada".to_owned())], 1);
    /// // A number as the partitioner means that many hash partitions.
    /// assert_eq!(orders.join(&names, 2).collect()?, [(1, (250, "Ada".to_owned()))]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn join<W: Row>(
        &self,
        other: &Rdd<(K, W)>,
        partitioner: impl Into<SharedPartitioner<K>>,
    ) -> Rdd<(K, (V, W))> {
        self.join_with(
            "join",
            other,
            &partitioner.into(),
            OuterSides::NONE,
            Option::zip,
        )
    }

    /// Like [`Self::join`], but also keeps the unmatched values of `self`, paired with `None`.
    pub fn left_outer_join<W: Row>(
        &self,
        other: &Rdd<(K, W)>,
        partitioner: impl Into<SharedPartitioner<K>>,
    ) -> Rdd<(K, (V, Option<W>))> {
        let row = |v: Option<V>, w: Option<W>| Some((v?, w));
        self.join_with(
            "leftOuterJoin",
            other,
            &partitioner.into(),
            OuterSides::LEFT,
            row,
        )
    }

    /// Like [`Self::join`], but also keeps the unmatched values of `other`, paired with `None`.
    pub fn right_outer_join<W: Row>(
        &self,
        other: &Rdd<(K, W)>,
        partitioner: impl Into<SharedPartitioner<K>>,
    ) -> Rdd<(K, (Option<V>, W))> {
        let row = |v: Option<V>, w: Option<W>| Some((v, w?));
        self.join_with(
            "rightOuterJoin",
            other,
            &partitioner.into(),
            OuterSides::RIGHT,
            row,
        )
    }

    /// Like [`Self::join`], but also keeps the unmatched values of both datasets, paired with
    /// `None`.
    pub fn full_outer_join<W: Row>(
        &self,
        other: &Rdd<(K, W)>,
        partitioner: impl Into<SharedPartitioner<K>>,
    ) -> Rdd<(K, Either<V, W>)> {
        let row = |v: Option<V>, w: Option<W>| Some((v, w));
        self.join_with(
            "fullOuterJoin",
            other,
            &partitioner.into(),
            OuterSides::BOTH,
            row,
        )
    }

    /// Returns the pairs whose key is in `keys`. A key that occurs repeatedly in `keys` does not
    /// repeat its pairs.
    pub fn semi_join(&self, keys: &Rdd<K>, partitioner: impl Into<SharedPartitioner<K>>) -> Self {
        let partitioner = partitioner.into();
        let keys = keys.unit_pairs().distinct_keys(partitioner.clone());
        self.join_with("semiJoin", &keys, &partitioner, OuterSides::NONE, |v, _| v)
    }

    /// Returns the pairs whose key is not in the other dataset. This is an anti join.
    pub fn subtract_by_key<W: Row>(
        &self,
        other: &Rdd<(K, W)>,
        partitioner: impl Into<SharedPartitioner<K>>,
    ) -> Self {
        let partitioner = partitioner.into();
        // Deduplicate the keys of `other`. Otherwise a frequent key would produce many matches,
        // only for them to be discarded.
        let keys = other.map_values(|_| ()).distinct_keys(partitioner.clone());
        let row = |v: Option<V>, w: Option<()>| v.filter(|_| w.is_none());
        self.join_with("subtractByKey", &keys, &partitioner, OuterSides::LEFT, row)
    }

    /// Implements all join types. `row` builds the output for each match, and for each unmatched
    /// value that `unmatched` selects.
    fn join_with<W: Row, U: Row>(
        &self,
        operator: &'static str,
        other: &Rdd<(K, W)>,
        partitioner: &SharedPartitioner<K>,
        unmatched: OuterSides,
        row: impl Fn(Option<V>, Option<W>) -> Option<U> + Copy + Send + Sync + 'static,
    ) -> Rdd<(K, U)> {
        let joined = self.copartitioned(
            operator,
            other,
            partitioner,
            move |left, right, p, task, target| {
                hash_join(
                    &|sink| left.partition_cow(p, task, sink),
                    &|sink| right.partition_cow(p, task, sink),
                    unmatched,
                    task,
                    &row,
                    target,
                )
            },
        );
        if unmatched.right || !self.may_stream_past(other, partitioner) {
            return joined;
        }
        let left = self.clone();
        let right = other.clone();
        let partitioner = partitioner.clone();
        joined.clone().or_unpartitioned(move || {
            let left = left.unpartitioned();
            if !left.has_room_for_join() {
                return joined;
            }
            left.streamed_join(
                operator,
                right.unpartitioned(),
                &partitioner,
                unmatched,
                row,
            )
        })
    }

    /// Partitions both datasets with `partitioner`, and computes each output partition from the two
    /// corresponding input partitions.
    fn copartitioned<W: Row, T: Row>(
        &self,
        operator: &'static str,
        other: &Rdd<(K, W)>,
        partitioner: &SharedPartitioner<K>,
        f: impl Fn(&Self, &Rdd<(K, W)>, usize, &TaskContext<'_>, Target<'_, T>) -> Result<(), Halt>
        + Send
        + Sync
        + 'static,
    ) -> Rdd<T> {
        self.assert_same_context(other);
        let (left, right) = (
            self.partition_by(partitioner.clone()),
            other.partition_by(partitioner.clone()),
        );
        // Co-partitioned inputs make the join a narrow dependency. `partition_by` shuffles only a
        // side that needs it.
        let dependencies = vec![
            Dependency::Narrow(left.lineage.clone()),
            Dependency::Narrow(right.lineage.clone()),
        ];
        self.context.unbatched_rdd(
            operator,
            left.num_partitions(),
            dependencies,
            Some(partitioner.id()),
            move |p, task, target| f(&left, &right, p, task, target),
        )
    }
}

fn add_left<K: Key, V: Row, W: Row>(
    groups: &mut Combiner<'_, K, Groups<V, W>>,
    batch: Vec<(K, V)>,
) -> Result<(), Halt> {
    for (key, value) in batch {
        groups.add(key, value, &|v| (vec![v], vec![]), &|all, v| all.0.push(v))?;
    }
    Ok(())
}

fn add_right<K: Key, V: Row, W: Row>(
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
