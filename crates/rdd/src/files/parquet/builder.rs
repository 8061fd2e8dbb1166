//! Collects the values of a saved column in an Arrow array.

use std::sync::Arc;

use arrow_array::builder::LargeStringDictionaryBuilder;
use arrow_array::cast::AsArray;
use arrow_array::types::UInt32Type;
use arrow_array::{
    ArrayRef, BooleanArray, FixedSizeBinaryArray, LargeBinaryArray, LargeListArray,
    LargeStringArray, MapArray, PrimitiveArray, StructArray, downcast_primitive,
};
use arrow_buffer::{ArrowNativeType, MutableBuffer, NullBufferBuilder, OffsetBuffer, i256};
use arrow_schema::{ArrowError, DataType, Field, FieldRef, Fields, Schema, SchemaRef};

use super::format::{ColumnType, ParquetFormat, TimeUnit};
use super::scalar::{DAY, Result, Scalar, Zone, rescale};
use super::trace::{DEFAULT_DECIMAL, Form, Shape};
use crate::files::cell::RowError;

/// The columns of a saved dataset.
pub(crate) struct OutputSchema(Shape);

impl OutputSchema {
    /// Applies the types that `format` states. A derived row must state those of its decimals.
    pub(crate) fn new(
        mut shape: Shape,
        mut format: ParquetFormat,
        is_derived: bool,
    ) -> Result<Self, String> {
        if shape.form != Form::Struct || shape.is_nullable || shape.children.is_empty() {
            return Err(no_columns_error("it is no struct or tuple"));
        }
        if !is_derived {
            format.decimals.get_or_insert(DEFAULT_DECIMAL);
        }
        for child in &mut shape.children {
            state_types(&child.name.clone(), child, &mut format)?;
        }
        match format.types.keys().next() {
            Some(path) => Err(format!(
                "a type is stated for {path}, but no field with single values has this path"
            )),
            None => Ok(Self(shape)),
        }
    }

    pub(crate) fn arrow(&self) -> SchemaRef {
        Schema::new(fields(&self.0)).into()
    }

    pub(crate) fn builder(&self) -> Builder<'_> {
        Builder::new(&self.0)
    }
}

pub(crate) fn no_columns_error(cause: &str) -> String {
    format!(
        "the row type has no fixed columns ({cause}): use a struct that derives rdd::Row, without \
         enums that hold data"
    )
}

fn state_types(path: &str, shape: &mut Shape, format: &mut ParquetFormat) -> Result<(), String> {
    if shape.form == Form::List {
        let is_bytes = shape.children[0].form == Form::Leaf(ColumnType::UInt8);
        if !is_bytes || format.types.get(path) != Some(&ColumnType::Binary) {
            return state_types(path, &mut shape.children[0], format);
        }
        shape.children.clear();
    } else if shape.form == Form::Map && shape.children[0].is_nullable {
        return Err(format!(
            "column {path}: keys cannot be null: use a Vec of pairs"
        ));
    } else if !shape.children.is_empty() {
        let mut children = shape.children.iter_mut();
        return children
            .try_for_each(|child| state_types(&format!("{path}.{}", child.name), child, format));
    }
    let refuse = |problem| Err(format!("column {path}: {problem}"));
    let is_decimal = shape.form == Form::Leaf(DEFAULT_DECIMAL);
    let stated = format.types.remove(path);
    let stated = stated.or_else(|| format.decimals.filter(|_| is_decimal));
    shape.is_stated = stated.is_some();
    shape.form = match (shape.form, stated) {
        (_, None) if is_decimal => {
            return refuse("choose its digits with ParquetFormat::decimals or column");
        }
        (_, Some(ColumnType::Decimal { precision, scale }))
            if !(scale.max(1)..=38).contains(&precision) =>
        {
            return refuse("a decimal's precision must be from 1 to 38, and at least its scale");
        }
        (Form::CountedTimestamp, stated) if stated != Some(ColumnType::Int64) => {
            return refuse(
                "serde(with) makes this timestamp an integer, without its finer digits: remove \
                 the attribute, or state Int64 with ParquetFormat::column",
            );
        }
        (_, Some(stated)) => Form::Leaf(stated),
        (Form::Unknown | Form::Struct, None) => {
            return refuse("its type is unknown: state it with ParquetFormat::column");
        }
        (form, None) => form,
    };
    Ok(())
}

fn fields(shape: &Shape) -> Fields {
    shape.children.iter().map(field).collect()
}

/// Programs that read saved files with `parquet_files` depend on these Arrow types.
fn field(shape: &Shape) -> FieldRef {
    let data_type = match shape.form {
        Form::Leaf(column_type) => data_type(column_type),
        Form::Enum => DataType::Dictionary(DataType::UInt32.into(), DataType::LargeUtf8.into()),
        Form::List => DataType::LargeList(field(&shape.children[0])),
        Form::Map => DataType::Map(
            Field::new_struct("entries", fields(shape), false).into(),
            false,
        ),
        _ => DataType::Struct(fields(shape)),
    };
    let field = Field::new(&shape.name, data_type, shape.is_nullable);
    Arc::new(match shape.form {
        Form::Leaf(ColumnType::Uuid) => field.with_extension_type(arrow_schema::extension::Uuid),
        _ => field,
    })
}

fn data_type(column_type: ColumnType) -> DataType {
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

pub(crate) struct Builder<'a> {
    pub(super) shape: &'a Shape,
    /// The form of `shape`, which is tested for each value.
    pub(super) form: Form,
    pub(super) children: Vec<Self>,
    nulls: NullBufferBuilder,
    values: MutableBuffer,
    /// The size of each value, or 0 if it varies.
    width: usize,
    /// Where values of varying size start, in `values` or in the children.
    offsets: Vec<i64>,
}

impl<'a> Builder<'a> {
    fn new(shape: &'a Shape) -> Self {
        let width = match shape.form {
            Form::Leaf(ColumnType::Boolean) => 1,
            Form::Leaf(ColumnType::Uuid) => 16,
            Form::Leaf(column_type) => data_type(column_type).primitive_width().unwrap_or(0),
            _ => 0,
        };
        Self {
            shape,
            form: shape.form,
            children: shape.children.iter().map(Self::new).collect(),
            nulls: NullBufferBuilder::new(0),
            values: MutableBuffer::new(0),
            width,
            offsets: vec![0],
        }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.nulls.len()
    }

    /// Returns the columns of the rows that have been pushed, and starts again without rows.
    pub(crate) fn take_columns(&mut self) -> Result<Vec<ArrayRef>, ArrowError> {
        let rows = std::mem::replace(self, self.with_same_capacity()).finish()?;
        Ok(rows.as_struct().columns().to_vec())
    }

    fn with_same_capacity(&self) -> Self {
        let mut offsets = Vec::with_capacity(self.offsets.len());
        offsets.push(0);
        Self {
            children: self.children.iter().map(Self::with_same_capacity).collect(),
            nulls: NullBufferBuilder::new(self.len()),
            values: MutableBuffer::new(self.values.capacity()),
            offsets,
            ..*self
        }
    }

    /// Completes a value whose bytes or children have been added.
    #[inline]
    pub(super) fn end_value(&mut self, is_valid: bool) {
        self.nulls.append(is_valid);
        if self.width == 0 && self.form != Form::Struct {
            let end = self.children.first().map_or(self.values.len(), Self::len);
            self.offsets.push(i64::usize_as(end));
        }
    }

    /// Completes `count` structs whose fields have been added.
    #[inline]
    pub(super) fn end_structs(&mut self, count: usize) {
        self.nulls.append_n_non_nulls(count);
    }

    /// Adds a value that already has the column's stored type.
    #[inline(always)]
    pub(super) fn push_stored<N: ArrowNativeType>(&mut self, value: N) {
        self.values.push(value);
        self.nulls.append_non_null();
    }

    /// Adds a value to a column of text.
    #[inline(always)]
    pub(super) fn push_text(&mut self, text: &str) {
        self.values.extend_from_slice(text.as_bytes());
        self.offsets.push(i64::usize_as(self.values.len()));
        self.nulls.append_non_null();
    }

    pub(super) fn push_null(&mut self) {
        self.values.extend_zeros(self.width);
        if self.shape.form == Form::Struct {
            self.children.iter_mut().for_each(Self::push_null);
        }
        self.end_value(false);
    }

    #[inline(never)]
    pub(super) fn push_scalar(&mut self, value: Scalar<'_>) -> Result<()> {
        let column_type = match self.shape.form {
            Form::Leaf(column_type) => column_type,
            Form::Enum => ColumnType::Text,
            _ => return Err(value.mismatch("a nested column")),
        };
        let values = &mut self.values;
        let count = || unit_count(value, column_type).map(Scalar::Integer);
        match column_type {
            ColumnType::Boolean => match value {
                // A reader takes any other number for true, but a save must not lose it.
                Scalar::Integer(number) if !matches!(number, 0 | 1) => {
                    let message = format!("{number} is no bool: convert it first");
                    return Err(RowError::Value(message.into()));
                }
                _ => values.push(u8::from(value.to_bool()?)),
            },
            ColumnType::Int8 => values.push(value.to_integer::<i8>()?),
            ColumnType::Int16 => values.push(value.to_integer::<i16>()?),
            ColumnType::Int32 => values.push(value.to_integer::<i32>()?),
            ColumnType::Int64 => values.push(value.to_integer::<i64>()?),
            ColumnType::UInt8 => values.push(value.to_integer::<u8>()?),
            ColumnType::UInt16 => values.push(value.to_integer::<u16>()?),
            ColumnType::UInt32 => values.push(value.to_integer::<u32>()?),
            ColumnType::UInt64 => values.push(value.to_integer::<u64>()?),
            ColumnType::Float32 => values.push(value.to_f32()?),
            ColumnType::Float64 => values.push(value.to_f64()?),
            ColumnType::Decimal { precision, scale } => {
                let digits = rescale(value.to_digits("a decimal")?, scale).and_then(i256::to_i128);
                let fits = |digits: &i128| digits.unsigned_abs() < 10u128.pow(precision.into());
                values.push(
                    digits
                        .filter(fits)
                        .ok_or_else(|| misfit(value, column_type))?,
                );
            }
            ColumnType::Date | ColumnType::Time(TimeUnit::Milliseconds) => {
                values.push(count()?.to_integer::<i32>()?);
            }
            ColumnType::Time(_) | ColumnType::Timestamp(_) | ColumnType::LocalTimestamp(_) => {
                values.push(count()?.to_integer::<i64>()?);
            }
            ColumnType::Text if !self.shape.is_stated && !matches!(value, Scalar::Text(_)) => {
                return Err(RowError::Schema(
                    "the field is read from text, but is none: state its type with \
                     ParquetFormat::column, or derive rdd::Row"
                        .into(),
                ));
            }
            ColumnType::Text => values.extend_from_slice(value.to_text()?.as_bytes()),
            ColumnType::Binary => values.extend_from_slice(&value.to_bytes()?),
            ColumnType::Uuid => values.extend_from_slice(value.to_uuid()?.as_bytes()),
        }
        self.end_value(true);
        Ok(())
    }

    fn finish(mut self) -> Result<ArrayRef, ArrowError> {
        let (nulls, values) = (self.nulls.finish(), self.values);
        let children = self.children.into_iter().map(Self::finish);
        let mut children = children.collect::<Result<Vec<_>, _>>()?;
        let offsets = OffsetBuffer::new(self.offsets.into());
        macro_rules! primitive {
            ($type:ty, $data_type:ident) => {
                Arc::new(
                    PrimitiveArray::<$type>::try_new(values.into(), nulls)?
                        .with_data_type($data_type),
                )
            };
        }
        Ok(match field(self.shape).data_type().clone() {
            DataType::Struct(fields) => Arc::new(StructArray::try_new(fields, children, nulls)?),
            DataType::LargeList(item) => Arc::new(LargeListArray::try_new(
                item,
                offsets,
                children.remove(0),
                nulls,
            )?),
            DataType::Map(entry, _) => {
                let entries = StructArray::try_new(fields(self.shape), children, None)?;
                Arc::new(MapArray::try_new(
                    entry,
                    OffsetBuffer::from_lengths(offsets.lengths()),
                    entries,
                    nulls,
                    false,
                )?)
            }
            DataType::Boolean => Arc::new(BooleanArray::new(
                values.iter().map(|byte| *byte != 0).collect(),
                nulls,
            )),
            DataType::LargeUtf8 => {
                Arc::new(LargeStringArray::try_new(offsets, values.into(), nulls)?)
            }
            DataType::LargeBinary => {
                Arc::new(LargeBinaryArray::try_new(offsets, values.into(), nulls)?)
            }
            DataType::FixedSizeBinary(size) => {
                Arc::new(FixedSizeBinaryArray::try_new(size, values.into(), nulls)?)
            }
            DataType::Dictionary(..) => {
                let mut names = LargeStringDictionaryBuilder::<UInt32Type>::new();
                names.extend(&LargeStringArray::try_new(offsets, values.into(), nulls)?);
                Arc::new(names.finish())
            }
            other => downcast_primitive! {
                other => (primitive, other),
                _ => unreachable!("`field` returns no other type"),
            },
        })
    }
}

/// Converts a value to the unit of a date, time or timestamp column. An integer has that unit.
fn unit_count(value: Scalar<'_>, column_type: ColumnType) -> Result<i128> {
    let unit = match column_type {
        ColumnType::Time(unit) | ColumnType::Timestamp(unit) | ColumnType::LocalTimestamp(unit) => {
            unit.nanoseconds()
        }
        _ => DAY,
    };
    let nanoseconds = match (value, column_type) {
        (Scalar::Integer(count), _) => count.saturating_mul(unit),
        (_, ColumnType::Time(_)) => value.to_time()?,
        (_, ColumnType::Timestamp(_)) => value.to_timestamp(Zone::Utc)?,
        (_, ColumnType::LocalTimestamp(_)) => value.to_timestamp(Zone::Local)?,
        _ => return value.to_days().map(i128::from),
    };
    let count = nanoseconds / unit;
    let is_in_range = match column_type {
        ColumnType::Time(_) => (0..DAY).contains(&nanoseconds),
        _ => i64::try_from(count).is_ok(),
    };
    (is_in_range && count * unit == nanoseconds)
        .then_some(count)
        .ok_or_else(|| misfit(value, column_type))
}

fn misfit(value: Scalar<'_>, column_type: ColumnType) -> RowError {
    let error = value.misfit(&format!("{column_type:?}"));
    RowError::Value(format!("{error} (see ParquetFormat::column), or round the value").into())
}
