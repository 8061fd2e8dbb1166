//! Operators whose closures receive values that the driver serializes and sends to the workers.

use std::sync::Arc;

use crate::data::Key;
use crate::operators::partition_rows::Rows;
use crate::plan::accumulator::Accumulator;
use crate::plan::broadcast::Broadcast;
use crate::plan::context::Context;
use crate::plan::job::JobError;
use crate::plan::partitioner::{Order, SharedPartitioner};
use crate::plan::rdd::Rdd;
use crate::{Row, SortKey};

/// Values that can be passed to [`Rdd::with`].
///
/// This is implemented for references to a [`Row`], to a [`Broadcast`] and to an
/// [`Accumulator`], and for tuples of up to six such references.
#[diagnostic::on_unimplemented(
    note = "pass `&value` or `(&a, &b)`, where each is a `Broadcast`, an `Accumulator`, or a `Row`"
)]
pub trait Capture {
    /// The type that the operator's closure receives by reference.
    type Value: Send + Sync + 'static;

    /// Returns the driver's value.
    #[doc(hidden)]
    #[track_caller]
    fn send(self, context: &Context) -> Self::Value;
}

impl<T: Row> Capture for &T {
    type Value = T;

    fn send(self, context: &Context) -> T {
        context.send(self.clone())
    }
}

impl<T: Row> Capture for &Broadcast<T> {
    type Value = Broadcast<T>;

    fn send(self, context: &Context) -> Broadcast<T> {
        let broadcast = if self.sender == context.id() {
            self.clone()
        } else {
            context.broadcast_value(T::clone(self))
        };
        context.assert_same_number::<Broadcast<T>>(broadcast.number);
        broadcast
    }
}

impl<T: Row> Capture for &Accumulator<T> {
    type Value = Accumulator<T>;

    fn send(self, context: &Context) -> Accumulator<T> {
        context.assert_same_number::<Accumulator<T>>(self.number());
        self.clone()
    }
}

macro_rules! capture_tuple {
    ($($name:ident $index:tt),+) => {
        impl<$($name: Capture),+> Capture for ($($name,)+) {
            type Value = ($($name::Value,)+);

            fn send(self, context: &Context) -> Self::Value {
                ($(self.$index.send(context),)+)
            }
        }
    };
}

capture_tuple!(A 0, B 1);
capture_tuple!(A 0, B 1, C 2);
capture_tuple!(A 0, B 1, C 2, D 3);
capture_tuple!(A 0, B 1, C 2, D 3, E 4);
capture_tuple!(A 0, B 1, C 2, D 3, E 4, F 5);

/// A dataset together with values for the closure of its next operator. Created by [`Rdd::with`].
///
/// The operators mirror the methods of [`Rdd`], but their functions take the values as an
/// additional first argument.
#[must_use]
pub struct With<T, C> {
    rdd: Rdd<T>,
    values: Arc<C>,
}

impl<T, C> std::fmt::Debug for With<T, C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("With")
            .field(&self.rdd)
            .finish_non_exhaustive()
    }
}

impl<T: Row> Rdd<T> {
    /// Sends values to the workers, and passes them to the closure of the next operator.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let (numbers, limit, dropped) = (context.parallelize(1..=5u64, 2), 3, context.counter());
    /// assert_eq!(numbers.with(&limit).map(|limit, n| n % limit).collect()?, [1, 2, 0, 1, 2]);
    ///
    /// let small = numbers.with((&limit, &dropped)).filter(|(limit, dropped), n| {
    ///     dropped.add(i64::from(n > limit));
    ///     n <= limit
    /// });
    /// assert_eq!((small.count()?, dropped.value()), (3, 2));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// The closure cannot capture anything else, because a worker would compute its own, possibly
    /// different, value. Such a program does not build:
    ///
    /// ```compile_fail,E0080
    /// # let numbers = rdd::Context::local(2).unwrap().parallelize(1..=5u32, 2);
    /// let (limit, salt) = (3, std::process::id());
    /// numbers.with(&limit).map(move |limit, n| (n ^ salt) % limit);
    /// ```
    ///
    /// Each call to `with` clones and sends plain data again. A [`Broadcast`] is sent only once.
    #[track_caller]
    pub fn with<C: Capture>(&self, values: C) -> With<T, C::Value> {
        let values = Arc::new(values.send(&self.context));
        With {
            rdd: self.trusting(),
            values,
        }
    }
}

impl<T: Row, C: Send + Sync + 'static> With<T, C> {
    /// Returns the values for a closure that captures nothing itself.
    fn values_for<F>(&self, _: &F) -> Arc<C> {
        const {
            assert!(
                size_of::<F>() == 0,
                "a closure after `with` captures a value or is a function pointer: pass the value \
                 to `with` too, as in `with((&a, &b))`"
            );
        }
        self.values.clone()
    }

    /// Derives a value that is no row, such as a compiled regular expression.
    ///
    /// `f` runs once in each process, and must give the same result in all of them.
    pub fn prepare<D>(&self, f: impl Fn(&C) -> D) -> With<T, D> {
        With {
            rdd: self.rdd.clone(),
            values: Arc::new(f(&self.values_for(&f))),
        }
    }

    /// Like [`Rdd::map`].
    #[track_caller]
    pub fn map<U: Row>(&self, f: impl Fn(&C, T) -> U + Copy + Send + Sync + 'static) -> Rdd<U> {
        let values = self.values_for(&f);
        self.rdd.map(move |element| f(&values, element))
    }

    /// Like [`Rdd::flat_map`].
    #[track_caller]
    pub fn flat_map<U: Row, I: IntoIterator<Item = U>>(
        &self,
        f: impl Fn(&C, T) -> I + Copy + Send + Sync + 'static,
    ) -> Rdd<U> {
        let values = self.values_for(&f);
        self.rdd.flat_map(move |element| f(&values, element))
    }

    /// Like [`Rdd::filter`].
    #[track_caller]
    pub fn filter(&self, f: impl Fn(&C, &T) -> bool + Copy + Send + Sync + 'static) -> Rdd<T> {
        let values = self.values_for(&f);
        self.rdd.filter(move |element| f(&values, element))
    }

    /// Like [`Rdd::map_partitions`].
    #[track_caller]
    pub fn map_partitions<U: Row, I: IntoIterator<Item = U>>(
        &self,
        f: impl Fn(&C, Rows<T>) -> I + Copy + Send + Sync + 'static,
    ) -> Rdd<U> {
        let values = self.values_for(&f);
        self.rdd
            .map_partitions(move |elements| f(&values, elements))
    }

    /// Like [`Rdd::map_partitions_with_index`].
    #[track_caller]
    pub fn map_partitions_with_index<U: Row, I: IntoIterator<Item = U>>(
        &self,
        f: impl Fn(&C, usize, Rows<T>) -> I + Copy + Send + Sync + 'static,
    ) -> Rdd<U> {
        let values = self.values_for(&f);
        self.rdd
            .map_partitions_with_index(move |index, elements| f(&values, index, elements))
    }

    /// Like [`Rdd::zip_partitions`].
    #[track_caller]
    pub fn zip_partitions<U: Row, V: Row>(
        &self,
        other: &Rdd<U>,
        f: impl Fn(&C, Vec<T>, Vec<U>) -> Vec<V> + Copy + Send + Sync + 'static,
    ) -> Rdd<V> {
        let values = self.values_for(&f);
        self.rdd.zip_partitions(other, move |a, b| f(&values, a, b))
    }

    /// Like [`Rdd::key_by`].
    #[track_caller]
    pub fn key_by<K: Row>(
        &self,
        f: impl Fn(&C, &T) -> K + Copy + Send + Sync + 'static,
    ) -> Rdd<(K, T)> {
        let values = self.values_for(&f);
        self.rdd.key_by(move |element| f(&values, element))
    }

    /// Like [`Rdd::group_by`].
    #[track_caller]
    pub fn group_by<K: Key>(
        &self,
        partitioner: impl Into<SharedPartitioner<K>>,
        f: impl Fn(&C, &T) -> K + Copy + Send + Sync + 'static,
    ) -> Rdd<(K, Vec<T>)> {
        let values = self.values_for(&f);
        self.rdd
            .group_by(partitioner, move |element| f(&values, element))
    }

    /// Like [`Rdd::sorted_by`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn sorted_by<K: SortKey>(
        &self,
        partitions: usize,
        order: Order,
        f: impl Fn(&C, &T) -> K + Copy + Send + Sync + 'static,
    ) -> Result<Rdd<T>, JobError> {
        let values = self.values_for(&f);
        self.rdd
            .sorted_by(partitions, order, move |element| f(&values, element))
    }

    /// Like [`Rdd::sorted_limit`].
    #[track_caller]
    pub fn sorted_limit<K: SortKey>(
        &self,
        count: usize,
        order: Order,
        f: impl Fn(&C, &T) -> K + Copy + Send + Sync + 'static,
    ) -> Rdd<T> {
        let values = self.values_for(&f);
        self.rdd
            .sorted_limit(count, order, move |element| f(&values, element))
    }

    /// Like [`Rdd::reduce`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn reduce(
        &self,
        f: impl Fn(&C, T, T) -> T + Copy + Send + Sync + 'static,
    ) -> Result<Option<T>, JobError> {
        let values = self.values_for(&f);
        self.rdd.reduce(move |a, b| f(&values, a, b))
    }

    /// Like [`Rdd::aggregate`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn aggregate<S: Row>(
        &self,
        zero: S,
        add: impl Fn(&C, &mut S, T) + Copy + Send + Sync + 'static,
        merge: impl Fn(&C, &mut S, S) + Copy + Send + Sync + 'static,
    ) -> Result<S, JobError> {
        let values = self.values_for(&(add, merge));
        let for_add = values.clone();
        self.rdd.aggregate(
            zero,
            move |state, value| add(&for_add, state, value),
            move |a, b| merge(&values, a, b),
        )
    }

    /// Like [`Rdd::foreach`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn foreach(
        &self,
        f: impl Fn(&C, T) + Copy + Send + Sync + 'static,
    ) -> Result<(), JobError> {
        let values = self.values_for(&f);
        self.rdd.foreach(move |element| f(&values, element))
    }

    /// Like [`Rdd::foreach_partition`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn foreach_partition(
        &self,
        f: impl Fn(&C, Rows<T>) + Copy + Send + Sync + 'static,
    ) -> Result<(), JobError> {
        let values = self.values_for(&f);
        self.rdd
            .foreach_partition(move |elements| f(&values, elements))
    }
}

impl<K: Row, V: Row, C: Send + Sync + 'static> With<(K, V), C> {
    /// Like [`Rdd::map_values`].
    #[track_caller]
    pub fn map_values<U: Row>(
        &self,
        f: impl Fn(&C, V) -> U + Copy + Send + Sync + 'static,
    ) -> Rdd<(K, U)> {
        let values = self.values_for(&f);
        self.rdd.map_values(move |value| f(&values, value))
    }

    /// Like [`Rdd::flat_map_values`].
    #[track_caller]
    pub fn flat_map_values<U: Row, I: IntoIterator<Item = U>>(
        &self,
        f: impl Fn(&C, V) -> I + Copy + Send + Sync + 'static,
    ) -> Rdd<(K, U)> {
        let values = self.values_for(&f);
        self.rdd.flat_map_values(move |value| f(&values, value))
    }
}

impl<K: Key, V: Row, C: Send + Sync + 'static> With<(K, V), C> {
    /// Like [`Rdd::reduce_by_key`].
    #[track_caller]
    pub fn reduce_by_key(
        &self,
        partitioner: impl Into<SharedPartitioner<K>>,
        f: impl Fn(&C, V, V) -> V + Copy + Send + Sync + 'static,
    ) -> Rdd<(K, V)> {
        let values = self.values_for(&f);
        self.rdd
            .reduce_by_key(partitioner, move |a, b| f(&values, a, b))
    }

    /// Like [`Rdd::aggregate_by_key`].
    #[track_caller]
    pub fn aggregate_by_key<S: Row>(
        &self,
        zero: S,
        partitioner: impl Into<SharedPartitioner<K>>,
        add: impl Fn(&C, &mut S, V) + Copy + Send + Sync + 'static,
        merge: impl Fn(&C, &mut S, S) + Copy + Send + Sync + 'static,
    ) -> Rdd<(K, S)> {
        let values = self.values_for(&(add, merge));
        let for_add = values.clone();
        self.rdd.aggregate_by_key(
            zero,
            partitioner,
            move |state, value| add(&for_add, state, value),
            move |a, b| merge(&values, a, b),
        )
    }
}
