//! How a row type reads and writes itself in any format.
//!
//! A source or a sink knows the type's schema, and where in it the current value is. So the type
//! only says which kind of value comes next, and numbers its fields and variants.
#![expect(
    clippy::missing_errors_doc,
    reason = "each fails for a value that does not fit"
)]

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt::Display;
use std::sync::Arc;

use rdd_types::Text;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::row::Row;
use crate::row::value::{Result, RowError, Value};

/// A position in one row of a file.
pub trait Source: Sized {
    /// Whether the values were stored as rows, so that none may be dropped.
    const IS_EXACT: bool = false;

    /// Returns whether the value is null. Only if it is, the source moves past it.
    fn take_null(&mut self) -> bool;

    /// Returns whether the value is text that a field's own parser should get.
    fn has_text(&mut self) -> bool;

    /// Passes a single value to `convert`, and names the column in an error.
    fn scalar<T>(&mut self, convert: impl FnOnce(Value<'_>) -> Result<T>) -> Result<T>;

    /// Calls `element` at each element. A null has none.
    fn list(&mut self, element: impl FnMut(&mut Self) -> Result<()>) -> Result<()>;

    /// Passes each key and its value to `insert`. A null has none.
    fn map<K: Row, V: Row>(&mut self, insert: impl FnMut(K, V) -> Result<()>) -> Result<()>;

    /// Calls `field` at each member of a struct or a tuple that is present, with its index.
    fn record(&mut self, field: impl FnMut(usize, &mut Self) -> Result<()>) -> Result<()>;

    /// Returns the error for a member of the last record that was not present.
    fn missing(&self, field: usize) -> RowError;

    /// Calls `data` at the data of a variant, with its index.
    fn variant<T>(&mut self, data: impl FnOnce(usize, &mut Self) -> Result<T>) -> Result<T>;

    /// Reads the value of a `Serde`.
    fn foreign<T: Serialize + DeserializeOwned>(&mut self) -> Result<T>;
}

/// Returns the value of a field that was not present.
///
/// # Errors
///
/// If its type needs a value.
#[inline]
pub fn absent<T: Row>(source: &impl Source, field: usize) -> Result<T> {
    T::absent().ok_or_else(|| source.missing(field))
}

/// Reads a field that names its own parser.
///
/// # Errors
///
/// If the parser or the usual conversion fails.
#[inline]
pub fn read_parsed<T: Row, E: Display>(
    source: &mut impl Source,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<T> {
    if !source.has_text() {
        return T::read(source);
    }
    source.scalar(|value| {
        let mut scratch = Vec::new();
        let text = value.to_text(&mut scratch)?;
        parse(text).map_err(|error| RowError::value(format_args!("{text:.60?}: {error}")))
    })
}

/// A position in one row that is being saved.
pub trait Sink: Sized {
    /// Writes a null.
    fn null(&mut self) -> Result<()>;

    /// Writes a single value.
    fn scalar(&mut self, value: Value<'_>) -> Result<()>;

    /// Writes a sequence or a set.
    fn list<'a, T: Row>(&mut self, elements: impl Iterator<Item = &'a T>) -> Result<()>;

    /// Writes keys with their values.
    fn map<'a, K: Row, V: Row>(
        &mut self,
        entries: impl Iterator<Item = (&'a K, &'a V)>,
    ) -> Result<()>;

    /// Calls `field` with the index of each member of a struct or a tuple that the sink stores.
    fn record(&mut self, field: impl Fn(usize, &mut Self) -> Result<()>) -> Result<()>;

    /// Writes a variant, and calls `data` if it has any.
    fn variant(&mut self, index: usize, data: impl FnOnce(&mut Self) -> Result<()>) -> Result<()>;

    /// Writes the value of a `Serde`.
    fn foreign(&mut self, value: &impl Serialize) -> Result<()>;
}

/// A sink that keeps each member of its records apart.
pub trait ColumnSink: Sink {
    /// Returns the sink of a member.
    fn field(&mut self, index: usize) -> &mut Self;

    /// Completes `count` records whose members were written.
    fn end_records(&mut self, count: usize);
}

/// The integers of a column in their stored width.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the types say it")]
pub enum Integers<'a> {
    Narrow(&'a [i32]),
    Wide(&'a [i64]),
}

impl<'a> Integers<'a> {
    /// Converts all integers, or returns `None` if `convert` does for one.
    #[inline]
    pub(crate) fn try_map<T: Clone + Default>(
        self,
        convert: impl Fn(i64) -> Option<T>,
    ) -> Option<Cow<'a, [T]>> {
        // Without an early exit, the loop is vectorized.
        let mut is_valid = true;
        let mut lenient = |integer| {
            let converted = convert(integer);
            is_valid &= converted.is_some();
            converted.unwrap_or_default()
        };
        let all: Vec<T> = match self {
            Self::Narrow(integers) => integers.iter().map(|it| lenient((*it).into())).collect(),
            Self::Wide(integers) => integers.iter().map(|it| lenient(*it)).collect(),
        };
        is_valid.then_some(all.into())
    }

    #[cfg(feature = "parquet")]
    pub(crate) fn are_not_negative(self) -> bool {
        match self {
            Self::Narrow(integers) => integers.iter().fold(0, |all, it| all | it) >= 0,
            Self::Wide(integers) => integers.iter().fold(0, |all, it| all | it) >= 0,
        }
    }

    pub(crate) fn narrow(self) -> Option<Cow<'a, [i32]>> {
        match self {
            Self::Narrow(integers) => Some(integers.into()),
            Self::Wide(_) => self.try_map(|integer| integer.try_into().ok()),
        }
    }

    pub(crate) fn wide(self) -> Option<Cow<'a, [i64]>> {
        match self {
            Self::Narrow(_) => self.try_map(Some),
            Self::Wide(integers) => Some(integers.into()),
        }
    }
}

/// The values of a column, if they need no conversion one by one. The value of a null is any.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Stored<'a> {
    Integers(Integers<'a>),
    Floats(&'a [f64]),
    Decimals {
        digits: Integers<'a>,
        scale: u8,
    },
    /// Days since 1970.
    Dates(Integers<'a>),
    /// Microseconds since 1970.
    Timestamps {
        micros: Integers<'a>,
        is_utc: bool,
    },
    Other,
}

/// One field in a batch of rows, of which some are selected.
pub trait ColumnSource<'a>: Copy {
    /// The source for one value of the column.
    type Cursor: Source;

    /// Returns a member of a struct or a tuple, or `None` if the rows must be read one by one.
    fn field(self, index: usize) -> Option<Self>;

    /// Returns the column without its nulls, and a function that tells whether a row has a value.
    fn present(self) -> (Self, impl Fn(usize) -> bool);

    /// Returns the values, or [`Stored::Other`] if there is a null.
    fn stored(self) -> Stored<'a>;

    /// Returns the texts, if the column stores them as views and has no null.
    fn strs(self) -> Option<impl Fn(usize) -> &'a str>;

    /// Like [`Self::strs`].
    fn texts(self) -> Option<impl Fn(usize) -> Text>;

    /// Returns the code of each row and the value of each code, if the column has a dictionary of
    /// texts that all convert, and no null.
    fn dictionary<T: Row>(self, convert: fn(&str) -> Option<T>) -> Option<Dictionary<'a, T>>;

    /// Reads each selected row. The other rows get `None`.
    fn convert<T: Clone>(
        self,
        read: impl Fn(&mut Self::Cursor) -> Result<T>,
    ) -> Option<Vec<Option<T>>>;
}

/// A column whose rows are indexes into its distinct values.
#[derive(Debug)]
pub struct Dictionary<'a, T> {
    pub(crate) codes: &'a [i32],
    pub(crate) values: Arc<[T]>,
}

/// Implements `Row::read_column` by reading the values one by one.
#[inline]
pub fn converted<'a, T: Clone, C: ColumnSource<'a>>(
    column: C,
    read: impl Fn(&mut C::Cursor) -> Result<T>,
) -> Option<impl Fn(usize) -> T> {
    let values = Vec::from_iter(column.convert(read)?.into_iter().map(Cell::new));
    Some(move |row: usize| values[row].take().expect("a selected row is built once"))
}

/// Returns `stored`, or else reads the values one by one, and gives them the same form.
#[inline]
pub(super) fn stored_or_converted<'a, T: Row, N: Clone + Default>(
    column: impl ColumnSource<'a>,
    stored: Option<Cow<'a, [N]>>,
    store: fn(T) -> N,
) -> Option<Cow<'a, [N]>> {
    stored.or_else(|| {
        let values = column.convert(|cursor| T::read(cursor).map(store))?;
        Some(values.into_iter().map(Option::unwrap_or_default).collect())
    })
}

/// Returns `direct`, or else what [`converted`] returns.
#[inline(always)]
pub(super) fn direct_or_converted<'a, T: Row>(
    column: impl ColumnSource<'a>,
    direct: Option<impl Fn(usize) -> T>,
) -> Option<impl Fn(usize) -> T> {
    let either = match direct {
        Some(direct) => Ok(direct),
        None => Err(converted(column, T::read)?),
    };
    Some(
        #[inline(always)]
        move |row| match &either {
            Ok(direct) => direct(row),
            Err(converted) => converted(row),
        },
    )
}

/// Implements the methods of `Row` that follow from a type's leaf and its two conversions.
macro_rules! scalar {
    ($leaf:expr, |$value:ident| $from_value:expr, |$own:ident| $to_value:expr) => {
        fn describe(_: &mut $crate::row::schema::Enclosing) -> $crate::row::schema::Schema {
            $crate::row::schema::Schema::Leaf($leaf)
        }

        #[inline(always)]
        fn read<S: $crate::row::access::Source>(
            source: &mut S,
        ) -> $crate::row::value::Result<Self> {
            source.scalar(
                #[inline(always)]
                |$value| $from_value,
            )
        }

        #[inline(always)]
        fn write<S: $crate::row::access::Sink>(
            &self,
            sink: &mut S,
        ) -> $crate::row::value::Result<()> {
            let $own = self;
            sink.scalar($to_value)
        }
    };
}
pub(super) use scalar;
