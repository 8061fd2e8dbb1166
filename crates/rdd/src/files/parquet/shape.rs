//! The columns of a saved dataset.

use std::sync::Arc;

use arrow_schema::{DataType, Field, FieldRef, Fields, Schema, SchemaRef};

use super::format::{ColumnType, ParquetFormat, TimeUnit};
use crate::files::layout::{Form, Layout, ROOT};
use crate::row::schema::Leaf;

/// How a column is stored.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Storage {
    Leaf(ColumnType),
    List,
    Map,
    Struct,
}

pub(crate) struct Shape {
    pub(super) slot: usize,
    name: String,
    pub(super) storage: Storage,
    is_nullable: bool,
    pub(super) children: Vec<Self>,
}

impl Shape {
    /// Returns the struct of all columns, with the types that `format` states.
    pub(crate) fn of_rows(layout: &Layout, mut format: ParquetFormat) -> Result<Self, String> {
        let root = &layout[ROOT];
        if !matches!(root.form, Form::Struct | Form::Tuple) || root.is_nullable {
            return Err("the row type has no fixed columns: use a struct or a tuple".to_owned());
        }
        let shape = Self::of(layout, ROOT, &mut format)?;
        match format.types.keys().next() {
            Some(path) => Err(format!(
                "a type is stated for {path}, but no field with single values has this path"
            )),
            None => Ok(shape),
        }
    }

    fn of(layout: &Layout, slot: usize, format: &mut ParquetFormat) -> Result<Self, String> {
        let own = &layout[slot];
        let refuse = |problem: &str| Err(format!("column {}: {problem}", own.path));
        let is_bytes = own.form == Form::List
            && layout[own.members[0]].leaf() == Some(Leaf::Unsigned { bits: 8 })
            && format.types.get(&own.path) == Some(&ColumnType::Binary);
        let storage = match own.form {
            _ if own.is_recursive => {
                return refuse("a recursive type has no fixed columns: use JSON");
            }
            Form::List if !is_bytes => Storage::List,
            Form::Map if layout[own.members[0]].is_nullable => {
                return refuse("keys cannot be null: use a Vec of pairs");
            }
            Form::Map => Storage::Map,
            Form::Struct | Form::Tuple if own.members.is_empty() => {
                return refuse("a struct needs a field");
            }
            Form::Struct | Form::Tuple => Storage::Struct,
            form => {
                for variant in 0..own.members.len() * usize::from(form == Form::Enum) {
                    layout
                        .plain_variant_name(slot, variant)
                        .map_err(|error| error.to_string())?;
                }
                match format
                    .types
                    .remove(&own.path)
                    .or_else(|| default_type(own.leaf(), format))
                {
                    Some(ColumnType::Decimal { precision, scale })
                        if !(scale.max(1)..=38).contains(&precision) =>
                    {
                        return refuse(
                            "a decimal's precision must be from 1 to 38, and at least its scale",
                        );
                    }
                    Some(column_type) => Storage::Leaf(column_type),
                    None if own.leaf() == Some(Leaf::Decimal) => {
                        return refuse("choose its digits with ParquetFormat::decimals or column");
                    }
                    None => {
                        return refuse("its type is unknown: state it with ParquetFormat::column");
                    }
                }
            }
        };
        let members = own
            .members
            .iter()
            .filter(|_| !matches!(storage, Storage::Leaf(_)));
        Ok(Self {
            slot,
            name: own.name().to_owned(),
            storage,
            is_nullable: own.is_nullable || own.leaf() == Some(Leaf::Unit),
            children: members
                .map(|it| Self::of(layout, *it, format))
                .collect::<Result<_, _>>()?,
        })
    }

    pub(crate) fn arrow(&self) -> SchemaRef {
        Schema::new(self.fields()).into()
    }

    pub(super) fn fields(&self) -> Fields {
        self.children.iter().map(Self::field).collect()
    }

    pub(super) fn field(&self) -> FieldRef {
        let data_type = match self.storage {
            Storage::Leaf(column_type) => data_type(column_type),
            Storage::List => DataType::LargeList(self.children[0].field()),
            Storage::Map => DataType::Map(
                Field::new_struct("entries", self.fields(), false).into(),
                false,
            ),
            Storage::Struct => DataType::Struct(self.fields()),
        };
        let field = Field::new(&self.name, data_type, self.is_nullable);
        Arc::new(match self.storage {
            Storage::Leaf(ColumnType::Uuid) => {
                field.with_extension_type(arrow_schema::extension::Uuid)
            }
            _ => field,
        })
    }
}

/// Without a leaf, the field is an enum or a serde type.
fn default_type(leaf: Option<Leaf>, format: &ParquetFormat) -> Option<ColumnType> {
    Some(match leaf.unwrap_or(Leaf::Text) {
        Leaf::Unit => return None,
        Leaf::Decimal => return format.decimals,
        Leaf::Boolean => ColumnType::Boolean,
        Leaf::Signed { bits: 8 } => ColumnType::Int8,
        Leaf::Signed { bits: 16 } => ColumnType::Int16,
        Leaf::Signed { bits: 32 } => ColumnType::Int32,
        Leaf::Signed { bits: 64 } => ColumnType::Int64,
        Leaf::Unsigned { bits: 8 } => ColumnType::UInt8,
        Leaf::Unsigned { bits: 16 } => ColumnType::UInt16,
        Leaf::Unsigned { bits: 32 } | Leaf::Char => ColumnType::UInt32,
        Leaf::Unsigned { bits: 64 } => ColumnType::UInt64,
        Leaf::Signed { .. } | Leaf::Unsigned { .. } => ColumnType::Decimal {
            precision: 38,
            scale: 0,
        },
        Leaf::Float32 => ColumnType::Float32,
        Leaf::Float64 => ColumnType::Float64,
        Leaf::Text | Leaf::Label | Leaf::Address => ColumnType::Text,
        Leaf::Bytes => ColumnType::Binary,
        Leaf::Uuid => ColumnType::Uuid,
        Leaf::Date => ColumnType::Date,
        Leaf::Time => ColumnType::Time(TimeUnit::Microseconds),
        Leaf::LocalTimestamp => ColumnType::LocalTimestamp(TimeUnit::Microseconds),
        Leaf::Timestamp | Leaf::OffsetTimestamp => ColumnType::Timestamp(TimeUnit::Microseconds),
    })
}

/// The precisions that Parquet stores in 64 bits.
pub(super) const NARROW_DECIMALS: std::ops::RangeInclusive<u8> = 10..=18;

pub(super) fn data_type(column_type: ColumnType) -> DataType {
    let arrow = |unit| match unit {
        TimeUnit::Milliseconds => arrow_schema::TimeUnit::Millisecond,
        TimeUnit::Microseconds => arrow_schema::TimeUnit::Microsecond,
        TimeUnit::Nanoseconds => arrow_schema::TimeUnit::Nanosecond,
    };
    match column_type {
        ColumnType::Boolean => DataType::Boolean,
        ColumnType::Int8 => DataType::Int8,
        ColumnType::Int16 => DataType::Int16,
        ColumnType::Int32 => DataType::Int32,
        ColumnType::Int64 => DataType::Int64,
        ColumnType::UInt8 => DataType::UInt8,
        ColumnType::UInt16 => DataType::UInt16,
        ColumnType::UInt32 => DataType::UInt32,
        ColumnType::UInt64 => DataType::UInt64,
        ColumnType::Float32 => DataType::Float32,
        ColumnType::Float64 => DataType::Float64,
        ColumnType::Decimal { precision, scale } if NARROW_DECIMALS.contains(&precision) => {
            DataType::Decimal64(precision, scale.cast_signed())
        }
        ColumnType::Decimal { precision, scale } => {
            DataType::Decimal128(precision, scale.cast_signed())
        }
        ColumnType::Date => DataType::Date32,
        ColumnType::Time(unit @ TimeUnit::Milliseconds) => DataType::Time32(arrow(unit)),
        ColumnType::Time(unit) => DataType::Time64(arrow(unit)),
        ColumnType::Timestamp(unit) => DataType::Timestamp(arrow(unit), Some("UTC".into())),
        ColumnType::LocalTimestamp(unit) => DataType::Timestamp(arrow(unit), None),
        ColumnType::Text => DataType::LargeUtf8,
        ColumnType::Binary => DataType::LargeBinary,
        ColumnType::Uuid => DataType::FixedSizeBinary(16),
    }
}
