//! Writes postcard's encoding. Unlike postcard's serializer, this one sorts hash tables, refuses
//! skipped fields, and reports which values reach a new part of their type.

pub(crate) mod read;

use alloc::vec::Vec;
use core::fmt::Error as NeedsSchema;

use serde::{Serialize, Serializer, ser};

use crate::depth::Depth;
use crate::known_types::is_hash_table;
use crate::writer::{exact_length, length_prefixed, varint, zigzag};

type Result<T = ()> = core::result::Result<T, NeedsSchema>;

/// Tracks which branches of a type have been verified. A branch is an optional part of the type,
/// such as an enum variant, and is identified by a hash of its path from the root. Derived serde
/// implementations treat all values of a branch alike, so a branch is verified once one of its
/// values has been read back.
pub(crate) struct Branches {
    /// Whether the type is built only from standard library types, which always deserialize to the
    /// same value.
    is_standard: bool,
    is_root_verified: bool,
    /// The hashes of the verified branches, sorted.
    verified: Vec<u64>,
    /// The branches of the current value that are not verified yet.
    pending: Vec<u64>,
}

impl Branches {
    pub(crate) fn new(type_name: &str) -> Self {
        let is_standard = type_name
            .split(['<', '(', '[', ' '])
            .filter_map(|path| path.split_once("::"))
            .all(|(root, _)| matches!(root, "alloc" | "core" | "std"));
        Self {
            is_standard,
            is_root_verified: is_standard,
            verified: Vec::new(),
            pending: Vec::new(),
        }
    }

    #[inline]
    pub(crate) fn are_verified(&self) -> bool {
        self.is_root_verified && self.pending.is_empty()
    }

    pub(crate) fn mark_pending_verified(&mut self) {
        self.is_root_verified = true;
        for path in self.pending.drain(..) {
            if self.verified.len() < BRANCHES_MAX
                && let Err(position) = self.verified.binary_search(&path)
            {
                self.verified.insert(position, path);
            }
        }
    }

    pub(crate) fn discard_pending(&mut self) {
        self.pending.clear();
    }

    fn add_pending_if_unverified(&mut self, path: u64) {
        if self.verified.binary_search(&path).is_err() && self.pending.len() < BRANCHES_MAX {
            self.pending.push(path);
        }
    }
}

/// Appends a value. After an error, `out` may contain a part of it.
#[inline]
pub(crate) fn write<T: Serialize>(value: &T, branches: &mut Branches, out: &mut Vec<u8>) -> Result {
    value.serialize(Slot {
        out,
        branches,
        path: 1,
        depth: Depth::default(),
    })
}

/// The serializer of one value.
struct Slot<'a> {
    out: &'a mut Vec<u8>,
    branches: &'a mut Branches,
    path: u64,
    depth: Depth,
}

impl<'a> Slot<'a> {
    #[inline]
    fn child(&mut self, position: usize) -> Slot<'_> {
        let path =
            (self.path.rotate_left(23) ^ position as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Slot {
            out: self.out,
            branches: self.branches,
            path,
            depth: self.depth,
        }
    }

    #[inline]
    fn enter_branch(mut self, choice: usize) -> Self {
        self.path = self.child(choice).path;
        if !self.branches.is_standard {
            self.branches.add_pending_if_unverified(self.path);
        }
        self
    }

    /// The serializer with a schema, which is tried next, names the cause of a failure.
    #[inline]
    fn nested(mut self) -> Result<Self> {
        self.depth = self.depth.deeper().map_err(|_| NeedsSchema)?;
        Ok(self)
    }

    #[inline]
    fn begin_variant(self, index: u32) -> Result<Self> {
        varint(self.out, index.into());
        self.enter_branch(index as usize).nested()
    }

    #[inline]
    fn begin_container(self, announced: usize) -> Result<Container<'a>> {
        Ok(Container {
            slot: self.nested()?,
            announced,
            written: 0,
        })
    }

    /// Writes a collection. If it is a hash table, the entries are sorted by their encoded bytes.
    #[inline]
    fn write_collection<I: IntoIterator>(
        self,
        entries: I,
        write: impl Fn(&mut Container<'a>, I::Item) -> Result,
    ) -> Result {
        let entries = entries.into_iter();
        let mut container = self.serialize_seq(exact_length(&entries))?;
        let (sorts, mut starts) = (is_hash_table::<I>(), Vec::new());
        for entry in entries {
            if sorts {
                starts.push(container.slot.out.len());
            }
            write(&mut container, entry)?;
        }
        if starts.len() > 1 {
            sort_entries(container.slot.out, &starts);
        }
        ser::SerializeSeq::end(container)
    }
}

fn sort_entries(out: &mut Vec<u8>, starts: &[usize]) {
    let unsorted = out.split_off(starts[0]);
    let (mut rest, mut entries) = (&unsorted[..], Vec::with_capacity(starts.len()));
    for start in starts.iter().rev() {
        entries.extend(rest.split_off(start - starts[0]..));
    }
    entries.sort_unstable();
    entries
        .iter()
        .for_each(|entry| out.extend_from_slice(entry));
}

fn write_varint_u128(out: &mut Vec<u8>, mut number: u128) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

macro_rules! scalars {
    ($out:ident $value:ident; $($method:ident($type:ty) $write:expr;)*) => {$(
        #[inline]
        fn $method(self, $value: $type) -> Result {
            let $out = self.out;
            $write;
            Ok(())
        }
    )*};
}

impl<'a> Serializer for Slot<'a> {
    type Ok = ();
    type Error = NeedsSchema;
    type SerializeSeq = Container<'a>;
    type SerializeTuple = Container<'a>;
    type SerializeTupleStruct = Container<'a>;
    type SerializeTupleVariant = Container<'a>;
    type SerializeMap = Container<'a>;
    type SerializeStruct = Container<'a>;
    type SerializeStructVariant = Container<'a>;

    scalars! {
        out value;
        serialize_bool(bool) out.push(value.into());
        serialize_u8(u8) out.push(value);
        serialize_u16(u16) varint(out, value.into());
        serialize_u32(u32) varint(out, value.into());
        serialize_u64(u64) varint(out, value);
        serialize_u128(u128) write_varint_u128(out, value);
        serialize_i8(i8) out.push(value.cast_unsigned());
        serialize_i16(i16) zigzag(out, value.into());
        serialize_i32(i32) zigzag(out, value.into());
        serialize_i64(i64) zigzag(out, value);
        serialize_i128(i128)
            write_varint_u128(out, ((value << 1) ^ (value >> 127)).cast_unsigned());
        serialize_f32(f32) out.extend_from_slice(&value.to_le_bytes());
        serialize_f64(f64) out.extend_from_slice(&value.to_le_bytes());
        serialize_char(char) length_prefixed(out, value.encode_utf8(&mut [0; 4]).as_bytes());
        serialize_str(&str) length_prefixed(out, value.as_bytes());
        serialize_bytes(&[u8]) length_prefixed(out, value);
    }

    #[inline]
    fn serialize_none(self) -> Result {
        self.begin_variant(0)?.serialize_unit()
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        value.serialize(self.begin_variant(1)?)
    }

    #[inline]
    fn serialize_unit(self) -> Result {
        Ok(())
    }

    #[inline]
    fn serialize_unit_struct(self, _: &str) -> Result {
        Ok(())
    }

    #[inline]
    fn serialize_unit_variant(self, _: &str, index: u32, _: &str) -> Result {
        self.begin_variant(index)?.serialize_unit()
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result {
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_variant<T>(self, _: &str, index: u32, _: &str, value: &T) -> Result
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self.begin_variant(index)?)
    }

    #[inline]
    fn serialize_seq(self, length: Option<usize>) -> Result<Container<'a>> {
        let length = length.ok_or(NeedsSchema)?;
        varint(self.out, length as u64);
        self.enter_branch(length.min(1)).begin_container(length)
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Container<'a>> {
        self.serialize_seq(length)
    }

    #[inline]
    fn serialize_tuple(self, arity: usize) -> Result<Container<'a>> {
        self.begin_container(arity)
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &str, arity: usize) -> Result<Container<'a>> {
        // Record the arity as a branch, because it is the only sign that a field of a tuple struct
        // was skipped.
        self.enter_branch(arity).begin_container(arity)
    }

    #[inline]
    fn serialize_struct(self, _: &str, arity: usize) -> Result<Container<'a>> {
        self.begin_container(arity)
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        _: &str,
        index: u32,
        _: &str,
        arity: usize,
    ) -> Result<Container<'a>> {
        self.begin_variant(index)?.serialize_tuple_struct("", arity)
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        _: &str,
        index: u32,
        _: &str,
        arity: usize,
    ) -> Result<Container<'a>> {
        self.begin_variant(index)?.begin_container(arity)
    }

    #[inline]
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result {
        self.write_collection(elements, |container, element| {
            ser::SerializeSeq::serialize_element(container, &element)
        })
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result {
        self.write_collection(entries, |container, (key, value)| {
            ser::SerializeMap::serialize_entry(container, &key, &value)
        })
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The serializer of the members of a value.
struct Container<'a> {
    slot: Slot<'a>,
    announced: usize,
    written: usize,
}

macro_rules! containers {
    ($($trait:ident $method:ident($($name:ident)?) $by_position:expr;)*) => {$(
        impl ser::$trait for Container<'_> {
            type Ok = ();
            type Error = NeedsSchema;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &str,)? value: &T) -> Result {
                self.written += 1;
                value.serialize(self.slot.child(if $by_position { self.written } else { 0 }))
            }

            $(fn skip_field(&mut self, $name: &str) -> Result {
                Err(NeedsSchema)
            })?

            #[inline]
            fn end(self) -> Result {
                if self.written == self.announced { Ok(()) } else { Err(NeedsSchema) }
            }
        }
    )*};
}

containers! {
    SerializeSeq serialize_element() false;
    SerializeTuple serialize_element() true;
    SerializeTupleStruct serialize_field() true;
    SerializeTupleVariant serialize_field() true;
    SerializeStruct serialize_field(_name) true;
    SerializeStructVariant serialize_field(_name) true;
}

impl ser::SerializeMap for Container<'_> {
    type Ok = ();
    type Error = NeedsSchema;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        ser::SerializeSeq::serialize_element(self, key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        value.serialize(self.slot.child(1))
    }

    fn end(self) -> Result {
        ser::SerializeSeq::end(self)
    }
}

/// The maximum number of remembered branches, since a recursive type has unlimited paths. Values
/// with further branches are always read back.
const BRANCHES_MAX: usize = 1 << 10;
