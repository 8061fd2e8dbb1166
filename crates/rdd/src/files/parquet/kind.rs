//! What the stored values of a column mean.

use arrow_schema::DataType;
use parquet::basic::{ConvertedType, LogicalType, Type as PhysicalType};
use parquet::schema::types::{ColumnDescriptor, Type};

use super::dialect::rebase;
use super::format::TimeUnit;
use super::scalar::{Scalar, Zone};
use crate::files::cell::RowError;

/// A type whose bytes are not decoded, and must not be taken for text.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Opaque {
    Interval,
    Variant,
}

impl Opaque {
    /// Returns an entry for each leaf of the group, depth first.
    pub(super) fn of_leaves(group: &Type) -> Vec<Option<Self>> {
        let is_variant = matches!(
            group.get_basic_info().logical_type_ref(),
            Some(LogicalType::Variant { .. })
        );
        let mut leaves = Vec::new();
        for field in group.get_fields() {
            if field.is_group() {
                leaves.extend(Self::of_leaves(field));
            } else if field.get_basic_info().converted_type() == ConvertedType::INTERVAL {
                leaves.push(Some(Self::Interval));
            } else {
                leaves.push((is_variant && field.name() != "typed_value").then_some(Self::Variant));
            }
        }
        leaves
    }

    #[cold]
    pub(super) fn error(self) -> RowError {
        RowError::Schema(
            format!("the type {self:?} is not decoded: cast it when you write the file").into(),
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
#[repr(u8)] // A plain tag is the cheapest to test, which happens for each value.
pub(super) enum Kind {
    Signed,
    Unsigned,
    Decimal {
        scale: u8,
    },
    Date,
    /// A date that is Julian before 1582-10-15, as Spark 2 writes it.
    HybridDate,
    Time(TimeUnit),
    Timestamp(TimeUnit, Zone),
    /// The timestamp of Impala, Hive and Spark.
    Int96,
    Uuid,
    Text,
    Boolean,
    Float32,
    Float64,
    Bytes,
    /// Integers, such as durations, whose unit differs between the files. They cannot be read.
    Ambiguous,
    /// All values are null.
    Null,
    /// The value of a partition directory.
    Directory,
    List,
    Map,
    Struct,
}

impl Kind {
    pub(super) fn of_leaf(data_type: &DataType, leaf: &ColumnDescriptor) -> Self {
        let unit = |unit: &_| match unit {
            arrow_schema::TimeUnit::Nanosecond => TimeUnit::Nanoseconds,
            arrow_schema::TimeUnit::Microsecond => TimeUnit::Microseconds,
            // Parquet has no seconds.
            _ => TimeUnit::Milliseconds,
        };
        match data_type {
            DataType::Null => Self::Null,
            DataType::Boolean => Self::Boolean,
            DataType::Float16 | DataType::Float32 => Self::Float32,
            DataType::Float64 => Self::Float64,
            DataType::Decimal64(_, scale)
            | DataType::Decimal128(_, scale)
            | DataType::Decimal256(_, scale) => Self::Decimal {
                scale: scale.unsigned_abs(),
            },
            DataType::Date32 => Self::Date,
            DataType::Time32(stored) | DataType::Time64(stored) => Self::Time(unit(stored)),
            DataType::Timestamp(stored, None) => Self::Timestamp(unit(stored), Zone::Local),
            DataType::Timestamp(stored, _) => Self::Timestamp(unit(stored), Zone::Utc),
            DataType::Utf8View => Self::Text,
            _ if data_type.is_signed_integer() => Self::Signed,
            _ if data_type.is_unsigned_integer() => Self::Unsigned,
            _ if leaf.physical_type() == PhysicalType::INT96 => Self::Int96,
            _ if leaf.logical_type_ref() == Some(&LogicalType::Uuid) => Self::Uuid,
            _ => Self::Bytes,
        }
    }

    /// Returns what a date, time or timestamp counts when it is read as an integer.
    pub(super) fn unit_name(self) -> Option<&'static str> {
        match self {
            Self::Date | Self::HybridDate => Some("days"),
            Self::Int96 => Some("microseconds"),
            Self::Time(unit) | Self::Timestamp(unit, _) => Some(match unit {
                TimeUnit::Milliseconds => "milliseconds",
                TimeUnit::Microseconds => "microseconds",
                TimeUnit::Nanoseconds => "nanoseconds",
            }),
            _ => None,
        }
    }

    /// Returns any value of this kind, unless it is text or no single value.
    pub(super) fn sample(self) -> Option<Scalar<'static>> {
        Some(match self {
            Self::Text | Self::Bytes | Self::Null | Self::Directory => return None,
            Self::List | Self::Map | Self::Struct => return None,
            Self::Boolean => Scalar::Boolean(false),
            Self::Float32 => Scalar::Float32(0.0),
            Self::Float64 => Scalar::Float64(0.0),
            Self::Int96 | Self::Uuid => self.bytes(&[0; 16]),
            _ => self.integer(0),
        })
    }

    /// Interprets a stored integer. Except for `Unsigned`, this preserves the order.
    #[inline]
    pub(super) fn integer(self, stored: i64) -> Scalar<'static> {
        let nanoseconds = |unit: TimeUnit| i128::from(stored) * unit.nanoseconds();
        match self {
            Self::Unsigned => Scalar::Integer(stored.cast_unsigned().into()),
            Self::Decimal { scale } => Scalar::Decimal(stored.into(), scale),
            Self::Date => Scalar::Date(stored),
            Self::HybridDate => Scalar::Date(rebase(stored)),
            Self::Time(unit) => Scalar::Time(nanoseconds(unit)),
            Self::Timestamp(unit, zone) => Scalar::Timestamp(nanoseconds(unit), zone),
            _ => Scalar::Integer(stored.into()),
        }
    }

    /// Interprets stored bytes.
    pub(super) fn bytes(self, stored: &[u8]) -> Scalar<'_> {
        let typed = match self {
            Self::Uuid => uuid::Uuid::from_slice(stored).ok().map(Scalar::Uuid),
            Self::Int96 => int96(stored),
            _ => None,
        };
        typed.unwrap_or(Scalar::Bytes(stored))
    }
}

/// Returns the unit of an Arrow type that Parquet lacks, and stores as plain integers.
pub(super) fn recorded_unit(data_type: &DataType) -> Option<&'static str> {
    match data_type {
        DataType::Dictionary(_, values) => recorded_unit(values),
        DataType::Date64 => Some("milliseconds"),
        DataType::Duration(unit) | DataType::Time32(unit) | DataType::Timestamp(unit, _) => {
            Some(match unit {
                arrow_schema::TimeUnit::Second => "seconds",
                arrow_schema::TimeUnit::Millisecond => "milliseconds",
                arrow_schema::TimeUnit::Microsecond => "microseconds",
                arrow_schema::TimeUnit::Nanosecond => "nanoseconds",
            })
        }
        _ => None,
    }
}

/// Decodes the nanoseconds of a day, followed by its Julian day number.
fn int96(stored: &[u8]) -> Option<Scalar<'static>> {
    const JULIAN_DAY_OF_1970: i64 = 2_440_588;
    let nanoseconds = i64::from_le_bytes(*stored.first_chunk()?);
    let days = i64::from(i32::from_le_bytes(*stored.last_chunk()?)) - JULIAN_DAY_OF_1970;
    // Spark's last timestamps wrap around when it writes them, and wrap back here.
    let microseconds = days
        .wrapping_mul(86_400_000_000)
        .wrapping_add(nanoseconds / 1_000);
    let nanoseconds = i128::from(microseconds) * 1_000 + i128::from(nanoseconds % 1_000);
    Some(Scalar::Timestamp(nanoseconds, Zone::Unstated))
}
