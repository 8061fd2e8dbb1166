//! The types of saved Parquet columns.

use std::collections::BTreeMap;

use crate::Row;
use crate::row::value::Moment;

/// Options for saving rows as Parquet.
///
#[doc = include_str!("../../../doc/parquet.md")]
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ParquetFormat {
    pub(crate) types: BTreeMap<String, ColumnType>,
    pub(crate) decimals: Option<ColumnType>,
}

impl ParquetFormat {
    /// States the type of a column, in place of the default for its field. A value that this type
    /// cannot hold fails the save, and so does an unknown `path`.
    ///
    /// The path of a nested field has dots, as in `order.price`. A list's path stands for its
    /// elements, and a map has the fields `key` and `value`.
    pub fn column(mut self, path: impl Into<String>, column_type: ColumnType) -> Self {
        self.types.insert(path.into(), column_type);
        self
    }

    /// States the type of all `Decimal` fields that [`Self::column`] does not name. They get
    /// `precision` digits, of which `scale` follow the point. Up to 18 digits are the fastest.
    pub fn decimals(mut self, precision: u8, scale: u8) -> Self {
        self.decimals = Some(ColumnType::Decimal { precision, scale });
        self
    }
}

/// The type of a Parquet column that holds single values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Row)]
#[non_exhaustive]
pub enum ColumnType {
    /// True or false.
    Boolean,
    /// An `i8`.
    Int8,
    /// An `i16`.
    Int16,
    /// An `i32`.
    Int32,
    /// An `i64`.
    Int64,
    /// A `u8`.
    UInt8,
    /// A `u16`.
    UInt16,
    /// A `u32`.
    UInt32,
    /// A `u64`.
    UInt64,
    /// An `f32`.
    Float32,
    /// An `f64`.
    Float64,
    /// A fixed-point number.
    Decimal {
        /// The number of digits, from 1 to 38.
        precision: u8,
        /// How many of these digits follow the point.
        scale: u8,
    },
    /// A day of the calendar.
    Date,
    /// A time of day.
    Time(TimeUnit),
    /// An instant, stored in UTC.
    Timestamp(TimeUnit),
    /// A date and a time without a time zone.
    LocalTimestamp(TimeUnit),
    /// UTF-8 text.
    Text,
    /// Any bytes.
    Binary,
    /// A UUID of 16 bytes.
    Uuid,
}

/// The resolution of a time or timestamp in Parquet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Row)]
#[non_exhaustive]
pub enum TimeUnit {
    /// Three digits after the second.
    Milliseconds,
    /// Six digits, which is the resolution of Spark and of most databases.
    Microseconds,
    /// Nine digits. Such timestamps cover only the years 1677 to 2262.
    Nanoseconds,
}

impl TimeUnit {
    #[inline(always)]
    pub(super) fn moment(self, count: i64) -> Moment {
        match self {
            Self::Milliseconds => Moment::of::<1_000>(count),
            Self::Microseconds => Moment::of::<1_000_000>(count),
            Self::Nanoseconds => Moment::of::<1_000_000_000>(count),
        }
    }

    /// Returns `None` if the count is not whole or overflows.
    #[inline(always)]
    pub(super) fn count(self, time: Moment) -> Option<i64> {
        match self {
            Self::Milliseconds => time.count::<1_000>(),
            Self::Microseconds => time.count::<1_000_000>(),
            Self::Nanoseconds => time.count::<1_000_000_000>(),
        }
    }
}
