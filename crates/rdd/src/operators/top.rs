//! Selects the first elements in an order, without sorting the whole dataset.

use std::cmp::Ordering;
use std::sync::Arc;

use rdd_types::TextArena;

use crate::plan::job::JobError;
use crate::plan::partitioner::Order;
use crate::plan::rdd::Rdd;
use crate::row::compact_all;
use crate::{Row, SortKey};

impl<T: SortKey> Rdd<T> {
    /// Returns the greatest element.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn max(&self) -> Result<Option<T>, JobError> {
        self.reduce(|a, b| std::cmp::max_by(a, b, T::compare))
    }

    /// Returns the smallest element.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn min(&self) -> Result<Option<T>, JobError> {
        self.reduce(|a, b| std::cmp::min_by(a, b, T::compare))
    }

    /// Returns the `count` smallest elements, in ascending order.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn take_ordered(&self, count: usize) -> Result<Vec<T>, JobError> {
        self.take_smallest(count, T::compare)
    }

    /// Returns the `count` greatest elements, greatest first.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn top(&self, count: usize) -> Result<Vec<T>, JobError> {
        self.take_smallest(count, |a, b| b.compare(a))
    }
}

impl<T: Row> Rdd<T> {
    /// Returns the `count` greatest elements according to `compare`, greatest first. Equal elements
    /// keep their order.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let readings = context.parallelize([0.5, 7.25, 3.0], 2);
    /// assert_eq!(readings.top_by(2, f64::total_cmp)?, [7.25, 3.0]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn top_by(
        &self,
        count: usize,
        compare: impl Fn(&T, &T) -> Ordering + Send + Sync + 'static,
    ) -> Result<Vec<T>, JobError> {
        self.admit(&compare);
        self.take_smallest(count, move |a, b| compare(b, a))
    }

    /// Returns the greatest element according to `compare`, or the first of several.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn max_by(
        &self,
        compare: impl Fn(&T, &T) -> Ordering + Send + Sync + 'static,
    ) -> Result<Option<T>, JobError> {
        Ok(self.top_by(1, compare)?.pop())
    }

    /// Returns the smallest element according to `compare`, or the first of several.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn min_by(
        &self,
        compare: impl Fn(&T, &T) -> Ordering + Send + Sync + 'static,
    ) -> Result<Option<T>, JobError> {
        self.max_by(move |a, b| compare(b, a))
    }

    /// Returns the first `count` elements of [`Self::sorted_by`] in one partition, like SQL's
    /// `ORDER BY` with `LIMIT`. This call runs no job. Twice `count` elements must fit in memory.
    #[track_caller]
    pub fn sorted_limit<K: SortKey>(
        &self,
        count: usize,
        order: Order,
        key: impl Fn(&T) -> K + Send + Sync + 'static,
    ) -> Self {
        let (count, order) = self.context.send((count, order));
        self.admit(&key);
        let key = Arc::new(key);
        let select = move |input: &Self| {
            let key = key.clone();
            let for_bound = key.clone();
            let for_rows = key.clone();
            input.smallest_of_partitions(
                count,
                move |a, b| order.apply(key(a).compare(&key(b))),
                move |worst| for_bound(worst),
                move |row, bound| order.apply(for_rows(row).compare(bound)).is_lt(),
            )
        };
        select(&select(self).gather())
    }

    /// Returns the `count` smallest elements according to `compare`.
    pub(crate) fn take_smallest(
        &self,
        count: usize,
        compare: impl Fn(&T, &T) -> Ordering + Send + Sync + 'static,
    ) -> Result<Vec<T>, JobError> {
        self.context.record_code(&compare);
        let count = self.context.send(count);
        let compare = Arc::new(compare);
        let for_sorts = compare.clone();
        let for_rows = compare.clone();
        let candidates = self.smallest_of_partitions(
            count,
            move |a, b| for_sorts(a, b),
            T::clone,
            move |row, worst| for_rows(row, worst).is_lt(),
        );
        let mut all = candidates.collect()?;
        keep_smallest(&mut all, count, &*compare);
        Ok(all)
    }

    /// `bound_of` gets the last element that is still needed, and `is_before` tells which others
    /// come before that.
    fn smallest_of_partitions<B>(
        &self,
        count: usize,
        compare: impl Fn(&T, &T) -> Ordering + Send + Sync + 'static,
        bound_of: impl Fn(&T) -> B + Send + Sync + 'static,
        is_before: impl Fn(&T, &B) -> bool + Send + Sync + 'static,
    ) -> Self {
        let parent = self.clone();
        self.narrow("takeOrdered", None, move |p, task, sink| {
            let mut all = Vec::new();
            let mut arena = TextArena::new();
            let mut bound = None;
            parent.partition_each(
                p,
                task,
                #[inline(always)]
                |mut value| {
                    if bound.as_ref().is_none_or(|bound| is_before(&value, bound)) {
                        std::hint::cold_path();
                        value.compact(&mut arena);
                        all.push(value);
                        // Growing to twice `count` amortizes the cost of sorting.
                        if all.len() / 2 >= count {
                            keep_smallest(&mut all, count, &compare);
                            bound = all.last().map(&bound_of);
                        }
                    }
                    Ok(())
                },
            )?;
            keep_smallest(&mut all, count, &compare);
            sink(all)
        })
    }
}

fn keep_smallest<T: Row>(all: &mut Vec<T>, count: usize, compare: &dyn Fn(&T, &T) -> Ordering) {
    all.sort_by(compare);
    all.truncate(count);
    compact_all(all, &mut TextArena::new());
}
