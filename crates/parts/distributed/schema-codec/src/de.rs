//! Reads a value by its stored schema, into the type that the program has now.

use alloc::vec::Vec;

use serde::Deserializer;
use serde::de::value::SeqDeserializer;
use serde::de::{DeserializeOwned, Error as _, Visitor};

use crate::access::{Members, Variant};
use crate::depth::Depth;
use crate::error::Error;
use crate::graph::{Kind, Node};
use crate::known_types::{is_unambiguous, keeps_distinct_keys, keeps_duplicates};
use crate::reader::{EMPTY_VALUES_MAX, IgnoredField, Matching, Reader, Result};
use crate::value::Value;

/// Reads the next value.
pub(crate) fn deserialize<T: DeserializeOwned>(
    reader: &mut Reader<'_>,
    matching: Matching,
) -> Result<T> {
    (reader.matching, reader.is_partial, reader.may_lose) = (matching, false, false);
    T::deserialize(Stored::new(reader, 0, Depth::default())?)
}

/// The deserializer of one value.
pub(crate) struct Stored<'a, 'de> {
    reader: &'a mut Reader<'de>,
    node: &'de Node,
    depth: Depth,
}

impl<'a, 'de> Stored<'a, 'de> {
    #[inline]
    pub(crate) fn new(reader: &'a mut Reader<'de>, id: usize, depth: Depth) -> Result<Self> {
        let node = reader.node(id)?;
        Ok(Self {
            reader,
            node,
            depth,
        })
    }

    #[inline]
    pub(crate) fn expect_kind(&self, wanted: Kind) -> Result<()> {
        if self.node.kind == wanted {
            return Ok(());
        }
        Err(mismatch(self.node.kind, wanted))
    }

    #[cold]
    fn convert<V: Visitor<'de>>(self, wanted: Kind, visitor: V) -> Result<V::Value> {
        if self.reader.matching == Matching::ByPosition {
            return match (self.node.kind, wanted) {
                (Kind::Struct | Kind::Tuple | Kind::Sequence, Kind::Struct | Kind::Tuple) => {
                    self.read_sequence(visitor)
                }
                _ => self.deserialize_any(visitor),
            };
        }
        if !self.node.kind.converts_to(wanted) {
            return Err(mismatch(self.node.kind, wanted));
        }
        self.reader.may_differ = true;
        self.reader.scalar(self.node.kind, visitor)
    }

    #[inline]
    fn read_sequence<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let mut members = Members::new(self.reader, self.node)?.within(self.depth)?;
        let value = visitor.visit_seq(&mut members)?;
        members.finish()?;
        Ok(value)
    }

    /// Reads a set of scalars, and flags a possible loss if it has duplicate elements. Searching
    /// for duplicates is much cheaper than encoding the set again.
    fn read_set<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let Self {
            reader,
            node,
            depth,
        } = self;
        let start = reader.rest;
        let set = Stored {
            reader,
            node,
            depth,
        }
        .read_sequence(visitor)?;
        (reader.rest, reader.has_set) = (start, true);
        reader.may_lose |= has_duplicates(reader, node)?;
        Ok(set)
    }

    fn read_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.node.kind {
            Kind::Option => self.deserialize_option(visitor),
            Kind::Sequence | Kind::Tuple => self.read_sequence(visitor),
            Kind::Map | Kind::Struct => self.read_map(visitor),
            Kind::Enum => {
                // Present the variant as JSON would, as a string or a one-entry map. serde's buffer
                // for untagged enums expects that form.
                let member = self.reader.variant(self.node)?;
                let variant = Variant::new(self.reader, member, self.depth)?;
                if variant.contents.node.kind == Kind::Unit {
                    return visitor.visit_borrowed_str(variant.name);
                }
                visitor.visit_map(variant.into_entry())
            }
            scalar => self.reader.scalar(scalar, visitor),
        }
    }

    fn read_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let mut members = Members::new(self.reader, self.node)?.within(self.depth)?;
        let value = visitor.visit_map(&mut members)?;
        members.finish()?;
        Ok(value)
    }
}

#[cold]
fn mismatch(stored: Kind, wanted: Kind) -> Error {
    let (stored, wanted) = (stored.name(), wanted.name());
    Error::new(format_args!(
        "it was written as {stored} and is read as {wanted}"
    ))
}

/// Reads a sequence; returns whether two elements have the same encoding.
fn has_duplicates<'de>(reader: &mut Reader<'de>, node: &'de Node) -> Result<bool> {
    let (mut members, mut elements) = (Members::new(reader, node)?, Vec::with_capacity(16));
    while let Some(member) = members.next()? {
        let start = members.reader.rest;
        Value::parse(members.reader, member.node)?;
        elements.push(&start[..start.len() - members.reader.rest.len()]);
    }
    elements.sort_unstable();
    Ok(elements.windows(2).any(|pair| pair[0] == pair[1]))
}

/// Notes the stored fields that a struct does not declare. `fields` includes its aliases.
fn record_ignored_fields<'de>(
    reader: &mut Reader<'de>,
    node: &'de Node,
    fields: &[&str],
) -> Result<()> {
    let stored = || node.members.iter().map(|member| &*member.name);
    reader.may_differ = true;
    for name in stored().filter(|name| !fields.contains(name)) {
        let new = fields.iter().find(|new| stored().all(|name| name != **new));
        if let (Some(new), Matching::Unchecked) = (new, reader.matching) {
            return Err(Error::possibly_renamed_field(name, new));
        }
        if reader.ignored_field(name).is_none() {
            reader.ignored.push(IgnoredField {
                name,
                may_be_renamed: new.is_some(),
            });
        }
    }
    // Flag a possible loss, because the default of a skipped field may differ from the value that
    // was skipped.
    reader.may_lose = true;
    Ok(())
}

macro_rules! scalars {
    ($($method:ident $kind:ident $visit:ident $read:ident $($from:path)?;)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            if self.node.kind != Kind::$kind {
                return self.convert(Kind::$kind, visitor);
            }
            self.reader.is_partial |= matches!(Kind::$kind, Kind::Char | Kind::U128 | Kind::I128);
            visitor.$visit(self.reader.$read()$(.map($from))??)
        }
    )*};
}

impl<'de> Deserializer<'de> for Stored<'_, 'de> {
    type Error = Error;

    scalars! {
        deserialize_bool Bool visit_bool flag;
        deserialize_char Char visit_char character;
        deserialize_u8 U8 visit_u8 array u8::from_le_bytes;
        deserialize_u16 U16 visit_u16 unsigned;
        deserialize_u32 U32 visit_u32 unsigned;
        deserialize_u64 U64 visit_u64 unsigned;
        deserialize_u128 U128 visit_u128 array u128::from_le_bytes;
        deserialize_i8 I8 visit_i8 array i8::from_le_bytes;
        deserialize_i16 I16 visit_i16 signed;
        deserialize_i32 I32 visit_i32 signed;
        deserialize_i64 I64 visit_i64 signed;
        deserialize_i128 I128 visit_i128 array i128::from_le_bytes;
        deserialize_f32 F32 visit_f32 array f32::from_le_bytes;
        deserialize_f64 F64 visit_f64 array f64::from_le_bytes;
        deserialize_str String visit_borrowed_str text;
        deserialize_string String visit_borrowed_str text;
        deserialize_bytes Bytes visit_borrowed_bytes bytes;
        deserialize_byte_buf Bytes visit_borrowed_bytes bytes;
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        (self.reader.may_differ, self.reader.may_lose) = (true, true);
        self.reader.is_buffered |= !self.reader.is_skipping && !is_unambiguous::<V::Value>();
        self.read_any(visitor)
    }

    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.node.kind != Kind::Option {
            self.reader.may_differ = true;
            let depth = self.depth.deeper()?;
            return visitor.visit_some(Self { depth, ..self });
        }
        if !self.reader.flag()? {
            self.reader.is_partial = true;
            return visitor.visit_none();
        }
        let member = self.node.members.first().ok_or_else(Error::corrupt_data)?;
        visitor.visit_some(Stored::new(self.reader, member.node, self.depth.deeper()?)?)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.expect_kind(Kind::Unit)?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    #[inline]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.node.kind == Kind::Sequence
            && !self.reader.tagged
            && keeps_distinct_keys::<V::Value>()
        {
            return self.read_set(visitor);
        }
        self.reader.may_lose |= !keeps_duplicates::<V::Value>();
        // Accept stored bytes as a sequence, because handwritten implementations often serialize
        // bytes and deserialize a `Vec<u8>`.
        if self.node.kind == Kind::Bytes {
            self.reader.is_partial = true;
            let bytes = self.reader.bytes()?.iter().copied();
            return SeqDeserializer::new(bytes).deserialize_any(visitor);
        }
        if self.node.kind != Kind::Sequence {
            return self.convert(Kind::Sequence, visitor);
        }
        self.read_sequence(visitor)
    }

    #[inline]
    fn deserialize_tuple<V: Visitor<'de>>(self, arity: usize, visitor: V) -> Result<V::Value> {
        if self.node.kind != Kind::Tuple {
            return self.convert(Kind::Tuple, visitor);
        }
        let stored = self.node.arity;
        if stored != arity && self.reader.matching != Matching::ByPosition {
            return Err(Error::new(format_args!(
                "it was written with {stored} elements and is read with {arity}"
            )));
        }
        self.read_sequence(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        arity: usize,
        visitor: V,
    ) -> Result<V::Value> {
        // Mark the type as only partly known, because serde does not tell serializers when it skips
        // a field of a tuple struct.
        self.reader.is_partial = true;
        self.deserialize_tuple(arity, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.reader.may_lose |= !keeps_distinct_keys::<V::Value>();
        if self.node.kind != Kind::Map {
            return self.convert(Kind::Map, visitor);
        }
        self.read_map(visitor)
    }

    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        if self.node.kind != Kind::Struct {
            return self.convert(Kind::Struct, visitor);
        }
        if self.reader.has_fields(self.node, fields)
            || (self.reader.matching == Matching::ByPosition
                && (!self.reader.tagged || self.node.arity == fields.len()))
        {
            return self.read_sequence(visitor);
        }
        record_ignored_fields(self.reader, self.node, fields)?;
        self.read_map(visitor)
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.expect_kind(Kind::Enum)?;
        self.reader.may_differ = true;
        let member = self.reader.variant(self.node)?;
        let name = &*member.name;
        let is_declared = variants.get(member.index) == Some(&name) || variants.contains(&name);
        // When probing with a garbled name, reject it if the stored variant is declared. A
        // catch-all variant would otherwise accept it.
        if is_declared && self.reader.is_garbled(name) {
            return Err(Error::unknown_variant(name, variants));
        }
        self.reader.may_lose |= !is_declared;
        let by_index = !is_declared && self.reader.matching == Matching::ByPosition;
        let mut variant = Variant::new(self.reader, member, self.depth)?;
        variant.index = by_index.then_some(member.index);
        visitor.visit_enum(variant)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        // Limit the number of empty values. For an ignored field it depends only on the stored
        // schema, and the Rust type does not bound it.
        let Self {
            reader,
            node,
            depth,
        } = self;
        if !reader.is_skipping {
            reader.skipped_empty = 0;
        }
        if reader.skipped_empty > EMPTY_VALUES_MAX {
            return Err(Error::new("the removed field is too large to skip"));
        }
        let before = reader.rest.len();
        let was_skipping = core::mem::replace(&mut reader.is_skipping, true);
        let value = Stored {
            reader,
            node,
            depth,
        }
        .deserialize_any(visitor);
        reader.is_skipping = was_skipping;
        reader.skipped_empty += usize::from(reader.rest.len() == before);
        value
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}
