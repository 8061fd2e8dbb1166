//! The types that a dataset can contain.

pub(crate) mod access;
#[cfg(feature = "chrono")]
mod chrono_types;
mod containers;
pub(crate) mod encoding;
pub(crate) mod foreign;
pub(crate) mod numbers;
pub(crate) mod schema;
pub(crate) mod sort_key;
mod standard;
mod texts;
mod times;
pub(crate) mod value;

use rdd_types::TextArena;

use self::access::{ColumnSink, ColumnSource, Sink, Source, converted};
use self::encoding::Decoder;
use self::schema::{Enclosing, Schema};
use self::value::Result;

#[doc = include_str!("../doc/rows.md")]
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a row of rdd",
    label = "this type needs `#[derive(Clone, rdd::Row)]`",
    note = "add `#[derive(rdd::Row)]` to a type of your own, in place of serde's derives",
    note = "wrap another crate's serde type in `rdd::Serde`, and replace `&str` by `rdd::Text`",
    note = "the types of chrono, rust_decimal and uuid need the feature of that name"
)]
pub trait Row: Clone + Send + Sync + 'static {
    /// Whether building a value calls the allocator.
    #[doc(hidden)]
    const ALLOCATES: bool = false;
    /// Whether a value may refer to text that it shares with others.
    #[doc(hidden)]
    const SHARES_TEXT: bool = false;
    #[doc(hidden)]
    const IS_OPTION: bool = false;

    #[doc(hidden)]
    fn describe(enclosing: &mut Enclosing) -> Schema;

    /// Appends the exact encoding. Equal collections have equal bytes in every process.
    #[doc(hidden)]
    fn encode(&self, out: &mut Vec<u8>);

    /// Returns `None` if the bytes are no value of this type.
    #[doc(hidden)]
    fn decode(input: &mut Decoder<'_>) -> Option<Self>;

    /// Returns the memory that the value needs outside itself, once it is compact.
    #[doc(hidden)]
    #[inline(always)]
    fn heap_bytes(&self) -> usize {
        0
    }

    /// Moves shared text into `arena`. An operator calls this before it keeps a value, which could
    /// otherwise keep a whole page of a file alive.
    #[doc(hidden)]
    #[inline(always)]
    fn compact(&mut self, _arena: &mut TextArena) {}

    /// Starts to load the value's text into the CPU cache.
    #[doc(hidden)]
    #[inline(always)]
    fn prefetch(&self) {}

    #[doc(hidden)]
    fn read<S: Source>(source: &mut S) -> Result<Self>;

    /// Returns the value of a field that a row of a file lacks.
    #[doc(hidden)]
    #[inline]
    fn absent() -> Option<Self> {
        None
    }

    /// Returns whether a file stores the value as null.
    #[doc(hidden)]
    #[inline]
    fn is_null(&self) -> bool {
        false
    }

    #[doc(hidden)]
    fn write<S: Sink>(&self, sink: &mut S) -> Result<()>;

    /// Checks a whole column, and returns a function that builds the value of a selected row once.
    /// After `None`, the reader takes the rows one by one, which finds the error if there is one.
    #[doc(hidden)]
    #[inline]
    fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
        converted(column, Self::read)
    }

    #[doc(hidden)]
    #[inline]
    fn write_column<'a, S: ColumnSink>(
        mut rows: impl ExactSizeIterator<Item = &'a Self> + Clone,
        sink: &mut S,
    ) -> Result<()> {
        rows.try_for_each(|row| row.write(sink))
    }
}

/// Returns whether a value of `T` can need memory outside itself.
pub(crate) const fn has_heap<T: Row>() -> bool {
    T::ALLOCATES || T::SHARES_TEXT
}

/// Returns the memory of a compact value in bytes.
#[inline(always)]
pub(crate) fn deep_size<T: Row>(value: &T) -> usize {
    size_of::<T>() + value.heap_bytes()
}

/// Returns the sum of [`deep_size`] over `values`.
#[inline]
pub(crate) fn total_size<T: Row>(values: &[T]) -> usize {
    size_of_val(values) + values.iter().map(T::heap_bytes).sum::<usize>()
}

#[inline]
pub(crate) fn compact_all<T: Row>(values: &mut [T], arena: &mut TextArena) {
    if T::SHARES_TEXT {
        values.iter_mut().for_each(|value| value.compact(arena));
    }
}

/// Starts to load what is at `address` into the CPU cache.
#[inline(always)]
pub(crate) fn prefetch_at<T: ?Sized>(address: &T) {
    branches::prefetch_read_data::<T, 0>(address);
}

/// Loads `values` and their texts into the CPU cache, so that their cache misses overlap.
#[inline]
pub(crate) fn prefetch<'a, T: Row>(values: impl Iterator<Item = &'a T> + Clone) {
    values.clone().for_each(prefetch_at);
    values.for_each(T::prefetch);
}

/// Returns the memory of an allocation, with the header and the padding of a typical allocator.
#[inline(always)]
const fn allocation_bytes(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { bytes + 16 }
}

/// Calls a macro with the indexes and the types of the members of each tuple that is a row.
macro_rules! for_each_tuple {
    ($each:ident) => {
        for_each_tuple!($each [] 0 T0 1 T1 2 T2 3 T3 4 T4 5 T5 6 T6 7 T7 8 T8 9 T9 10 T10 11 T11);
    };
    ($each:ident [$($done:tt)*]) => {};
    ($each:ident [$($done:tt)*] $index:tt $type:ident $($rest:tt)*) => {
        $each!($($done)* $index $type);
        for_each_tuple!($each [$($done)* $index $type] $($rest)*);
    };
}
use for_each_tuple;
