//! Collects the values of a saved column in an Arrow array.

use std::sync::Arc;

use arrow_array::cast::AsArray;
use arrow_array::{
    ArrayRef, BooleanArray, FixedSizeBinaryArray, LargeBinaryArray, LargeListArray,
    LargeStringArray, MapArray, PrimitiveArray, StructArray, downcast_primitive,
};
use arrow_buffer::{ArrowNativeType, MutableBuffer, NullBufferBuilder, OffsetBuffer};
use arrow_schema::{ArrowError, DataType};
use rdd_types::digits::POWERS_OF_TEN;
use serde::Serialize;

use super::format::{ColumnType, TimeUnit};
use super::shape::{NARROW_DECIMALS, Shape, Storage, data_type};
use crate::Row;
use crate::files::layout::{Layout, Slot};
use crate::row::access::{ColumnSink, Sink};
use crate::row::schema::Leaf;
use crate::row::value::{Result, Value, Zone};

pub(crate) struct Builder<'a> {
    layout: &'a Layout,
    shape: &'a Shape,
    /// The storage of `shape`, which is tested for each value.
    storage: Storage,
    children: Vec<Self>,
    nulls: NullBufferBuilder,
    values: MutableBuffer,
    /// The size of each value, or 0 if it varies.
    width: usize,
    /// Where values of varying size start, in `values` or in the children.
    offsets: Vec<i64>,
    /// Whether the values are the bytes of one list, which is stored as binary data.
    is_in_bytes: bool,
}

impl<'a> Builder<'a> {
    pub(crate) fn new(layout: &'a Layout, shape: &'a Shape) -> Self {
        let width = match shape.storage {
            Storage::Leaf(ColumnType::Boolean) => 1,
            Storage::Leaf(ColumnType::Uuid) => 16,
            Storage::Leaf(column_type) => data_type(column_type).primitive_width().unwrap_or(0),
            _ => 0,
        };
        Self {
            layout,
            shape,
            storage: shape.storage,
            children: shape
                .children
                .iter()
                .map(|child| Self::new(layout, child))
                .collect(),
            nulls: NullBufferBuilder::new(0),
            values: MutableBuffer::new(0),
            width,
            offsets: vec![0],
            is_in_bytes: false,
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

    fn slot(&self) -> &'a Slot {
        &self.layout[self.shape.slot]
    }

    /// Completes a value whose bytes or children have been added.
    #[inline]
    fn end_value(&mut self, is_valid: bool) {
        self.nulls.append(is_valid);
        if self.width == 0 && self.storage != Storage::Struct {
            let end = self.children.first().map_or(self.values.len(), Self::len);
            self.offsets.push(i64::usize_as(end));
        }
    }

    /// Adds a value that already has the column's stored type.
    #[inline(always)]
    fn push_stored<N: ArrowNativeType>(&mut self, value: N) -> Result<()> {
        self.values.push(value);
        self.nulls.append_non_null();
        Ok(())
    }

    #[inline(never)]
    fn push_converted(&mut self, mut value: Value<'_>, column_type: ColumnType) -> Result<()> {
        if self.is_in_bytes {
            return value.to_integer::<u8>().map(|byte| self.values.push(byte));
        }
        let is_code = self.slot().leaf() == Some(Leaf::Char) && data_type(column_type).is_integer();
        if is_code {
            value = Value::Integer(u32::from(value.to_char()?).into());
        }
        let values = &mut self.values;
        let misfit = || {
            let advice = "see ParquetFormat::column, or round the value";
            value.misfit_with(&format!("{column_type:?}"), advice)
        };
        // An integer is a count of the column's unit.
        let count = |unit: TimeUnit, convert: fn(Value<'_>) -> Result<_>| match value {
            Value::Integer(_) => value.to_integer::<i64>(),
            _ => unit.count(convert(value)?).ok_or_else(misfit),
        };
        match column_type {
            ColumnType::Boolean => values.push(u8::from(value.to_bool()?)),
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
                let fits = |digits: &i128| {
                    digits.unsigned_abs() < POWERS_OF_TEN[usize::from(precision)].unsigned_abs()
                };
                let digits = value
                    .to_digits("decimal")?
                    .at_scale(scale)
                    .filter(fits)
                    .ok_or_else(misfit)?;
                match i64::try_from(digits) {
                    Ok(narrow) if NARROW_DECIMALS.contains(&precision) => values.push(narrow),
                    _ => values.push(digits),
                }
            }
            ColumnType::Date if let Value::Integer(_) = value => {
                values.push(value.to_integer::<i32>()?);
            }
            ColumnType::Date => values.push(value.to_days()?),
            ColumnType::Time(unit) => {
                let count = count(unit, |it| it.to_time())?;
                Value::Time(unit.moment(count)).to_time()?;
                match i32::try_from(count) {
                    Ok(narrow) if unit == TimeUnit::Milliseconds => values.push(narrow),
                    _ => values.push(count),
                }
            }
            ColumnType::Timestamp(unit) => values.push(count(unit, |it| Ok(it.to_instant()?.0))?),
            ColumnType::LocalTimestamp(unit) => values.push(count(unit, |it| it.to_local())?),
            ColumnType::Text => {
                values.extend_from_slice(value.to_text(&mut Vec::new())?.as_bytes());
            }
            ColumnType::Binary => values.extend_from_slice(value.to_bytes(&mut Vec::new())?),
            ColumnType::Uuid => values.extend_from_slice(&value.to_uuid()?),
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
        Ok(match self.shape.field().data_type().clone() {
            DataType::Struct(fields) => Arc::new(StructArray::try_new(fields, children, nulls)?),
            DataType::LargeList(item) => Arc::new(LargeListArray::try_new(
                item,
                offsets,
                children.remove(0),
                nulls,
            )?),
            DataType::Map(entry, _) => {
                let entries = StructArray::try_new(self.shape.fields(), children, None)?;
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
            other => downcast_primitive! {
                other => (primitive, other),
                _ => unreachable!("a shape has no other type"),
            },
        })
    }
}

impl Sink for Builder<'_> {
    fn null(&mut self) -> Result<()> {
        self.values.extend_zeros(self.width);
        if self.storage == Storage::Struct {
            self.children.iter_mut().try_for_each(Self::null)?;
        }
        self.end_value(false);
        Ok(())
    }

    #[inline(always)]
    fn scalar(&mut self, value: Value<'_>) -> Result<()> {
        use ColumnType::{Date, Decimal, Float64, Int32, Int64, LocalTimestamp, Text, Timestamp};
        let Storage::Leaf(column_type) = self.storage else {
            return Err(value.mismatch("a nested column"));
        };
        match (value, column_type) {
            (Value::Integer(it), Int64) if let Ok(it) = i64::try_from(it) => self.push_stored(it),
            (Value::Integer(it), Int32) if let Ok(it) = i32::try_from(it) => self.push_stored(it),
            (Value::Float64(it), Float64) => self.push_stored(it),
            (Value::Date(days), Date) => self.push_stored(days),
            (Value::Timestamp(time, Zone::Offset(_)), Timestamp(unit))
            | (Value::Timestamp(time, Zone::Local), LocalTimestamp(unit))
                if let Some(count) = unit.count(time) =>
            {
                self.push_stored(count)
            }
            (Value::Decimal(number), Decimal { precision, scale })
                if number.scale == scale
                    && NARROW_DECIMALS.contains(&precision)
                    && number.digits.abs() < POWERS_OF_TEN[usize::from(precision)]
                    && let Ok(digits) = i64::try_from(number.digits) =>
            {
                self.push_stored(digits)
            }
            (Value::Text(text), Text) => {
                self.values.extend_from_slice(text.as_bytes());
                self.offsets.push(i64::usize_as(self.values.len()));
                self.nulls.append_non_null();
                Ok(())
            }
            _ => self
                .push_converted(value, column_type)
                .map_err(|error| error.in_column(&self.slot().path)),
        }
    }

    fn list<'r, T: Row>(&mut self, mut elements: impl Iterator<Item = &'r T>) -> Result<()> {
        self.is_in_bytes = self.children.is_empty();
        match self.children.first_mut() {
            Some(child) => elements.try_for_each(|element| element.write(child))?,
            None => elements.try_for_each(|element| element.write(self))?,
        }
        self.is_in_bytes = false;
        self.end_value(true);
        Ok(())
    }

    fn map<'r, K: Row, V: Row>(
        &mut self,
        entries: impl Iterator<Item = (&'r K, &'r V)>,
    ) -> Result<()> {
        for (key, value) in entries {
            key.write(&mut self.children[0])?;
            value.write(&mut self.children[1])?;
        }
        self.end_value(true);
        Ok(())
    }

    #[inline]
    fn record(&mut self, field: impl Fn(usize, &mut Self) -> Result<()>) -> Result<()> {
        self.children
            .iter_mut()
            .enumerate()
            .try_for_each(|(index, child)| field(index, child))?;
        self.end_records(1);
        Ok(())
    }

    fn variant(&mut self, index: usize, _: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.scalar(Value::Text(
            self.layout.plain_variant_name(self.shape.slot, index)?,
        ))
    }

    fn foreign(&mut self, value: &impl Serialize) -> Result<()> {
        self.scalar(Value::Text(
            &serde_json::to_string(value).map_err(|it| self.slot().error(it))?,
        ))
    }
}

impl ColumnSink for Builder<'_> {
    #[inline]
    fn field(&mut self, index: usize) -> &mut Self {
        &mut self.children[index]
    }

    #[inline]
    fn end_records(&mut self, count: usize) {
        self.nulls.append_n_non_nulls(count);
    }
}
