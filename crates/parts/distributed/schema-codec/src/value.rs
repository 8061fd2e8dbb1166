//! An encoded value as a tree that is independent of Rust types.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::string::ToString;
use alloc::vec::Vec;

use crate::access::Members;
use crate::error::Error;
use crate::graph::{Kind, Node};
use crate::reader::{Reader, Result};

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Value<'a> {
    Unit,
    None,
    Bool(bool),
    Number(Number, Kind),
    Text(Cow<'a, str>),
    Bytes(&'a [u8]),
    Some(Box<Self>),
    Variant(&'a str, Box<Self>),
    Tuple(Vec<Self>),
    /// A sequence, a set, or the pairs of a map whose keys are not strings.
    Collection(Vec<Self>),
    Record(Record<'a>),
}

/// A struct, or a map with string keys, which is how serde writes a struct with `flatten`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Record<'a> {
    /// Sorted by name.
    pub(crate) fields: Vec<Field<'a>>,
    /// For a struct, the first schema node of its type.
    pub(crate) node: Option<usize>,
}

pub(crate) type Field<'a> = (Cow<'a, str>, Value<'a>);

/// Numbers of different types are equal here exactly if their values are.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Number {
    Integer {
        is_negative: bool,
        magnitude: u128,
    },
    /// The bits of an `f64` that cannot be represented as an integer.
    Float(u64),
}

impl Number {
    pub(crate) fn from_unsigned(magnitude: impl Into<u128>) -> Self {
        Self::Integer {
            is_negative: false,
            magnitude: magnitude.into(),
        }
    }

    fn from_signed(number: i128) -> Self {
        Self::Integer {
            is_negative: number < 0,
            magnitude: number.unsigned_abs(),
        }
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "checked below"
    )]
    fn from_float(number: f64) -> Self {
        let magnitude = number.abs() as u128;
        if magnitude < u128::MAX && magnitude as f64 == number.abs() {
            return Self::Integer {
                is_negative: number.is_sign_negative(),
                magnitude,
            };
        }
        Self::Float(number.to_bits())
    }
}

impl<'a> Value<'a> {
    /// Whether the value consists only of zeros, `false`, `None` and empty containers.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Unit | Self::None | Self::Bool(false) => true,
            Self::Bool(true) | Self::Some(_) | Self::Variant(..) => false,
            Self::Number(number, _) => *number == Number::from_unsigned(0u8),
            Self::Text(text) => text.is_empty(),
            Self::Bytes(bytes) => bytes.is_empty(),
            Self::Collection(values) => values.is_empty(),
            Self::Tuple(values) => values.iter().all(Self::is_empty),
            Self::Record(record) => record.fields.iter().all(|field| field.1.is_empty()),
        }
    }

    /// Parses a value of the schema node `id`. The recursion depth is bounded, because these bytes
    /// have already been deserialized once.
    pub(crate) fn parse(reader: &mut Reader<'a>, id: usize) -> Result<Self> {
        let node = reader.node(id)?;
        match node.kind {
            Kind::Option if reader.flag()? => {
                let member = node.members.first().ok_or_else(Error::corrupt_data)?;
                Ok(Self::Some(Box::new(Self::parse(reader, member.node)?)))
            }
            Kind::Option => Ok(Self::None),
            Kind::Enum => {
                let member = reader.variant(node)?;
                Ok(Self::Variant(
                    &member.name,
                    Box::new(Self::parse(reader, member.node)?),
                ))
            }
            Kind::Sequence | Kind::Tuple | Kind::Map | Kind::Struct => {
                Self::parse_container(reader, node, id)
            }
            kind => Self::parse_scalar(reader, kind),
        }
    }

    pub(crate) fn parse_scalar(reader: &mut Reader<'a>, kind: Kind) -> Result<Self> {
        let number = match kind {
            Kind::U8 => Number::from_unsigned(u8::from_le_bytes(reader.array()?)),
            Kind::I8 => Number::from_signed(i8::from_le_bytes(reader.array()?).into()),
            Kind::U16 | Kind::U32 | Kind::U64 => Number::from_unsigned(reader.unsigned::<u64>()?),
            Kind::I16 | Kind::I32 | Kind::I64 => Number::from_signed(reader.signed()?),
            Kind::U128 => Number::from_unsigned(u128::from_le_bytes(reader.array()?)),
            Kind::I128 => Number::from_signed(i128::from_le_bytes(reader.array()?)),
            Kind::F32 => Number::from_float(f32::from_le_bytes(reader.array()?).into()),
            Kind::F64 => Number::from_float(f64::from_le_bytes(reader.array()?)),
            Kind::Bool => return reader.flag().map(Self::Bool),
            Kind::Char => return Ok(Self::Text(reader.character()?.to_string().into())),
            Kind::String => return Ok(Self::Text(reader.text()?.into())),
            Kind::Bytes => return reader.bytes().map(Self::Bytes),
            Kind::Unit => return Ok(Self::Unit),
            _ => return Err(Error::corrupt_data()),
        };
        Ok(Self::Number(number, kind))
    }

    fn parse_container(reader: &mut Reader<'a>, node: &'a Node, id: usize) -> Result<Self> {
        let (mut members, mut values) = (Members::new(reader, node)?, Vec::new());
        while let Some(member) = members.next()? {
            if node.kind == Kind::Struct {
                values.push(Self::Text(Cow::Borrowed(&member.name)));
            }
            values.push(Self::parse(members.reader, member.node)?);
        }
        Ok(match node.kind {
            Kind::Sequence => Self::Collection(values),
            Kind::Tuple => Self::Tuple(values),
            kind => Self::from_keys_and_values(values, (kind == Kind::Struct).then_some(id)),
        })
    }

    /// Pairs alternating keys and values.
    fn from_keys_and_values(values: Vec<Self>, node: Option<usize>) -> Self {
        let has_names = values
            .iter()
            .step_by(2)
            .all(|key| matches!(key, Self::Text(_)));
        let (mut values, mut fields, mut pairs) = (values.into_iter(), Vec::new(), Vec::new());
        while let (Some(key), Some(value)) = (values.next(), values.next()) {
            match key {
                Self::Text(name) if has_names => fields.push((name, value)),
                key => pairs.push(Self::Tuple([key, value].into())),
            }
        }
        if !has_names {
            return Self::Collection(pairs);
        }
        fields.sort();
        Self::Record(Record { fields, node })
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Self::Unit | Self::None)
    }
}
