//! Decides whether a value survives encoding and decoding completely unchanged.
//!
//! Only such values are encoded before memory runs out. Comparing serialized forms would not detect
//! the loss of a `#[serde(skip)]` field, so this module inspects the type instead.
//!
//! Numbers and strings are accepted, as are vectors, options and boxes of them. Tuples and structs
//! are accepted if all their members are. A struct must also derive `Deserialize` without custom
//! conversions, and its serialized fields must cover all of its bytes, because apparent padding
//! could hide a skipped field.

use std::any::type_name;
use std::fmt::Error;
use std::marker::PhantomData;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::de::{self, DeserializeSeed, Deserializer, Visitor, value};
use serde::ser::{self, Impossible, Serialize, Serializer};

use crate::data::Data;
use crate::storage::abbreviation::unsupported;

/// Proof that a type's `Deserialize` stores its fields without conversion.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Lossless {
    /// The total number of struct fields in the type, including nested structs.
    fields: usize,
}

impl Lossless {
    pub(crate) fn of<T: Data>() -> Option<Self> {
        // Catch panics, because a custom `Deserialize` may unwrap the tracer's error.
        let traced = catch_unwind(|| trace(PhantomData::<T>).map(|(_, fields)| Self { fields }));
        traced.ok()?.ok()
    }

    /// Returns whether `value` serializes every field directly, without skipping or converting any.
    /// For a derived `Serialize`, the compiler reduces this to a constant.
    #[inline]
    pub(crate) fn holds_for<T: Serialize>(self, value: &T) -> bool {
        stored_fields(value) == self.fields
    }
}

/// Returns whether the named type consists only of primitives and standard types that serialize
/// without loss.
fn is_standard(name: &str) -> bool {
    let known = [
        type_name::<String>(),
        type_name::<Vec<()>>(),
        type_name::<Option<()>>(),
        type_name::<Box<()>>(),
    ];
    name.split(['<', '>', '(', ')', '[', ']', ',', ';', ' '])
        .filter(|path| path.contains("::"))
        .all(|path| {
            known
                .iter()
                .any(|known| known.split('<').next() == Some(path))
        })
}

/// A deserializer that probes a type with dummy values. It fails before a dummy value can reach a
/// user-defined conversion.
struct Tracer {
    /// The type that is being deserialized.
    expected: &'static str,
    /// Set to the number of fields when the type is accepted. An `Ok` result alone proves nothing,
    /// because a custom `Deserialize` may swallow errors.
    accepted: Option<usize>,
}

/// Probes a type. If it is accepted, returns a dummy value and the type's total number of struct
/// fields.
fn trace<'de, S: DeserializeSeed<'de>>(seed: S) -> Result<(S::Value, usize), value::Error> {
    let mut tracer = Tracer {
        expected: type_name::<S::Value>(),
        accepted: None,
    };
    // Serde generates this wrapper type for a field with `deserialize_with`.
    require(!tracer.expected.contains("__DeserializeWith"))?;
    let value = seed.deserialize(&mut tracer)?;
    require(tracer.accepted.is_some())?;
    Ok((value, tracer.accepted.unwrap_or(0)))
}

/// Returns any value of a type, if that needs no user-defined conversion.
pub(crate) fn dummy<'de, S: DeserializeSeed<'de>>(seed: S) -> Result<S::Value, value::Error> {
    let name = type_name::<S::Value>();
    let text = match name.split_once("::") {
        Some(("core", path)) if path.starts_with("option::Option<") => {
            return seed.deserialize(value::UnitDeserializer::new());
        }
        Some(("chrono", _)) if name.ends_with("::NaiveDate") => "1970-01-01",
        Some(("chrono", _)) if name.ends_with("::NaiveTime") => "00:00:00",
        Some(("chrono", _)) if name.ends_with("::NaiveDateTime") => "1970-01-01T00:00:00",
        Some(("chrono", _)) => "1970-01-01T00:00:00Z",
        Some(("rust_decimal", _)) => "0",
        Some(("uuid", _)) => "00000000-0000-0000-0000-000000000000",
        _ => {
            let traced = catch_unwind(AssertUnwindSafe(|| trace(seed)));
            return Ok(traced
                .unwrap_or_else(|_| Err(de::Error::custom("no dummy value")))?
                .0);
        }
    };
    seed.deserialize(value::StrDeserializer::new(text))
}

fn require(condition: bool) -> Result<(), value::Error> {
    if condition {
        Ok(())
    } else {
        Err(de::Error::custom("not lossless"))
    }
}

macro_rules! standard {
    ($($($method:ident)* => $visit:ident $arguments:tt;)*) => {$($(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, value::Error> {
            require(is_standard(self.expected))?;
            self.accepted = Some(0);
            visitor.$visit $arguments
        }
    )*)*};
}

impl<'de> Deserializer<'de> for &mut Tracer {
    type Error = value::Error;

    standard! {
        deserialize_any => visit_u64(0);
        deserialize_bool => visit_bool(false);
        deserialize_char deserialize_string => visit_str(" ");
        deserialize_option deserialize_unit => visit_unit();
        deserialize_seq => visit_seq(value::SeqDeserializer::new(std::iter::empty::<()>()));
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 str bytes byte_buf unit_struct
        newtype_struct tuple_struct map enum identifier ignored_any
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, value::Error> {
        require(self.expected.starts_with(['(', '[']))?;
        let mut members = Members::default();
        let value = visitor.visit_seq(&mut members)?;
        self.accepted = Some(members.nested_fields);
        Ok(value)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, value::Error> {
        require(type_name::<V::Value>() == self.expected && is_derived(type_name::<V>()))?;
        let mut members = Members::default();
        let value = visitor.visit_seq(&mut members)?;
        require(members.count > 0)?;
        self.accepted = Some(members.count + members.nested_fields);
        Ok(value)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Returns whether a visitor's type name looks like the output of `#[derive(Deserialize)]`. If the
/// naming scheme changes, this returns `false`, which is safe.
pub(crate) fn is_derived(visitor: &str) -> bool {
    visitor.contains("Deserialize")
        && visitor.contains(" for ")
        && visitor.contains("::deserialize::__Visitor")
}

/// An endless sequence of dummy elements, which counts how many the visitor reads.
#[derive(Default)]
struct Members {
    count: usize,
    nested_fields: usize,
}

impl<'de> de::SeqAccess<'de> for Members {
    type Error = value::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, value::Error> {
        let (value, fields) = trace(seed)?;
        self.count += 1;
        self.nested_fields += fields;
        Ok(Some(value))
    }
}

/// Counts the struct fields in `value`. A struct is counted only if its serialized fields cover all
/// of its bytes.
#[inline]
fn stored_fields<T: Serialize + ?Sized>(value: &T) -> usize {
    let mut layout = Layout {
        addresses: addresses(value),
        covered: 0,
        fields: 0,
    };
    value.serialize(&mut layout).map_or(0, |()| layout.fields)
}

#[inline]
fn addresses<T: ?Sized>(value: &T) -> Range<usize> {
    let start = std::ptr::from_ref(value).addr();
    start..start + size_of_val(value)
}

/// A serializer that checks the memory layout of one tuple or struct.
struct Layout {
    addresses: Range<usize>,
    /// The total size of the fields visited so far.
    covered: usize,
    fields: usize,
}

impl Serializer for &mut Layout {
    type Ok = ();
    type Error = Error;
    type SerializeTuple = Self;
    type SerializeStruct = Self;

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    #[inline]
    fn serialize_struct(self, _: &str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    unsupported!(serialize_str(&str),);
    unsupported!(others);
}

impl ser::SerializeTuple for &mut Layout {
    type Ok = ();
    type Error = Error;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.fields += stored_fields(value);
        Ok(())
    }

    #[inline]
    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

impl ser::SerializeStruct for &mut Layout {
    type Ok = ();
    type Error = Error;

    #[inline]
    fn serialize_field<T: Serialize + ?Sized>(&mut self, _: &str, value: &T) -> Result<(), Error> {
        // `serialize_with` and `into` pass temporaries, whose addresses are outside the struct.
        let field = addresses(value);
        if field.start < self.addresses.start || field.end > self.addresses.end {
            return Err(Error);
        }
        self.covered += field.len();
        self.fields += 1 + stored_fields(value);
        Ok(())
    }

    #[inline]
    fn end(self) -> Result<(), Error> {
        if self.covered == self.addresses.len() {
            Ok(())
        } else {
            Err(Error)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use serde::{Deserialize, Serialize};

    use super::*;

    fn is_lossless<T: Data + Default>() -> bool {
        Lossless::of::<T>().is_some_and(|lossless| lossless.holds_for(&T::default()))
    }

    /// Tests whether `(u8, Row)` is lossless, where `Row` has a string field and the given field.
    macro_rules! with_field {
        ($(#[$attribute:meta])? $type:ty) => {{
            #[derive(Clone, Default, Serialize, Deserialize)]
            struct Row {
                name: String,
                $(#[$attribute])?
                _field: $type,
            }
            is_lossless::<(u8, Row)>()
        }};
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Pair<T> {
        first: T,
        second: T,
    }

    #[test]
    fn standard_types_and_complete_structs_are_accepted() {
        assert!(is_lossless::<(
            String,
            Box<str>,
            char,
            bool,
            (),
            [f32; 2],
            i128
        )>());
        assert!(with_field!(Option<Vec<(u8, String)>>));
        assert!(with_field!(
            #[serde(rename = "other", default)]
            usize
        ));
        assert!(with_field!(Pair<String>));
    }

    #[test]
    fn hidden_fields_and_conversions_are_refused() {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct InPadding {
            number: u32,
            #[serde(skip)]
            _flag: bool,
            small: u8,
        }

        #[derive(Clone, Default, Serialize)]
        struct Lenient(u64);

        impl<'de> Deserialize<'de> for Lenient {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Ok(Self(u64::deserialize(from).unwrap_or(0).min(9)))
            }
        }

        assert!(!with_field!(
            #[serde(skip)]
            u64
        ));
        assert!(!with_field!(
            #[serde(skip_deserializing)]
            u64
        ));
        assert!(!with_field!(
            #[serde(deserialize_with = "u64::deserialize")]
            u64
        ));
        assert!(!with_field!(
            #[serde(serialize_with = "u64::serialize")]
            u64
        ));
        assert!(!with_field!(
            #[serde(skip_serializing_if = "String::is_empty")]
            String
        ));
        assert!(!with_field!(InPadding));
        assert!(!with_field!(Vec<InPadding>));
        assert!(!with_field!(Box<InPadding>));
        assert!(!with_field!(Lenient));
        // A round trip would change the iteration order.
        assert!(!with_field!(HashSet<u64>));
    }
}
