//! Derives the columns of a row type, by deserializing it from sample values.

use std::collections::BTreeMap;

use chrono::{DateTime, FixedOffset, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use known_types::shortcut;
use rust_decimal::Decimal;
use serde::Deserializer;
use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use uuid::Uuid;

use super::format::{ColumnType, TimeUnit::Microseconds};

/// A type that is nested more deeply is taken to be recursive.
const MAX_DEPTH: usize = 32;
/// Types that validate their values are offered these in turn.
const SAMPLES: [&str; 6] = [
    "",
    "1",
    "1970-01-01",
    "1970-01-01T00:00:00Z",
    "1970-01-01 00:00:00",
    "0.0.0.0",
];

/// The type of a `Decimal` field for which none is stated.
pub(super) const DEFAULT_DECIMAL: ColumnType = ColumnType::Decimal {
    precision: 38,
    scale: 18,
};

#[derive(Default)]
pub(crate) struct Shape {
    pub(super) name: String,
    pub(super) form: Form,
    pub(super) is_nullable: bool,
    /// The fields of a struct, the element of a list, or the key and value of a map.
    pub(super) children: Vec<Self>,
    /// Maps the aliases of a struct's fields to their names.
    pub(super) aliases: BTreeMap<&'static str, &'static str>,
    /// Whether the user has chosen the type.
    pub(super) is_stated: bool,
    /// Whether this field's parser has refused all samples, so that it is no longer offered any.
    refuses_samples: bool,
    /// The index of the sample to offer.
    sample: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Form {
    /// The type has no values, or does not say what it expects.
    #[default]
    Unknown,
    Leaf(ColumnType),
    /// An integer of chrono's `ts_seconds` or a sibling, whose unit is not known here.
    CountedTimestamp,
    Enum,
    List,
    Map,
    Struct,
}

impl Shape {
    /// Returns the shape that `T` asks for, and a value of `T` unless a parser refused all samples.
    pub(crate) fn of<T: DeserializeOwned>() -> std::result::Result<(Self, Option<T>), String> {
        let mut shape = Self::default();
        loop {
            let tracer = Tracer {
                shape: &mut shape,
                depth: 0,
            };
            match T::deserialize(tracer) {
                Ok(sample) => return Ok((shape, Some(sample))),
                // Each repetition has used up a sample or found an alias, so they end.
                Err(Error::Repeat) => {}
                Err(Error::Missing(_)) if shape.children.iter().any(|own| own.refuses_samples) => {
                    return Ok((shape, None));
                }
                Err(error) => return Err(error.to_string()),
            }
        }
    }
}

type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the pass must be repeated")]
    Repeat,
    #[error("two fields are named {0}")]
    Duplicate(&'static str),
    #[error("missing field `{0}`")]
    Missing(&'static str),
    #[error("{0}")]
    Refused(String),
}

impl de::Error for Error {
    fn custom<T: std::fmt::Display>(message: T) -> Self {
        Self::Refused(message.to_string())
    }

    fn missing_field(field: &'static str) -> Self {
        Self::Missing(field)
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self::Duplicate(field)
    }
}

struct Tracer<'a> {
    shape: &'a mut Shape,
    depth: usize,
}

impl<'a> Tracer<'a> {
    /// Returns a sample of a known type, if `V` asks for one.
    fn known<'de, V: Visitor<'de>>(&mut self) -> Option<V::Value> {
        macro_rules! defaults {
            ($($known:ty => $column_type:expr,)*) => {$(
                if let Some(finish) = shortcut::<$known, V>() {
                    self.shape.form = Form::Leaf($column_type);
                    return Some(finish(SAMPLES[self.shape.sample].parse().unwrap_or_default()));
                }
            )*};
        }
        defaults! {
            Decimal => DEFAULT_DECIMAL,
            NaiveDate => ColumnType::Date,
            NaiveTime => ColumnType::Time(Microseconds),
            NaiveDateTime => ColumnType::LocalTimestamp(Microseconds),
            DateTime<FixedOffset> => ColumnType::Timestamp(Microseconds),
            Uuid => ColumnType::Uuid,
        }
        None
    }

    fn deeper(self) -> Result<Self> {
        if self.depth == MAX_DEPTH {
            return Err(de::Error::custom("the type is recursive"));
        }
        Ok(Self {
            depth: self.depth + 1,
            ..self
        })
    }

    fn children(self, form: Form, names: &[impl ToString]) -> Result<Children<'a>> {
        if self.shape.form != form {
            let child = |name| Shape {
                name,
                ..Shape::default()
            };
            self.shape.form = form;
            self.shape.children = names.iter().map(ToString::to_string).map(child).collect();
        }
        Ok(Children {
            of: self.deeper()?,
            next: 0,
        })
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $column_type:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            let is_timestamp = shortcut::<DateTime<Utc>, V>().is_some()
                || shortcut::<NaiveDateTime, V>().is_some();
            self.shape.form =
                if is_timestamp { Form::CountedTimestamp } else { Form::Leaf($column_type) };
            visitor.$visit(SAMPLES[self.shape.sample].parse().unwrap_or_default())
        }
    )*};
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Error;

    numbers! {
        deserialize_bool visit_bool ColumnType::Boolean;
        deserialize_i8 visit_i8 ColumnType::Int8;
        deserialize_i16 visit_i16 ColumnType::Int16;
        deserialize_i32 visit_i32 ColumnType::Int32;
        deserialize_i64 visit_i64 ColumnType::Int64;
        deserialize_i128 visit_i128 ColumnType::Decimal { precision: 38, scale: 0 };
        deserialize_u8 visit_u8 ColumnType::UInt8;
        deserialize_u16 visit_u16 ColumnType::UInt16;
        deserialize_u32 visit_u32 ColumnType::UInt32;
        deserialize_u64 visit_u64 ColumnType::UInt64;
        deserialize_u128 visit_u128 ColumnType::Decimal { precision: 38, scale: 0 };
        deserialize_f32 visit_f32 ColumnType::Float32;
        deserialize_f64 visit_f64 ColumnType::Float64;
        deserialize_char visit_char ColumnType::UInt32;
        deserialize_string visit_string ColumnType::Text;
    }

    serde::forward_to_deserialize_any! { unit unit_struct ignored_any }

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        match (self.known::<V>(), self.shape.sample) {
            (Some(value), _) => Ok(value),
            (None, 0) => visitor.visit_unit(),
            (None, sample) => visitor.visit_str(SAMPLES[sample]),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        self.known::<V>()
            .map_or_else(|| self.deserialize_string(visitor), Ok)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_string(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_byte_buf(visitor)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.shape.form = Form::Leaf(ColumnType::Binary);
        visitor.visit_byte_buf(Vec::new())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.shape.is_nullable = true;
        visitor.visit_some(self.deeper()?)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.shape.form = Form::Enum;
        visitor.visit_enum(StrDeserializer::new(variants.first().unwrap_or(&"")))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self.children(Form::List, &["element"])?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self.children(Form::Struct, &Vec::from_iter(0..length))?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(self.children(Form::Map, &["key", "value"])?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let mut children = self.children(Form::Struct, fields)?;
        visitor
            .visit_map(&mut children)
            .map_err(|error| children.drop_alias(fields, error))
    }
}

struct Children<'a> {
    of: Tracer<'a>,
    next: usize,
}

impl Children<'_> {
    /// Serde lists a field's name and aliases together, and reports the second of them as a
    /// duplicate of the name.
    fn drop_alias(&mut self, fields: &'static [&'static str], error: Error) -> Error {
        let Shape {
            children, aliases, ..
        } = self.of.shape;
        let (&Error::Duplicate(name), 1.., Some(last)) =
            (&error, self.next, children.get(self.next))
        else {
            return error;
        };
        let alias = children
            .remove(self.next - usize::from(last.name == name))
            .name;
        aliases.extend(
            fields
                .iter()
                .find(|field| **field == alias)
                .map(|alias| (*alias, name)),
        );
        Error::Repeat
    }
}

fn after_refusal(shape: &mut Shape, is_column: bool, error: Error) -> Error {
    match error {
        Error::Repeat => error,
        _ if shape.children.is_empty() && shape.sample + 1 < SAMPLES.len() => {
            shape.sample += 1;
            Error::Repeat
        }
        _ if is_column && matches!(shape.form, Form::Leaf(_)) && !shape.refuses_samples => {
            shape.refuses_samples = true;
            Error::Repeat
        }
        _ => Error::Refused(format!("field {}: {error}", shape.name)),
    }
}

impl<'de> SeqAccess<'de> for Children<'_> {
    type Error = Error;

    #[inline(never)]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let Some(shape) = self.of.shape.children.get_mut(self.next) else {
            return Ok(None);
        };
        self.next += 1;
        let result = seed.deserialize(Tracer {
            shape,
            depth: self.of.depth,
        });
        result
            .map(Some)
            .map_err(|error| after_refusal(shape, self.of.depth == 1, error))
    }
}

impl<'de> MapAccess<'de> for Children<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.of.shape.form == Form::Map {
            return self.next_element_seed(seed);
        }
        let remaining = self.of.shape.children.iter().skip(self.next);
        self.next += remaining.take_while(|child| child.refuses_samples).count();
        let child = self.of.shape.children.get(self.next);
        child
            .map(|child| seed.deserialize(StrDeserializer::new(&child.name)))
            .transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        Ok(self
            .next_element_seed(seed)?
            .expect("serde reads a key before its value"))
    }
}
