//! Finds out how much of a value its `Serialize` shows.
//!
//! Standard types and derived rows show everything. Any other struct does if it serializes its
//! fields in place and they cover all of its bytes. Padding could hide a skipped field, and a
//! conversion could drop anything.

use std::any::type_name;
use std::fmt::{Display, Error};
use std::ops::Range;

use serde::ser::{self, Serialize, Serializer};

type Name = &'static str;
type Result<T = ()> = std::result::Result<T, Error>;

/// What one value consists of.
#[derive(Default)]
pub(super) struct Survey {
    /// Whether it has a type that is neither standard nor a derived row.
    pub(super) has_plain_type: bool,
    /// The number of fields that such types serialize in place.
    pub(super) plain_fields: usize,
    /// Whether such a type serializes anything else.
    pub(super) has_conversion: bool,
    /// A type that may hold more than it serializes.
    pub(super) opaque_type: Option<Name>,
    /// Whether it has a standard type that is slow to encode, or whose order would change.
    pub(super) is_costly: bool,
}

impl Survey {
    #[inline]
    pub(super) fn of<T: Serialize>(value: &T) -> Self {
        let mut survey = Self::default();
        survey.visit(value);
        survey
    }

    #[inline]
    fn visit<T: Serialize + ?Sized>(&mut self, value: &T) {
        // A collection serializes references to its elements.
        let name = type_name::<T>();
        let name = name.strip_prefix('&').unwrap_or(name);
        let class = Class::of(name);
        self.is_costly |= matches!(class, Class::CostlyScalar | Class::Collection);
        if matches!(class, Class::Scalar | Class::CostlyScalar) {
            return;
        }
        let node = Node {
            survey: self,
            name,
            is_standard: class != Class::Other,
            addresses: addresses(value),
            covered: 0,
        };
        if value.serialize(node).is_err() {
            self.has_plain_type = true;
            self.has_conversion = true;
            self.opaque_type.get_or_insert(name);
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Class {
    Scalar,
    CostlyScalar,
    /// A standard type that serializes all its members, each with its own type.
    Container,
    /// Like `Container`, but costly.
    Collection,
    Other,
}

impl Class {
    /// An optimized build reduces this to a constant, except for the rarer standard types.
    #[inline(always)]
    fn of(name: Name) -> Self {
        macro_rules! starts_with {
            ($($prefix:literal)|*) => { $(name.starts_with($prefix))||* };
        }
        let is_integer = matches!(name, "i8" | "i16" | "i32" | "i64" | "i128" | "isize")
            || matches!(name, "u8" | "u16" | "u32" | "u64" | "u128" | "usize");
        let is_other_primitive = matches!(name, "f32" | "f64" | "bool" | "char");
        if is_integer || is_other_primitive || name == type_name::<String>() {
            Self::Scalar
        } else if starts_with!("(" | "[" | "core::option::" | "core::result::" | "alloc::vec::") {
            Self::Container
        } else if cfg!(feature = "chrono") && name == "chrono::naive::date::NaiveDate" {
            // Blocks have a fast parser for it.
            Self::Scalar
        } else if name == "chrono::datetime::DateTime<chrono::offset::local::Local>" {
            // Its text has a rounded offset, which shows when the value is read back.
            Self::Other
        } else if starts_with!("chrono::" | "rust_decimal::" | "uuid::")
            || starts_with!("serde_bytes::" | "serde_json::")
        {
            Self::CostlyScalar
        } else if starts_with!("alloc::collections::" | "std::collections::") {
            Self::Collection
        } else if starts_with!("rdd::" | "dataflow::") {
            // Users cannot change the types in which this crate and its streams wrap their values.
            Self::Collection
        } else if starts_with!("alloc::" | "core::" | "std::") && has_only_standard_paths(name) {
            Self::CostlyScalar
        } else {
            Self::Other
        }
    }
}

fn has_only_standard_paths(name: &str) -> bool {
    name.split(['<', '(', '[', ' '])
        .filter_map(|path| path.split_once("::"))
        .all(|(root, _)| matches!(root, "alloc" | "core" | "std"))
}

#[inline]
fn addresses<T: ?Sized>(value: &T) -> Range<usize> {
    let start = std::ptr::from_ref(value).addr();
    start..start + size_of_val(value)
}

/// The serializer of one value. It fails if the value has a conversion.
struct Node<'a> {
    survey: &'a mut Survey,
    name: Name,
    is_standard: bool,
    addresses: Range<usize>,
    /// The total size of the fields visited so far.
    covered: usize,
}

impl Node<'_> {
    #[inline]
    fn require_standard(self) -> Result<Self> {
        if self.is_standard {
            Ok(self)
        } else {
            Err(Error)
        }
    }

    #[inline]
    fn member<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        if !self.is_standard {
            // `serialize_with` and `into` pass temporaries, whose addresses are outside the struct.
            let field = addresses(value);
            if field.start < self.addresses.start || field.end > self.addresses.end {
                return Err(Error);
            }
            self.covered += field.len();
            self.survey.plain_fields += 1;
        }
        self.survey.visit(value);
        Ok(())
    }

    #[inline]
    fn only_member<T: Serialize + ?Sized>(mut self, value: &T) -> Result {
        self.member(value)?;
        self.finish()
    }

    #[inline]
    fn finish(self) -> Result {
        if !self.is_standard {
            self.survey.has_plain_type = true;
            if self.covered != self.addresses.len() {
                self.survey.opaque_type.get_or_insert(self.name);
            }
        }
        Ok(())
    }
}

macro_rules! standard_scalars {
    ($($method:ident($($type:ty),*))*) => {$(
        #[inline]
        fn $method(self, $(_: $type),*) -> Result {
            self.require_standard().map(drop)
        }
    )*};
}

macro_rules! standard_containers {
    ($($state:ident $method:ident($($type:ty),*))*) => {$(
        type $state = Self;

        #[inline]
        fn $method(self, $(_: $type),*) -> Result<Self> {
            self.require_standard()
        }
    )*};
}

impl Serializer for Node<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeStruct = Self;
    type SerializeTupleStruct = Self;

    standard_scalars! {
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128) serialize_f32(f32) serialize_f64(f64)
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_none() serialize_unit() serialize_unit_variant(Name, u32, Name)
    }

    standard_containers! {
        SerializeSeq serialize_seq(Option<usize>)
        SerializeMap serialize_map(Option<usize>)
        SerializeTuple serialize_tuple(usize)
        SerializeTupleVariant serialize_tuple_variant(Name, u32, Name, usize)
        SerializeStructVariant serialize_struct_variant(Name, u32, Name, usize)
    }

    #[inline]
    fn serialize_struct(self, _: Name, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_unit_struct(self, _: Name) -> Result {
        self.finish()
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, mark: Name, value: &T) -> Result {
        let boxed = self.name.strip_prefix("alloc::boxed::Box<");
        let content = boxed.and_then(|name| name.strip_suffix('>'));
        let is_derived_row = mark == content.unwrap_or(self.name);
        if is_derived_row {
            return Ok(());
        }
        self.only_member(value)
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        self.require_standard()?.only_member(value)
    }

    #[inline]
    fn serialize_newtype_variant<T>(self, _: Name, _: u32, _: Name, value: &T) -> Result
    where
        T: Serialize + ?Sized,
    {
        self.require_standard()?.only_member(value)
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Result {
        self.require_standard().map(drop)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! members {
    ($($state:ident: $($method:ident($($key:ty)?)),*;)*) => {$(
        impl ser::$state for Node<'_> {
            type Ok = ();
            type Error = Error;

            $(#[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? value: &T) -> Result {
                self.member(value)
            })*

            #[inline]
            fn end(self) -> Result {
                self.finish()
            }
        }
    )*};
}

members! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key(), serialize_value();
    SerializeStruct: serialize_field(Name);
    SerializeStructVariant: serialize_field(Name);
}
