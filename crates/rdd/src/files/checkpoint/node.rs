//! Stored values without a Rust type, from which rows of a changed type are read.

use std::fmt;

use rdd_types::Date;
use serde::de::value::{Error, MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, Deserialize, Deserializer, IntoDeserializer, Visitor};
use serde_bytes::ByteBuf;

use crate::Row;
use crate::row::encoding::Decoder;
use crate::row::numbers::decode_decimal;
use crate::row::schema::{Leaf, Schema};
use crate::row::value::{Moment, Value, Zone};

/// As in `schema_codec`.
const DEPTH_MAX: usize = 768;

/// A struct is a map from names. A variant is its name, or a map from its name to its data.
#[derive(Debug)]
pub(super) enum Node {
    Null,
    Some(Box<Self>),
    Plain(Value<'static>),
    /// The digits of a `u128` that no `i128` holds.
    Huge(String),
    Text(String),
    Bytes(Vec<u8>),
    List(Vec<Self>),
    Map(Vec<(Self, Self)>),
    /// The bytes of a `Serde`.
    Foreign(Vec<u8>),
}

impl Node {
    pub(super) fn value(&self) -> Option<Value<'_>> {
        Some(match self {
            Self::Plain(value) => *value,
            Self::Huge(digits) => Value::Number(digits),
            Self::Text(text) => Value::Text(text),
            Self::Bytes(bytes) => Value::Bytes(bytes),
            _ => return None,
        })
    }

    fn unsigned(number: u128) -> Self {
        let narrow = number.try_into().map(|it| Self::Plain(Value::Integer(it)));
        narrow.unwrap_or_else(|_| Self::Huge(number.to_string()))
    }
}

/// Decodes the exact encoding by its schema.
pub(super) struct NodeDecoder<'a> {
    pub(super) input: Decoder<'a>,
    /// What each enclosing [`Schema::Derived`] contains.
    pub(super) enclosing: Vec<&'a Schema>,
}

impl<'a> NodeDecoder<'a> {
    pub(super) fn decode(&mut self, schema: &'a Schema, depth: usize) -> Option<Node> {
        let depth = depth
            .checked_add(1)
            .filter(|depth| *depth < 4 * DEPTH_MAX)?;
        let named = |name: &[String], data| Some((Node::Text(name.first()?.clone()), data));
        Some(match schema {
            Schema::Leaf(leaf) => self.leaf(*leaf)?,
            Schema::Foreign => Node::Foreign(self.input.bytes()?.into()),
            Schema::Option(inner) => match bool::decode(&mut self.input)? {
                true => Node::Some(self.decode(inner, depth)?.into()),
                false => Node::Null,
            },
            Schema::List(element) => Node::List(
                (0..self.count()?)
                    .map(|_| self.decode(element, depth))
                    .collect::<Option<_>>()?,
            ),
            Schema::Map(key, value) => {
                let entries = (0..self.count()?)
                    .map(|_| self.decode(key, depth).zip(self.decode(value, depth)));
                Node::Map(entries.collect::<Option<_>>()?)
            }
            Schema::Tuple(members) => Node::List(
                members
                    .iter()
                    .map(|it| self.decode(it, depth))
                    .collect::<Option<_>>()?,
            ),
            Schema::Struct(fields) => {
                let entries = fields
                    .iter()
                    .map(|it| named(&it.names, self.decode(&it.schema, depth)?));
                Node::Map(entries.collect::<Option<_>>()?)
            }
            Schema::Enum(variants) => {
                let variant = variants.get(usize::decode(&mut self.input)?)?;
                let entry = named(&variant.names, self.decode(&variant.schema, depth)?)?;
                match variant.schema {
                    Schema::Leaf(Leaf::Unit) => entry.0,
                    _ => Node::Map(vec![entry]),
                }
            }
            Schema::Parsed(inner) => self.decode(inner, depth)?,
            Schema::Derived(inner) => {
                self.enclosing.push(inner);
                let node = self.decode(inner, depth);
                self.enclosing.pop();
                node?
            }
            Schema::Recursive(level) => {
                let inner = *self.enclosing.get(*level)?;
                let deeper = self.enclosing.split_off(level + 1);
                let node = self.decode(inner, depth);
                self.enclosing.extend(deeper);
                node?
            }
        })
    }

    fn count(&mut self) -> Option<u64> {
        self.input
            .varint()
            .filter(|count| self.input.may_hold::<Node>(*count))
    }

    fn leaf(&mut self, leaf: Leaf) -> Option<Node> {
        let input = &mut self.input;
        let moment = |input: &mut Decoder<'_>| Moment::decode(input, |it| it.to_local());
        Some(Node::Plain(match leaf {
            Leaf::Unit => return Some(Node::Null),
            Leaf::Char | Leaf::Text | Leaf::Label | Leaf::Address => {
                let text = String::from_utf8(input.bytes()?.into());
                return Some(text.map_or_else(|path| Node::Bytes(path.into_bytes()), Node::Text));
            }
            Leaf::Bytes => return Some(Node::Bytes(ByteBuf::decode(input)?.into_vec())),
            Leaf::Signed { bits: 8 } => Value::Integer(i8::decode(input)?.into()),
            Leaf::Unsigned { bits: 8 } => Value::Integer(u8::decode(input)?.into()),
            Leaf::Signed { .. } => Value::Integer(i128::decode(input)?),
            Leaf::Unsigned { .. } => return u128::decode(input).map(Node::unsigned),
            Leaf::Boolean => Value::Boolean(bool::decode(input)?),
            Leaf::Float32 => Value::Float32(f32::decode(input)?),
            Leaf::Float64 => Value::Float64(f64::decode(input)?),
            Leaf::Decimal => Value::Decimal(decode_decimal(input)?.0),
            Leaf::Uuid => Value::Uuid(input.bytes()?.try_into().ok()?),
            Leaf::Date => Value::Date(Date::decode(input)?.days()),
            Leaf::Time => Value::Time(moment(input)?),
            Leaf::Timestamp => Value::Timestamp(moment(input)?, Zone::UTC),
            Leaf::LocalTimestamp => Value::Timestamp(moment(input)?, Zone::Local),
            Leaf::OffsetTimestamp => {
                Value::Timestamp(moment(input)?, Zone::Offset(i32::decode(input)?))
            }
        }))
    }
}

/// Reads the formats of earlier releases, which describe themselves.
impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! visit {
    ($($method:ident($($value:ident: $type:ty)?) => $node:expr;)*) => {$(
        fn $method<E: de::Error>(self, $($value: $type)?) -> Result<Node, E> {
            Ok($node)
        }
    )*};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    visit! {
        visit_unit() => Node::Null;
        visit_none() => Node::Null;
        visit_bool(value: bool) => Node::Plain(Value::Boolean(value));
        visit_i64(value: i64) => Node::Plain(Value::Integer(value.into()));
        visit_i128(value: i128) => Node::Plain(Value::Integer(value));
        visit_u64(value: u64) => Node::unsigned(value.into());
        visit_u128(value: u128) => Node::unsigned(value);
        visit_f32(value: f32) => Node::Plain(Value::Float32(value));
        visit_f64(value: f64) => Node::Plain(Value::Float64(value));
        visit_str(value: &str) => Node::Text(value.into());
        visit_bytes(value: &[u8]) => Node::Bytes(value.into());
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<Node, D::Error> {
        Ok(Node::Some(Node::deserialize(from)?.into()))
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut elements: A) -> Result<Node, A::Error> {
        let all = std::iter::from_fn(|| elements.next_element().transpose());
        all.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
        let all = std::iter::from_fn(|| entries.next_entry().transpose());
        all.collect::<Result<_, _>>().map(Node::Map)
    }
}

impl<'a> IntoDeserializer<'a> for &'a Node {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Gives a value of an earlier release to the type in a `Serde`.
impl<'a> Deserializer<'a> for &'a Node {
    type Error = Error;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Node::Null => visitor.visit_unit(),
            Node::Some(inner) => visitor.visit_some(&**inner),
            Node::Plain(Value::Boolean(value)) => visitor.visit_bool(*value),
            Node::Plain(Value::Integer(value)) if let Ok(it) = (*value).try_into() => {
                visitor.visit_u64(it)
            }
            Node::Plain(Value::Integer(value)) if let Ok(it) = (*value).try_into() => {
                visitor.visit_i64(it)
            }
            Node::Plain(Value::Integer(value)) => visitor.visit_i128(*value),
            Node::Plain(Value::Float32(value)) => visitor.visit_f32(*value),
            Node::Plain(Value::Float64(value)) => visitor.visit_f64(*value),
            Node::Huge(digits) => visitor.visit_u128(digits.parse().map_err(de::Error::custom)?),
            Node::Text(text) => visitor.visit_str(text),
            Node::Bytes(bytes) => visitor.visit_bytes(bytes),
            Node::List(elements) => SeqDeserializer::new(elements.iter()).deserialize_any(visitor),
            Node::Map(entries) => entries_of(entries).deserialize_any(visitor),
            Node::Plain(_) | Node::Foreign(_) => {
                Err(de::Error::custom("serde cannot read this value"))
            }
        }
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Node::Null => visitor.visit_none(),
            Node::Some(inner) => visitor.visit_some(&**inner),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'a>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self {
            Node::Text(name) => visitor.visit_enum(name.as_str().into_deserializer()),
            Node::Map(entries) => {
                visitor.visit_enum(MapAccessDeserializer::new(entries_of(entries)))
            }
            _ => self.deserialize_any(visitor),
        }
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    serde::forward_to_deserialize_any! {
        <W: Visitor<'a>>
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

fn entries_of(
    entries: &[(Node, Node)],
) -> MapDeserializer<'_, impl Iterator<Item = (&Node, &Node)>, Error> {
    MapDeserializer::new(entries.iter().map(|(key, value)| (key, value)))
}
