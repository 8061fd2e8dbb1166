//! What the stored values of a column mean.

use arrow_schema::DataType;
use parquet::basic::{ConvertedType, LogicalType, Type as PhysicalType};
use parquet::schema::types::{ColumnDescriptor, Type};

use rdd_types::digits::Digits;

use super::dialect::rebase;
use super::format::TimeUnit;
use crate::row::schema::Leaf;
use crate::row::value::{Moment, RowError, Value, Zone};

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
        RowError::schema(format!(
            "the type {self:?} is not decoded: cast it when you write the file"
        ))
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
    /// The same, for a field that gets its whole microseconds.
    Int96Micros,
    Uuid,
    Text,
    Boolean,
    Float32,
    Float64,
    Bytes,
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
            DataType::Timestamp(stored, _) => Self::Timestamp(unit(stored), Zone::UTC),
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

    /// Returns the type of a field that holds these values, unless they are text or no single ones.
    pub(super) fn leaf(self) -> Option<Leaf> {
        Some(match self {
            Self::Signed | Self::Unsigned | Self::Int96Micros | Self::Decimal { .. } => {
                Leaf::Decimal
            }
            Self::Date | Self::HybridDate => Leaf::Date,
            Self::Time(_) => Leaf::Time,
            Self::Timestamp(_, Zone::Local) => Leaf::LocalTimestamp,
            Self::Timestamp(..) => Leaf::Timestamp,
            Self::Uuid => Leaf::Uuid,
            Self::Boolean => Leaf::Boolean,
            Self::Float32 => Leaf::Float32,
            Self::Float64 => Leaf::Float64,
            _ => return None,
        })
    }

    /// Returns whether all values convert to `leaf` in their stored order.
    pub(super) fn is_ordered_like(self, leaf: Leaf) -> bool {
        match self {
            Self::Signed | Self::Unsigned | Self::Decimal { .. } => leaf.is_number(),
            Self::Float32 | Self::Float64 => matches!(leaf, Leaf::Float32 | Leaf::Float64),
            Self::Date | Self::HybridDate => matches!(leaf, Leaf::Date | Leaf::LocalTimestamp),
            Self::Timestamp(_, Zone::Offset(_)) => leaf.is_instant(),
            Self::Text | Self::Bytes => leaf.is_text() || leaf == Leaf::Char,
            _ => self.leaf() == Some(leaf),
        }
    }

    /// Interprets a stored integer. Except for `Unsigned`, this preserves the order.
    #[inline]
    pub(super) fn integer(self, stored: i64) -> Value<'static> {
        // A date is stored in 32 bits.
        let date = |days: i64| {
            Value::Date(
                days.try_into()
                    .unwrap_or(if days < 0 { i32::MIN } else { i32::MAX }),
            )
        };
        match self {
            Self::Unsigned => Value::Integer(stored.cast_unsigned().into()),
            Self::Decimal { scale } => Value::Decimal(Digits {
                digits: stored.into(),
                scale,
            }),
            Self::Date => date(stored),
            Self::HybridDate => date(rebase(stored)),
            Self::Time(unit) => Value::Time(unit.moment(stored)),
            Self::Timestamp(unit, zone) => Value::Timestamp(unit.moment(stored), zone),
            _ => Value::Integer(stored.into()),
        }
    }

    /// Interprets stored bytes.
    pub(super) fn bytes(self, stored: &[u8]) -> Value<'_> {
        let typed = match self {
            Self::Uuid => stored.try_into().ok().map(Value::Uuid),
            Self::Int96 => int96(stored)
                .and_then(Moment::of_nanos)
                .map(|it| Value::Timestamp(it, Zone::Unstated)),
            Self::Int96Micros => int96(stored).map(|nanos| Value::Integer(nanos.div_euclid(1_000))),
            _ => None,
        };
        typed.unwrap_or(Value::Bytes(stored))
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

/// Decodes the nanoseconds of a day, followed by its Julian day number, to nanoseconds since 1970.
fn int96(stored: &[u8]) -> Option<i128> {
    const JULIAN_DAY_OF_1970: i64 = 2_440_588;
    let nanoseconds = i64::from_le_bytes(*stored.first_chunk()?);
    let days = i64::from(i32::from_le_bytes(*stored.last_chunk()?)) - JULIAN_DAY_OF_1970;
    // Spark's last timestamps wrap around when it writes them, and wrap back here.
    let microseconds = days
        .wrapping_mul(86_400_000_000)
        .wrapping_add(nanoseconds / 1_000);
    Some(i128::from(microseconds) * 1_000 + i128::from(nanoseconds % 1_000))
}
