//! Writes a value and adds its types to the schema.
//!
//! The compact form contains only data, lengths and variants. A value whose structure differs from
//! that of the first value of its type, as with untagged enums or skipped fields, needs the tagged
//! form. In that form, each value begins with its node ID, each member begins with its position
//! plus 1, and a 0 ends each container.

use alloc::vec::Vec;
use core::any::type_name;

use serde::{Serialize, Serializer, ser};

use crate::depth::Depth;
use crate::error::Error;
use crate::graph::{Kind, Schema};
use crate::known_types::{is_hash_table, is_hash_table_iterator};
use crate::writer::{
    KNOWN, Result, SORT_KEY, Writer, exact_length, length_prefixed, needs_tags, varint, zigzag,
};

/// Appends a value. After an error, `out` may contain a part of it.
#[inline]
pub(crate) fn write<T: Serialize>(
    value: &T,
    schema: &mut Schema,
    tagged: bool,
    out: &mut Vec<u8>,
) -> Result {
    let writer = &mut Writer {
        schema,
        tagged,
        out,
    };
    value.serialize(Slot {
        writer,
        node: 0,
        depth: Depth::default(),
    })
}

/// Appends the compact form without consulting the schema, which must describe the whole type.
#[inline]
pub(crate) fn write_known<T: Serialize>(
    value: &T,
    schema: &mut Schema,
    out: &mut Vec<u8>,
) -> Result {
    let writer = &mut Writer {
        schema,
        tagged: false,
        out,
    };
    value.serialize(Slot {
        writer,
        node: KNOWN,
        depth: Depth::default(),
    })
}

/// The serializer of one value.
struct Slot<'a, 'b> {
    writer: &'a mut Writer<'b>,
    node: usize,
    depth: Depth,
}

impl<'a, 'b> Slot<'a, 'b> {
    /// Writes a variant; returns the slot of its contents.
    #[inline]
    fn begin_variant(
        self,
        name: &'static str,
        index: u32,
        rust_type: Option<&'static str>,
    ) -> Result<Self> {
        if self.node == KNOWN {
            return Err(needs_tags());
        }
        let depth = self.depth.deeper()?;
        let writer = self.writer;
        let node = writer.begin(self.node, Kind::Enum, 0)?;
        if node == SORT_KEY {
            varint(writer.out, index.into());
            return Ok(Self {
                writer,
                node,
                depth,
            });
        }
        let (position, node) =
            writer
                .schema
                .find_or_add_member(node, (name, index as usize), rust_type);
        varint(writer.out, position as u64);
        Ok(Self {
            writer,
            node,
            depth,
        })
    }

    #[inline]
    fn begin_container(self, kind: Kind, arity: usize) -> Result<Container<'a, 'b>> {
        Ok(Container {
            node: self.writer.begin(self.node, kind, arity)?,
            writer: self.writer,
            depth: self.depth.deeper()?,
            announced: arity,
            written: 0,
        })
    }

    #[inline]
    fn begin_collection(self, kind: Kind, length: Option<usize>) -> Result<Container<'a, 'b>> {
        let mut container = self.begin_container(kind, 0)?;
        if !container.writer.tagged {
            container.announced = length.ok_or_else(needs_tags)?;
            varint(container.writer.out, container.announced as u64);
        }
        Ok(container)
    }

    /// Writes a collection. In canonical mode, the entries of a hash table are sorted first, so
    /// that they also extend the schema in a fixed order.
    #[inline]
    fn write_collection<I: IntoIterator>(
        self,
        kind: Kind,
        entries: I,
        write_key: impl Fn(&I::Item, Slot<'_, '_>) -> Result,
        write: impl Fn(&mut Container<'a, 'b>, &I::Item) -> Result,
    ) -> Result {
        let entries = entries.into_iter();
        let mut container = self.begin_collection(kind, exact_length(&entries))?;
        if is_hash_table::<I>() && container.writer.schema.is_canonical {
            let entries = Vec::from_iter(entries);
            let order = indices_sorted_by_key(&mut container, entries.len(), &|index, slot| {
                write_key(&entries[index], slot)
            })?;
            for index in order {
                write(&mut container, &entries[index])?;
            }
        } else {
            for entry in entries {
                write(&mut container, &entry)?;
            }
        }
        container.finish()
    }
}

/// The indices of `count` entries, in the order of their sort keys.
fn indices_sorted_by_key(
    container: &mut Container<'_, '_>,
    count: usize,
    write_key: &dyn Fn(usize, Slot<'_, '_>) -> Result,
) -> Result<Vec<usize>> {
    let (mut keys, mut bounds) = (Vec::new(), Vec::from([0]));
    let writer = &mut Writer {
        schema: container.writer.schema,
        tagged: true,
        out: &mut keys,
    };
    for index in 0..count {
        write_key(
            index,
            Slot {
                writer,
                node: SORT_KEY,
                depth: container.depth,
            },
        )?;
        bounds.push(writer.out.len());
    }
    let mut order = Vec::from_iter(0..count);
    order.sort_unstable_by_key(|index| &keys[bounds[*index]..bounds[index + 1]]);
    Ok(order)
}

macro_rules! scalars {
    ($($method:ident($type:ty) $kind:ident $write:expr;)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Result {
            self.writer.begin(self.node, Kind::$kind, 0)?;
            $write(self.writer.out, value.into());
            Ok(())
        }
    )*};
}

macro_rules! fixed_width {
    ($($method:ident($type:ty) $kind:ident;)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Result {
            self.writer.begin(self.node, Kind::$kind, 0)?;
            self.writer.out.extend_from_slice(&value.to_le_bytes());
            Ok(())
        }
    )*};
}

impl<'a, 'b> Serializer for Slot<'a, 'b> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Container<'a, 'b>;
    type SerializeTuple = Container<'a, 'b>;
    type SerializeTupleStruct = Container<'a, 'b>;
    type SerializeTupleVariant = Container<'a, 'b>;
    type SerializeMap = Container<'a, 'b>;
    type SerializeStruct = Container<'a, 'b>;
    type SerializeStructVariant = Container<'a, 'b>;

    scalars! {
        serialize_bool(bool) Bool varint;
        serialize_char(char) Char varint;
        serialize_u16(u16) U16 varint;
        serialize_u32(u32) U32 varint;
        serialize_u64(u64) U64 varint;
        serialize_i16(i16) I16 zigzag;
        serialize_i32(i32) I32 zigzag;
        serialize_i64(i64) I64 zigzag;
        serialize_bytes(&[u8]) Bytes length_prefixed;
    }

    fixed_width! {
        serialize_u8(u8) U8;
        serialize_i8(i8) I8;
        serialize_u128(u128) U128;
        serialize_i128(i128) I128;
        serialize_f32(f32) F32;
        serialize_f64(f64) F64;
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Result {
        self.writer.begin(self.node, Kind::String, 0)?;
        length_prefixed(self.writer.out, value.as_bytes());
        Ok(())
    }

    #[inline]
    fn serialize_none(self) -> Result {
        self.writer.begin(self.node, Kind::Option, 0)?;
        self.writer.out.push(0);
        Ok(())
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        let mut option = self.begin_container(Kind::Option, 0)?;
        // Write the `Some` flag only in the compact form. In the tagged form, the member's position
        // is encoded as the same byte.
        if !option.writer.tagged {
            option.writer.out.push(1);
        }
        option.write(0, None, value)
    }

    #[inline]
    fn serialize_unit(self) -> Result {
        self.writer.begin(self.node, Kind::Unit, 0).map(drop)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result {
        self.serialize_unit()
    }

    #[inline]
    fn serialize_unit_variant(self, _: &'static str, index: u32, name: &'static str) -> Result {
        self.begin_variant(name, index, None)?.serialize_unit()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> Result {
        value.serialize(self.begin_variant(name, index, Some(type_name::<T>()))?)
    }

    #[inline]
    fn serialize_seq(self, length: Option<usize>) -> Result<Container<'a, 'b>> {
        self.begin_collection(Kind::Sequence, length)
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Container<'a, 'b>> {
        // serde announces no length for a struct with `flatten`, and hides the types of its maps.
        self.writer.schema.has_unsorted_map |= length.is_none();
        self.begin_collection(Kind::Map, length)
    }

    #[inline]
    fn serialize_tuple(self, arity: usize) -> Result<Container<'a, 'b>> {
        self.begin_container(Kind::Tuple, arity)
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &'static str, arity: usize) -> Result<Container<'a, 'b>> {
        self.begin_container(Kind::Tuple, arity)
    }

    #[inline]
    fn serialize_struct(self, _: &'static str, arity: usize) -> Result<Container<'a, 'b>> {
        self.begin_container(Kind::Struct, arity)
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        arity: usize,
    ) -> Result<Container<'a, 'b>> {
        self.begin_variant(name, index, None)?
            .begin_container(Kind::Tuple, arity)
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        _: &'static str,
        index: u32,
        name: &'static str,
        arity: usize,
    ) -> Result<Container<'a, 'b>> {
        self.begin_variant(name, index, None)?
            .begin_container(Kind::Struct, arity)
    }

    #[inline]
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result {
        self.write_collection(
            Kind::Sequence,
            elements,
            |element, slot| element.serialize(slot),
            ser::SerializeSeq::serialize_element,
        )
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result {
        self.writer.schema.has_unsorted_map |= is_hash_table_iterator::<I>();
        self.write_collection(
            Kind::Map,
            entries,
            |(key, _), slot| key.serialize(slot),
            |container, (key, value)| ser::SerializeMap::serialize_entry(container, key, value),
        )
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The serializer of the members of a value.
struct Container<'a, 'b> {
    writer: &'a mut Writer<'b>,
    node: usize,
    /// The depth of the members.
    depth: Depth,
    announced: usize,
    written: usize,
}

impl Container<'_, '_> {
    #[inline]
    fn write<T: Serialize + ?Sized>(
        &mut self,
        position: usize,
        name: Option<&'static str>,
        value: &T,
    ) -> Result {
        let writer = &mut *self.writer;
        let node = match self.node {
            KNOWN => KNOWN,
            node => writer.begin_member(node, position, name, type_name::<T>())?,
        };
        value.serialize(Slot {
            writer,
            node,
            depth: self.depth,
        })
    }

    #[inline]
    fn finish(self) -> Result {
        if self.writer.tagged {
            self.writer.out.push(0);
        } else if self.written != self.announced {
            return Err(needs_tags());
        }
        Ok(())
    }
}

macro_rules! containers {
    ($($trait:ident $method:ident($($key:ident)?) $name:expr, $by_position:expr;)*) => {$(
        impl ser::$trait for Container<'_, '_> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn $method<T>(&mut self, $($key: &'static str,)? value: &T) -> Result
            where
                T: Serialize + ?Sized,
            {
                let position = if $by_position { self.written } else { 0 };
                self.written += 1;
                self.write(position, $name, value)
            }

            $(fn skip_field(&mut self, $key: &'static str) -> Result {
                if self.node == KNOWN {
                    return Err(needs_tags());
                }
                if self.node != SORT_KEY {
                    self.writer.schema.record_skipped_field(self.node, $key);
                }
                Ok(())
            })?

            #[inline]
            fn end(self) -> Result {
                self.finish()
            }
        }
    )*};
}

containers! {
    SerializeSeq serialize_element() None, false;
    SerializeTuple serialize_element() None, true;
    SerializeTupleStruct serialize_field() None, true;
    SerializeTupleVariant serialize_field() None, true;
    SerializeStruct serialize_field(name) Some(name), true;
    SerializeStructVariant serialize_field(name) Some(name), true;
}

impl ser::SerializeMap for Container<'_, '_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        self.written += 1;
        self.write(0, None, key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.write(1, None, value)
    }

    fn end(self) -> Result {
        self.finish()
    }
}
