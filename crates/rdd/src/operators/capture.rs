//! Operators whose closures receive values that the driver serializes and sends to the workers.

use std::sync::Arc;

use crate::data::{Data, Key};
use crate::plan::accumulator::Accumulator;
use crate::plan::broadcast::Broadcast;
use crate::plan::context::Context;
use crate::plan::job::JobError;
use crate::plan::partitioner::{Order, SharedPartitioner};
use crate::plan::rdd::Rdd;

/// Values that can be passed to [`Rdd::with`].
///
/// This is implemented for references to serializable data, to a [`Broadcast`] and to an
/// [`Accumulator`], and for tuples of up to six such references.
#[diagnostic::on_unimplemented(
    note = "pass `&value` or `(&a, &b)`, where each is a `Broadcast`, an `Accumulator`, or owned \
            data with `Clone`, `Serialize` and `Deserialize`"
)]
pub trait Capture {
    /// The type that the operator's closure receives by reference.
    type Value: Send + Sync + 'static;

    /// Returns the driver's value. Clears `is_exact` if the value iterates in a different order
    /// here than in the driver.
    #[doc(hidden)]
    #[track_caller]
    fn send(self, context: &Context, is_exact: &mut bool) -> Self::Value;
}

impl<T: Data> Capture for &T {
    type Value = T;

    fn send(self, context: &Context, is_exact: &mut bool) -> T {
        let (value, is_equal) = context.send_capture(self.clone());
        *is_exact &= is_equal;
        value
    }
}

impl<T: Data> Capture for &Broadcast<T> {
    type Value = Broadcast<T>;

    fn send(self, context: &Context, is_exact: &mut bool) -> Broadcast<T> {
        let broadcast = if self.sender == context.id() {
            self.clone()
        } else {
            context.broadcast_value(T::clone(self))
        };
        context.assert_same_number::<Broadcast<T>>(broadcast.number);
        *is_exact &= broadcast.is_exact;
        broadcast
    }
}

impl<T: Data> Capture for &Accumulator<T> {
    type Value = Accumulator<T>;

    fn send(self, context: &Context, _: &mut bool) -> Accumulator<T> {
        context.assert_same_number::<Accumulator<T>>(self.number());
        self.clone()
    }
}

macro_rules! capture_tuple {
    ($($name:ident $index:tt),+) => {
        impl<$($name: Capture),+> Capture for ($($name,)+) {
            type Value = ($($name::Value,)+);

            fn send(self, context: &Context, is_exact: &mut bool) -> Self::Value {
                ($(self.$index.send(context, is_exact),)+)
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
    is_exact: bool,
}

impl<T, C> std::fmt::Debug for With<T, C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("With")
            .field(&self.rdd)
            .finish_non_exhaustive()
    }
}

impl<T: Data> Rdd<T> {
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
    /// different, value. The compiler enforces this:
    ///
    /// ```compile_fail,E0308
    /// # let numbers = rdd::Context::local(2).unwrap().parallelize(1..=5u32, 2);
    /// let (limit, salt) = (3, std::process::id());
    /// numbers.with(&limit).map(move |limit, n| (n ^ salt) % limit);
    /// ```
    ///
    /// Each call to `with` clones and sends plain data again. A [`Broadcast`] is sent only once.
    #[track_caller]
    pub fn with<C: Capture>(&self, values: C) -> With<T, C::Value> {
        let mut is_exact = true;
        let values = Arc::new(values.send(&self.context, &mut is_exact));
        With {
            rdd: self.clone(),
            values,
            is_exact,
        }
    }
}

impl<T: Data, C: Send + Sync + 'static> With<T, C> {
    /// Returns the values and a guard. If the values match the driver's exactly, the guard exempts
    /// the operator's closures from the divergence check (see `closure_check`).
    fn capture(&self) -> (Arc<C>, impl Sized) {
        let exemption = self.rdd.context.closure_checks().exempt(self.is_exact);
        (self.values.clone(), exemption)
    }

    /// Derives a value that cannot be serialized, such as a compiled regular expression.
    ///
    /// `f` runs once in each process, so its results could differ. The next operator is therefore
    /// checked for divergence between driver and workers, like an ordinary capturing closure.
    pub fn prepare<D>(&self, f: fn(&C) -> D) -> With<T, D> {
        With {
            rdd: self.rdd.clone(),
            values: Arc::new(f(&self.values)),
            is_exact: false,
        }
    }

    /// Like [`Rdd::map`].
    #[track_caller]
    pub fn map<U: Data>(&self, f: fn(&C, T) -> U) -> Rdd<U> {
        let (values, _exemption) = self.capture();
        self.rdd.map(move |element| f(&values, element))
    }

    /// Like [`Rdd::flat_map`].
    #[track_caller]
    pub fn flat_map<U: Data, I: IntoIterator<Item = U> + 'static>(
        &self,
        f: fn(&C, T) -> I,
    ) -> Rdd<U> {
        let (values, _exemption) = self.capture();
        self.rdd.flat_map(move |element| f(&values, element))
    }

    /// Like [`Rdd::filter`].
    #[track_caller]
    pub fn filter(&self, f: fn(&C, &T) -> bool) -> Rdd<T> {
        let (values, _exemption) = self.capture();
        self.rdd.filter(move |element| f(&values, element))
    }

    /// Like [`Rdd::map_partitions`].
    #[track_caller]
    pub fn map_partitions<U: Data, I: IntoIterator<Item = U> + 'static>(
        &self,
        f: fn(&C, Vec<T>) -> I,
    ) -> Rdd<U> {
        let (values, _exemption) = self.capture();
        self.rdd
            .map_partitions(move |elements| f(&values, elements))
    }

    /// Like [`Rdd::map_partitions_with_index`].
    #[track_caller]
    pub fn map_partitions_with_index<U: Data, I: IntoIterator<Item = U> + 'static>(
        &self,
        f: fn(&C, usize, Vec<T>) -> I,
    ) -> Rdd<U> {
        let (values, _exemption) = self.capture();
        self.rdd
            .map_partitions_with_index(move |index, elements| f(&values, index, elements))
    }

    /// Like [`Rdd::zip_partitions`].
    #[track_caller]
    pub fn zip_partitions<U: Data, V: Data>(
        &self,
        other: &Rdd<U>,
        f: fn(&C, Vec<T>, Vec<U>) -> Vec<V>,
    ) -> Rdd<V> {
        let (values, _exemption) = self.capture();
        self.rdd.zip_partitions(other, move |a, b| f(&values, a, b))
    }

    /// Like [`Rdd::key_by`].
    #[track_caller]
    pub fn key_by<K: Data>(&self, f: fn(&C, &T) -> K) -> Rdd<(K, T)> {
        let (values, _exemption) = self.capture();
        self.rdd.key_by(move |element| f(&values, element))
    }

    /// Like [`Rdd::group_by`].
    #[track_caller]
    pub fn group_by<K: Key>(
        &self,
        partitioner: impl Into<SharedPartitioner<K>>,
        f: fn(&C, &T) -> K,
    ) -> Rdd<(K, Vec<T>)> {
        let (values, _exemption) = self.capture();
        self.rdd
            .group_by(partitioner, move |element| f(&values, element))
    }

    /// Like [`Rdd::sorted_by`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn sorted_by<K: Key + Ord>(
        &self,
        partitions: usize,
        order: Order,
        f: fn(&C, &T) -> K,
    ) -> Result<Rdd<T>, JobError> {
        let (values, _exemption) = self.capture();
        self.rdd
            .sorted_by(partitions, order, move |element| f(&values, element))
    }

    /// Like [`Rdd::reduce`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn reduce(&self, f: fn(&C, T, T) -> T) -> Result<Option<T>, JobError> {
        let (values, _exemption) = self.capture();
        self.rdd.reduce(move |a, b| f(&values, a, b))
    }

    /// Like [`Rdd::aggregate`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn aggregate<S: Data>(
        &self,
        zero: S,
        add: fn(&C, &mut S, T),
        merge: fn(&C, &mut S, S),
    ) -> Result<S, JobError> {
        let (values, _exemption) = self.capture();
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
    pub fn foreach(&self, f: fn(&C, T)) -> Result<(), JobError> {
        let (values, _exemption) = self.capture();
        self.rdd.foreach(move |element| f(&values, element))
    }

    /// Like [`Rdd::foreach_partition`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn foreach_partition(&self, f: fn(&C, Vec<T>)) -> Result<(), JobError> {
        let (values, _exemption) = self.capture();
        self.rdd
            .foreach_partition(move |elements| f(&values, elements))
    }
}

impl<K: Data, V: Data, C: Send + Sync + 'static> With<(K, V), C> {
    /// Like [`Rdd::map_values`].
    #[track_caller]
    pub fn map_values<U: Data>(&self, f: fn(&C, V) -> U) -> Rdd<(K, U)> {
        let (values, _exemption) = self.capture();
        self.rdd.map_values(move |value| f(&values, value))
    }

    /// Like [`Rdd::flat_map_values`].
    #[track_caller]
    pub fn flat_map_values<U: Data, I: IntoIterator<Item = U> + 'static>(
        &self,
        f: fn(&C, V) -> I,
    ) -> Rdd<(K, U)> {
        let (values, _exemption) = self.capture();
        self.rdd.flat_map_values(move |value| f(&values, value))
    }
}

impl<K: Key, V: Data, C: Send + Sync + 'static> With<(K, V), C> {
    /// Like [`Rdd::reduce_by_key`].
    #[track_caller]
    pub fn reduce_by_key(
        &self,
        partitioner: impl Into<SharedPartitioner<K>>,
        f: fn(&C, V, V) -> V,
    ) -> Rdd<(K, V)> {
        let (values, _exemption) = self.capture();
        self.rdd
            .reduce_by_key(partitioner, move |a, b| f(&values, a, b))
    }

    /// Like [`Rdd::aggregate_by_key`].
    #[track_caller]
    pub fn aggregate_by_key<S: Data>(
        &self,
        zero: S,
        partitioner: impl Into<SharedPartitioner<K>>,
        add: fn(&C, &mut S, V),
        merge: fn(&C, &mut S, S),
    ) -> Rdd<(K, S)> {
        let (values, _exemption) = self.capture();
        let for_add = values.clone();
        self.rdd.aggregate_by_key(
            zero,
            partitioner,
            move |state, value| add(&for_add, state, value),
            move |a, b| merge(&values, a, b),
        )
    }
}
