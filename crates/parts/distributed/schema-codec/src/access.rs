//! Passes the members of stored containers and enums to serde's visitors.

use alloc::string::ToString;

use serde::Deserializer;
use serde::de::value::{BorrowedStrDeserializer, UsizeDeserializer};
use serde::de::{DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};

use crate::de::Stored;
use crate::depth::Depth;
use crate::error::Error;
use crate::graph::{Kind, Member, Node};
use crate::reader::{EMPTY_VALUES_MAX, Reader, Result};

/// The members of a sequence, map, tuple or struct. Keys and values of maps count separately.
pub(crate) struct Members<'a, 'de> {
    pub(crate) reader: &'a mut Reader<'de>,
    node: &'de Node,
    /// The depth of the members.
    depth: Depth,
    read: usize,
    /// The number of members; in the tagged form, `usize::MAX` until the end is found.
    count: usize,
    /// The bit mask that converts the count `read` to the position of the current member in the
    /// schema node.
    mask: usize,
    /// The field whose name was read last.
    field: Option<&'de Member>,
}

impl<'a, 'de> Members<'a, 'de> {
    #[inline]
    pub(crate) fn new(reader: &'a mut Reader<'de>, node: &'de Node) -> Result<Self> {
        let (count, mask) = match node.kind {
            _ if reader.tagged => (usize::MAX, 0),
            Kind::Sequence => (reader.unsigned()?, 0),
            Kind::Map => (reader.unsigned::<usize>()?.saturating_mul(2), 1),
            _ => (node.arity, usize::MAX),
        };
        if !reader.tagged && count / 2 > reader.rest.len().max(EMPTY_VALUES_MAX) {
            return Err(Error::corrupt_data());
        }
        reader.is_partial |= count == 0;
        Ok(Self {
            reader,
            node,
            depth: Depth::default(),
            read: 0,
            count,
            mask,
            field: None,
        })
    }

    /// States the depth of the container, for members that are going to be deserialized.
    #[inline]
    pub(crate) fn within(mut self, outer: Depth) -> Result<Self> {
        self.depth = outer.deeper()?;
        Ok(self)
    }

    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<&'de Member>> {
        if self.read == self.count {
            return Ok(None);
        }
        let mut position = self.read & self.mask;
        if self.reader.tagged {
            let Some(tag) = self.reader.tag()?.checked_sub(1) else {
                self.count = self.read;
                return Ok(None);
            };
            position = tag;
        }
        self.read += 1;
        self.node
            .members
            .get(position)
            .map(Some)
            .ok_or_else(Error::corrupt_data)
    }

    #[inline]
    fn deserialize_member<S: DeserializeSeed<'de>>(
        &mut self,
        member: &Member,
        seed: S,
    ) -> Result<S::Value> {
        match seed.deserialize(Stored::new(self.reader, member.node, self.depth)?) {
            Ok(value) => Ok(value),
            Err(error) => Err(add_member_to_error_path(error, self.node, member)),
        }
    }

    #[inline]
    pub(crate) fn finish(mut self) -> Result<()> {
        match self.next()? {
            None => Ok(()),
            Some(_) => Err(Error::new("more elements were written than are read")),
        }
    }
}

#[cold]
fn add_member_to_error_path(error: Error, node: &Node, member: &Member) -> Error {
    match node.kind {
        Kind::Tuple => error.prefix_field_path(&member.index.to_string()),
        _ => error.prefix_field_path(&member.name),
    }
}

impl<'de> SeqAccess<'de> for Members<'_, 'de> {
    type Error = Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        match self.next()? {
            Some(member) => self.deserialize_member(member, seed).map(Some),
            None => Ok(None),
        }
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        Some(self.count - self.read).filter(|left| *left <= self.reader.rest.len())
    }
}

impl<'de> MapAccess<'de> for Members<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let Some(member) = self.next()? else {
            return Ok(None);
        };
        if self.node.kind == Kind::Map {
            return self.deserialize_member(member, seed).map(Some);
        }
        self.field = Some(member);
        identifier(&member.name, seed).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        let member = match self.field.take() {
            Some(field) => field,
            None => self.next()?.ok_or_else(Error::corrupt_data)?,
        };
        self.deserialize_member(member, seed)
    }

    fn size_hint(&self) -> Option<usize> {
        SeqAccess::size_hint(self)
            .filter(|_| self.node.kind == Kind::Map)
            .map(|left| left / 2)
    }
}

#[inline]
fn identifier<'de, S: DeserializeSeed<'de>>(name: &'de str, seed: S) -> Result<S::Value> {
    seed.deserialize(BorrowedStrDeserializer::new(name))
}

/// A stored variant, which the program's enum finds by name.
pub(crate) struct Variant<'a, 'de> {
    pub(crate) name: &'de str,
    /// If set, the variant is looked up by this index instead of by name.
    pub(crate) index: Option<usize>,
    pub(crate) contents: Stored<'a, 'de>,
}

impl<'a, 'de> Variant<'a, 'de> {
    #[inline]
    pub(crate) fn new(
        reader: &'a mut Reader<'de>,
        member: &'de Member,
        outer: Depth,
    ) -> Result<Self> {
        Ok(Self {
            name: reader.garble_if_probed(&member.name),
            index: None,
            contents: Stored::new(reader, member.node, outer.deeper()?)?,
        })
    }

    pub(crate) fn into_entry(self) -> VariantEntry<'a, 'de> {
        VariantEntry(Some(self))
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        let variant = match self.index {
            Some(index) => seed.deserialize(UsizeDeserializer::new(index)),
            None => identifier(self.name, seed),
        };
        Ok((variant?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    #[inline]
    fn unit_variant(self) -> Result<()> {
        let result = self.contents.expect_kind(Kind::Unit);
        result.map_err(|error| error.prefix_field_path(self.name))
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        let result = seed.deserialize(self.contents);
        result.map_err(|error| error.prefix_field_path(self.name))
    }

    fn tuple_variant<V: Visitor<'de>>(self, arity: usize, visitor: V) -> Result<V::Value> {
        let result = self.contents.deserialize_tuple(arity, visitor);
        result.map_err(|error| error.prefix_field_path(self.name))
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let result = self.contents.deserialize_struct("", fields, visitor);
        result.map_err(|error| error.prefix_field_path(self.name))
    }
}

/// A variant as a map from its name to its contents.
pub(crate) struct VariantEntry<'a, 'de>(Option<Variant<'a, 'de>>);

impl<'de> MapAccess<'de> for VariantEntry<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let variant = self.0.as_ref();
        variant
            .map(|variant| identifier(variant.name, seed))
            .transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        let variant = self.0.take().ok_or_else(Error::corrupt_data)?;
        variant.newtype_variant_seed(seed)
    }
}
