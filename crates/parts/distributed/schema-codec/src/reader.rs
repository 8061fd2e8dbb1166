//! A cursor over encoded bytes, which also decodes scalars.

use alloc::vec::Vec;

use serde::de::Visitor;

use crate::error::Error;
use crate::graph::{Kind, Member, Node, Schema};

pub(crate) type Result<T> = core::result::Result<T, Error>;

/// How stored fields and variants are assigned to those of the type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Matching {
    ByName,
    /// Match by name. No comparison follows, so anything that could be a rename is refused.
    Unchecked,
    /// Match by position where names differ, and accept any kind that the visitor accepts.
    ByPosition,
}

/// A stored field that its struct does not declare.
#[derive(Debug)]
pub(crate) struct IgnoredField<'de> {
    pub(crate) name: &'de str,
    /// Whether the field may have been renamed, because the struct declares a field name that was
    /// not stored.
    pub(crate) may_be_renamed: bool,
}

#[derive(Debug)]
pub(crate) struct Reader<'de> {
    pub(crate) schema: &'de Schema,
    pub(crate) matching: Matching,
    /// Whether reading the last value may have silently lost data.
    pub(crate) may_lose: bool,
    /// Whether the type contains a set, so that each value must be checked for merged elements.
    pub(crate) has_set: bool,
    pub(crate) ignored: Vec<IgnoredField<'de>>,
    /// The stored string to replace with an invalid variant name, identified by its address. This
    /// is used to probe whether an enum declares that variant.
    pub(crate) garbled: Option<&'de str>,
    nodes: &'de [Node],
    pub(crate) rest: &'de [u8],
    pub(crate) tagged: bool,
    /// Whether the type that read the value may differ from the type that wrote it.
    pub(crate) may_differ: bool,
    /// Whether a type has called `deserialize_any`, which means that the data determined its
    /// variant.
    pub(crate) is_buffered: bool,
    /// Whether the last value does not reveal its whole type (as with `None`), or postcard encodes
    /// it differently.
    pub(crate) is_partial: bool,
    /// Whether the current value is within a removed field.
    pub(crate) is_skipping: bool,
    /// The number of zero-length values that were skipped in the current removed field.
    pub(crate) skipped_empty: usize,
    /// A cache of structs whose stored fields equal those of the program.
    unchanged: [Option<(&'de Node, &'static [&'static str])>; 4],
}

impl<'de> Reader<'de> {
    pub(crate) fn new(schema: &'de Schema) -> Self {
        Self::from_parts(schema, &[], false)
    }

    pub(crate) fn from_parts(schema: &'de Schema, rest: &'de [u8], tagged: bool) -> Self {
        Self {
            schema,
            matching: Matching::ByName,
            may_lose: false,
            has_set: false,
            ignored: Vec::new(),
            garbled: None,
            nodes: &schema.nodes,
            rest,
            tagged,
            may_differ: false,
            is_buffered: false,
            is_partial: false,
            is_skipping: false,
            skipped_empty: 0,
            unchanged: [None; 4],
        }
    }

    /// Finds a field by the address of its name in the schema.
    pub(crate) fn ignored_field(&self, name: &str) -> Option<&IgnoredField<'de>> {
        self.ignored
            .iter()
            .find(|field| core::ptr::eq(field.name, name))
    }

    #[inline]
    pub(crate) fn is_garbled(&self, text: &str) -> bool {
        self.garbled
            .is_some_and(|garbled| core::ptr::eq(garbled, text))
    }

    #[inline]
    pub(crate) fn garble_if_probed(&self, text: &'de str) -> &'de str {
        if self.is_garbled(text) { "\0" } else { text }
    }

    /// Whether the last value proves that the type has one fixed form, which the schema describes.
    /// Further values in the compact form then need no comparison with the schema.
    #[inline]
    pub(crate) fn has_matched_whole_type(&self) -> bool {
        !(self.tagged || self.may_differ || self.is_partial)
    }

    /// The node of the next value, which is node `id` in the compact form.
    #[inline]
    pub(crate) fn node(&mut self, id: usize) -> Result<&'de Node> {
        let id = if self.tagged { self.tag()? } else { id };
        self.nodes.get(id).ok_or_else(Error::corrupt_data)
    }

    #[cold]
    pub(crate) fn tag(&mut self) -> Result<usize> {
        self.unsigned()
    }

    #[inline]
    pub(crate) fn variant(&mut self, node: &'de Node) -> Result<&'de Member> {
        let position: usize = self.unsigned()?;
        node.members.get(position).ok_or_else(Error::corrupt_data)
    }

    /// Whether the next value has exactly these fields in this order.
    #[inline]
    pub(crate) fn has_fields(&mut self, node: &'de Node, fields: &'static [&'static str]) -> bool {
        let mut cached = self.unchanged.iter().flatten();
        !self.tagged
            && (cached.any(|known| core::ptr::eq(known.0, node) && core::ptr::eq(known.1, fields))
                || self.compare_fields(node, fields))
    }

    fn compare_fields(&mut self, node: &'de Node, fields: &'static [&'static str]) -> bool {
        let stored = node.members.iter().take(node.arity);
        let equal = stored.map(|member| &member.name).eq(fields);
        if equal && let Some(free) = self.unchanged.iter_mut().find(|slot| slot.is_none()) {
            *free = Some((node, fields));
        }
        equal
    }

    #[inline]
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (bytes, rest) = self
            .rest
            .split_first_chunk()
            .ok_or_else(Error::corrupt_data)?;
        self.rest = rest;
        Ok(*bytes)
    }

    #[inline]
    fn varint(&mut self) -> Result<u64> {
        let (mut number, mut shift, mut rest) = (0, 0, self.rest);
        while shift < u64::BITS
            && let [byte, after @ ..] = rest
        {
            number |= u64::from(byte & 0x7f) << shift;
            if *byte < 0x80 {
                self.rest = after;
                return Ok(number);
            }
            (shift, rest) = (shift + 7, after);
        }
        Err(Error::corrupt_data())
    }

    #[inline]
    pub(crate) fn unsigned<T: TryFrom<u64>>(&mut self) -> Result<T> {
        self.varint()?.try_into().map_err(|_| Error::corrupt_data())
    }

    #[inline]
    pub(crate) fn signed<T: TryFrom<i64>>(&mut self) -> Result<T> {
        let zigzag = self.varint()?;
        let number = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
        number.try_into().map_err(|_| Error::corrupt_data())
    }

    #[inline]
    pub(crate) fn flag(&mut self) -> Result<bool> {
        match self.array()? {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err(Error::corrupt_data()),
        }
    }

    #[inline]
    pub(crate) fn bytes(&mut self) -> Result<&'de [u8]> {
        let length = self.unsigned()?;
        self.rest
            .split_off(..length)
            .ok_or_else(Error::corrupt_data)
    }

    #[inline]
    pub(crate) fn text(&mut self) -> Result<&'de str> {
        str::from_utf8(self.bytes()?).map_err(|_| Error::corrupt_data())
    }

    pub(crate) fn character(&mut self) -> Result<char> {
        char::from_u32(self.unsigned()?).ok_or_else(Error::corrupt_data)
    }

    /// Passes a scalar of any kind to a visitor, which checks the range of numbers.
    pub(crate) fn scalar<V: Visitor<'de>>(&mut self, kind: Kind, visitor: V) -> Result<V::Value> {
        match kind {
            Kind::U8 => visitor.visit_u64(u8::from_le_bytes(self.array()?).into()),
            Kind::I8 => visitor.visit_i64(i8::from_le_bytes(self.array()?).into()),
            Kind::U16 | Kind::U32 | Kind::U64 => visitor.visit_u64(self.varint()?),
            Kind::I16 | Kind::I32 | Kind::I64 => visitor.visit_i64(self.signed()?),
            Kind::U128 => visitor.visit_u128(u128::from_le_bytes(self.array()?)),
            Kind::I128 => visitor.visit_i128(i128::from_le_bytes(self.array()?)),
            Kind::F32 => visitor.visit_f32(f32::from_le_bytes(self.array()?)),
            Kind::F64 => visitor.visit_f64(f64::from_le_bytes(self.array()?)),
            Kind::Bool => visitor.visit_bool(self.flag()?),
            Kind::Char => visitor.visit_char(self.character()?),
            Kind::String => {
                let text = self.text()?;
                visitor.visit_borrowed_str(self.garble_if_probed(text))
            }
            Kind::Bytes => visitor.visit_borrowed_bytes(self.bytes()?),
            Kind::Unit => visitor.visit_unit(),
            _ => Err(Error::corrupt_data()),
        }
    }
}

/// The maximum number of zero-length values in a loop. The input's length does not bound such a
/// loop.
pub(crate) const EMPTY_VALUES_MAX: usize = 1 << 24;
/// The number of elements for which memory is reserved before they are read.
pub(crate) const PREALLOCATED_MAX: usize = 1 << 12;
