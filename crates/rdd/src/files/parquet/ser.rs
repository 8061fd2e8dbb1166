//! Serializes rows into the builders of their columns.
//!
//! A value of its column's own type is stored in a few inlined instructions. All other cases go
//! through [`Scalar`], out of line, and give the same results.

use chrono::{DateTime, NaiveDateTime, Utc};
use known_types::downcast;
use rust_decimal::Decimal;
use serde::ser::{self, Error, Impossible, Serialize, Serializer};

use super::builder::Builder;
use super::format::ColumnType;
use super::format::TimeUnit::Microseconds;
use super::scalar::{Result, Scalar, Zone, days_of, mismatch};
use super::trace::Form;
use crate::files::cell::{NESTED_NULL_ERROR, RowError};

impl Builder<'_> {
    #[inline(always)]
    pub(crate) fn push<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        Slot {
            builder: self,
            is_in_some: false,
        }
        .fill(value)
    }

    #[inline(always)]
    pub(super) fn push_field<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.push(value)
            .map_err(|error| error.in_column(&self.shape.name))
    }

    /// Adds a date, a timestamp or a decimal that the column holds without a conversion. Returns
    /// `None` for any other value.
    #[inline(always)]
    fn push_natural<T: ?Sized>(&mut self, value: &T) -> Option<()> {
        let Form::Leaf(column_type) = self.form else {
            return None;
        };
        if let (Some(decimal), ColumnType::Decimal { precision, scale }) =
            (downcast(value), column_type)
        {
            self.push_stored(stored_digits(decimal, precision, scale)?);
        } else if let (Some(date), ColumnType::Date) = (downcast(value), column_type) {
            self.push_stored(days_of(date));
        } else if let (Some(instant), ColumnType::Timestamp(Microseconds)) =
            (downcast(value), column_type)
        {
            self.push_stored(whole_microseconds(instant)?);
        } else if let (Some(local), ColumnType::LocalTimestamp(Microseconds)) =
            (downcast::<NaiveDateTime, _>(value), column_type)
        {
            self.push_stored(whole_microseconds(local.and_utc())?);
        } else {
            return None;
        }
        Some(())
    }
}

#[inline]
fn stored_digits(value: Decimal, precision: u8, scale: u8) -> Option<i128> {
    const POWERS_OF_TEN: [i128; 39] = {
        let (mut powers, mut exponent) = ([1; 39], 1);
        while exponent < powers.len() {
            powers[exponent] = powers[exponent - 1] * 10;
            exponent += 1;
        }
        powers
    };
    let added_zeros = usize::from(scale).checked_sub(value.scale() as usize)?;
    let limit = POWERS_OF_TEN[usize::from(precision) - added_zeros];
    let digits = value.mantissa();
    (digits.abs() < limit).then(|| digits * POWERS_OF_TEN[added_zeros])
}

/// Returns `None` for a finer fraction, and for a leap second.
#[inline]
fn whole_microseconds(instant: DateTime<Utc>) -> Option<i64> {
    let fraction = instant.timestamp_subsec_nanos();
    let is_whole = fraction.is_multiple_of(1_000) && fraction < 1_000_000_000;
    is_whole.then(|| instant.timestamp_micros())
}

/// The next value of a column.
struct Slot<'a, 'b> {
    builder: &'a mut Builder<'b>,
    is_in_some: bool,
}

impl<'a, 'b> Slot<'a, 'b> {
    #[inline(always)]
    fn fill<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        if self.builder.push_natural(value).is_some() {
            return Ok(());
        }
        let shape = self.builder.shape;
        let known = if shape.is_stated && shape.form == Form::Leaf(ColumnType::Text) {
            None
        } else if let Some(time) = downcast(value) {
            Some(Scalar::from_time(time)?)
        } else if let Some(local) = downcast::<NaiveDateTime, _>(value) {
            Some(Scalar::from_date_time(local, Zone::Local)?)
        } else if let Some(instant) = downcast::<DateTime<Utc>, _>(value) {
            Some(Scalar::from_date_time(instant.naive_utc(), Zone::Utc)?)
        } else {
            downcast(value)
                .map(Scalar::from_decimal)
                .or_else(|| downcast(value).map(Scalar::from_date))
                .or_else(|| downcast(value).map(Scalar::Uuid))
        };
        match known {
            Some(value) => self.builder.push_scalar(value),
            None => value.serialize(self),
        }
    }

    #[inline(always)]
    fn members(self, source: &str, forms: &[Form]) -> Result<Members<'a, 'b>> {
        let form = self.builder.form;
        if !forms.contains(&form) {
            return Err(form_error(source, form));
        }
        Ok(Members {
            builder: self.builder,
            next: 0,
            written: 0,
            unknown: None,
            bytes: Vec::new(),
        })
    }
}

#[cold]
fn form_error(source: &str, form: Form) -> RowError {
    mismatch(source, &format!("the column's type {form:?}"))
}

fn variant_error(name: &str, variant: &str) -> RowError {
    RowError::custom(format!(
        "Parquet has no enums that hold data, such as {name}::{variant}: use a struct of Options"
    ))
}

macro_rules! numbers {
    ($($method:ident($type:ty) $variant:ident $column_type:ident;)*) => {$(
        #[inline(always)]
        fn $method(self, value: $type) -> Result<()> {
            if !matches!(self.builder.form, Form::Leaf(ColumnType::$column_type)) {
                return self.builder.push_scalar(Scalar::$variant(value.into()));
            }
            self.builder.push_stored(value);
            Ok(())
        }
    )*};
}

impl<'a, 'b> Serializer for Slot<'a, 'b> {
    type Ok = ();
    type Error = RowError;
    type SerializeSeq = Members<'a, 'b>;
    type SerializeTuple = Members<'a, 'b>;
    type SerializeTupleStruct = Members<'a, 'b>;
    type SerializeMap = Members<'a, 'b>;
    type SerializeStruct = Members<'a, 'b>;
    type SerializeTupleVariant = Impossible<(), RowError>;
    type SerializeStructVariant = Impossible<(), RowError>;

    numbers! {
        serialize_i8(i8) Integer Int8;
        serialize_i16(i16) Integer Int16;
        serialize_i32(i32) Integer Int32;
        serialize_i64(i64) Integer Int64;
        serialize_u8(u8) Integer UInt8;
        serialize_u16(u16) Integer UInt16;
        serialize_u32(u32) Integer UInt32;
        serialize_u64(u64) Integer UInt64;
        serialize_f32(f32) Float32 Float32;
        serialize_f64(f64) Float64 Float64;
    }

    #[inline]
    fn serialize_bool(self, value: bool) -> Result<()> {
        if !matches!(self.builder.form, Form::Leaf(ColumnType::Boolean)) {
            return self.builder.push_scalar(Scalar::Boolean(value));
        }
        self.builder.push_stored(u8::from(value));
        Ok(())
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Result<()> {
        if !matches!(self.builder.form, Form::Leaf(ColumnType::Text) | Form::Enum) {
            return self.builder.push_scalar(Scalar::Text(value));
        }
        self.builder.push_text(value);
        Ok(())
    }

    fn serialize_i128(self, value: i128) -> Result<()> {
        self.builder.push_scalar(Scalar::Integer(value))
    }

    fn serialize_u128(self, value: u128) -> Result<()> {
        self.collect_str(&value)
    }

    fn serialize_char(self, value: char) -> Result<()> {
        match self.builder.shape.form {
            Form::Leaf(ColumnType::Text) => self.serialize_str(value.encode_utf8(&mut [0; 4])),
            _ => self.serialize_u32(value.into()),
        }
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<()> {
        match self.builder.shape.form {
            Form::List => self.collect_seq(value),
            _ => self.builder.push_scalar(Scalar::Bytes(value)),
        }
    }

    fn serialize_none(self) -> Result<()> {
        if self.is_in_some {
            return Err(RowError::custom(NESTED_NULL_ERROR));
        } else if !self.builder.shape.is_nullable {
            return Err(RowError::custom(
                "no value was serialized: make the field an Option",
            ));
        }
        self.builder.push_null();
        Ok(())
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        Self {
            is_in_some: true,
            ..self
        }
        .fill(value)
    }

    fn serialize_unit(self) -> Result<()> {
        self.serialize_none()
    }

    fn serialize_unit_struct(self, _: &str) -> Result<()> {
        self.serialize_none()
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Result<()> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<()> {
        self.fill(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &str,
        _: u32,
        variant: &str,
        _: &T,
    ) -> Result<()> {
        Err(variant_error(name, variant))
    }

    fn serialize_tuple_variant(
        self,
        name: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Self::SerializeTupleVariant> {
        Err(variant_error(name, variant))
    }

    fn serialize_struct_variant(
        self,
        name: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Self::SerializeStructVariant> {
        Err(variant_error(name, variant))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Members<'a, 'b>> {
        self.members(
            "a sequence",
            &[Form::List, Form::Struct, Form::Leaf(ColumnType::Binary)],
        )
    }

    fn serialize_tuple(self, _: usize) -> Result<Members<'a, 'b>> {
        self.serialize_seq(None)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Members<'a, 'b>> {
        self.serialize_seq(None)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Members<'a, 'b>> {
        self.members("a map", &[Form::Map, Form::Struct])
    }

    #[inline]
    fn serialize_struct(self, _: &str, _: usize) -> Result<Members<'a, 'b>> {
        self.members("a struct", &[Form::Struct])
    }
}

/// The parts of one nested value.
struct Members<'a, 'b> {
    builder: &'a mut Builder<'b>,
    /// The field of a struct that is expected next.
    next: usize,
    /// The number of children that have a value.
    written: usize,
    /// A field that the row type serializes but does not deserialize. It has no column.
    unknown: Option<String>,
    /// The elements of a sequence that is saved as binary data.
    bytes: Vec<u8>,
}

impl Members<'_, '_> {
    #[inline(always)]
    fn seek(&mut self, name: &str) {
        let expected = self.builder.shape.children.get(self.next);
        if expected.is_none_or(|child| child.name != name) {
            self.search(name);
        }
    }

    #[cold]
    fn search(&mut self, name: &str) {
        let shape = self.builder.shape;
        let name = shape.aliases.get(name).unwrap_or(&name);
        let index = shape.children.iter().position(|child| child.name == *name);
        self.next = index.unwrap_or_else(|| {
            self.unknown = Some((*name).to_owned());
            shape.children.len()
        });
    }

    #[inline(always)]
    fn field<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.next += 1;
        let Some(child) = self.builder.children.get_mut(self.next - 1) else {
            return Ok(());
        };
        self.written += 1;
        child.push_field(value)
    }

    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        match self.builder.shape.form {
            Form::List => self.builder.children[0].push(value),
            Form::Struct if self.next < self.builder.children.len() => self.field(value),
            Form::Struct => Err(RowError::custom(
                "the tuple serializes more fields than it deserializes",
            )),
            _ => transcode(value).map(|byte| self.bytes.push(byte)),
        }
    }

    #[inline(always)]
    fn finish(self) -> Result<()> {
        let has_all_fields = matches!(self.builder.form, Form::Struct)
            && self.written == self.builder.children.len()
            && self.unknown.is_none();
        if !has_all_fields {
            return self.finish_other();
        }
        self.builder.end_value(true);
        Ok(())
    }

    fn finish_other(self) -> Result<()> {
        let rows = self.builder.len();
        match self.builder.shape.form {
            Form::Leaf(_) => return self.builder.push_scalar(Scalar::Bytes(&self.bytes)),
            Form::Struct => {
                for omitted in self
                    .builder
                    .children
                    .iter_mut()
                    .filter(|child| child.len() == rows)
                {
                    if let Some(unknown) = &self.unknown {
                        return Err(RowError::custom(format!(
                            "the type serializes {unknown}, but deserializes {}: use one name",
                            omitted.shape.name
                        )));
                    }
                    omitted.push_field(&())?;
                }
            }
            _ => {}
        }
        if let Some(name) = &self.unknown {
            return Err(RowError::custom(format!(
                "the field {name} has no column, because its type does not deserialize it: \
                 replace skip_deserializing by default to save it, or by skip to leave it out"
            )));
        }
        self.builder.end_value(true);
        Ok(())
    }
}

/// Extracts a byte or a field's name from a value of unknown type.
fn transcode<T: serde::de::DeserializeOwned>(value: &(impl Serialize + ?Sized)) -> Result<T> {
    serde_json::to_value(value)
        .and_then(serde_json::from_value)
        .map_err(RowError::custom)
}

macro_rules! sequences {
    ($($trait:ident $method:ident)*) => {$(
        impl ser::$trait for Members<'_, '_> {
            type Ok = ();
            type Error = RowError;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
                self.element(value)
            }

            fn end(self) -> Result<()> {
                self.finish()
            }
        }
    )*};
}

sequences! {
    SerializeSeq serialize_element
    SerializeTuple serialize_element
    SerializeTupleStruct serialize_field
}

impl ser::SerializeStruct for Members<'_, '_> {
    type Ok = ();
    type Error = RowError;

    #[inline(always)]
    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<()> {
        self.seek(name);
        self.field(value)
    }

    fn skip_field(&mut self, name: &'static str) -> Result<()> {
        self.serialize_field(name, &())
    }

    #[inline(always)]
    fn end(self) -> Result<()> {
        self.finish()
    }
}

impl ser::SerializeMap for Members<'_, '_> {
    type Ok = ();
    type Error = RowError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        if self.builder.shape.form == Form::Struct {
            return transcode(key).map(|name: String| self.seek(&name));
        }
        self.next = 0;
        self.field(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.field(value)
    }

    fn end(self) -> Result<()> {
        self.finish()
    }
}
