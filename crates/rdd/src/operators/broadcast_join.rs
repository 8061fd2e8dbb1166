//! Joins that give one side to every task, so that the other side needs no shuffle.

use crate::Row;
use crate::data::Key;
use crate::operators::hash_join::{OuterSides, probe_table};
use crate::operators::join_table::{END_OF_CHAIN, JoinIndex, JoinTable};
use crate::plan::lineage::Dependency;
use crate::plan::rdd::Rdd;
use crate::storage::batch::{Sink, Target};
use crate::storage::task::{Halt, TaskContext};

impl<K: Key, V: Row> Rdd<(K, V)> {
    /// Like [`Self::join`], but `self` is not shuffled, and keeps its order and partitioner.
    ///
    /// Each process builds a hash table of all of `small`, and keeps it until the job ends. It does
    /// not spill, and is outside the memory budget.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let orders = context.parallelize([(1, 250), (2, 900), (1, 40)], 2);
    /// let grades = context.parallelize([(1, 'A')], 1);
    /// assert_eq!(orders.broadcast_join(&grades).values().collect()?, [(250, 'A'), (40, 'A')]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn broadcast_join<W: Row>(&self, small: &Rdd<(K, W)>) -> Rdd<(K, (V, W))> {
        let left = self.clone();
        self.with_table("broadcastJoin", small, move |table, p, task, sink| {
            probe_table(
                &|sink| left.partition_cow(p, task, sink),
                table,
                OuterSides::NONE,
                &Option::zip,
                Target::Batches(sink),
            )
        })
    }

    /// Like [`Self::semi_join`], but each process holds all `keys`, as in
    /// [`Self::broadcast_join`].
    pub fn broadcast_semi_join(&self, keys: &Rdd<K>) -> Self {
        self.filter_by_keys("broadcastSemiJoin", keys, true)
    }

    /// Keeps the pairs whose key is not in `keys`. Unlike in [`Self::subtract_by_key`], each
    /// process holds all `keys`, as in [`Self::broadcast_join`].
    pub fn broadcast_anti_join(&self, keys: &Rdd<K>) -> Self {
        self.filter_by_keys("broadcastAntiJoin", keys, false)
    }

    fn filter_by_keys(&self, operator: &'static str, keys: &Rdd<K>, keeps_matches: bool) -> Self {
        let left = self.clone();
        self.with_table(operator, &keys.unit_pairs(), move |table, p, task, sink| {
            let table = table.without_repeats();
            let sides = if keeps_matches {
                OuterSides::NONE
            } else {
                OuterSides::LEFT
            };
            probe_table(
                &|sink| left.partition_cow(p, task, sink),
                table,
                sides,
                &|value, found| value.filter(|_| found.is_some() == keeps_matches),
                Target::Batches(sink),
            )
        })
    }

    /// Creates a dataset with the partitioner of `self`, whose tasks receive a table of `small`.
    fn with_table<W: Row, T: Row>(
        &self,
        operator: &'static str,
        small: &Rdd<(K, W)>,
        probe: impl Fn(JoinTable<'_, K, W>, usize, &TaskContext<'_>, Sink<'_, T>) -> Result<(), Halt>
        + Send
        + Sync
        + 'static,
    ) -> Rdd<T> {
        self.assert_same_context(small);
        let small = small.gather();
        let dependencies = vec![
            Dependency::Narrow(self.lineage.clone()),
            Dependency::Narrow(small.lineage.clone()),
        ];
        self.context.rdd(
            operator,
            self.num_partitions(),
            dependencies,
            self.lineage.partitioner.clone(),
            move |p, task, sink| {
                let table = task.shared(small.lineage.id, || {
                    let pairs = small.collect_partition(0, task)?;
                    assert!(
                        pairs.len() < END_OF_CHAIN as usize,
                        "too many rows to broadcast: use a join that shuffles"
                    );
                    Ok((JoinIndex::of(&pairs), pairs))
                })?;
                let (index, pairs) = &*table;
                probe(JoinTable::new(pairs, index, false), p, task, sink)
            },
        )
    }
}
