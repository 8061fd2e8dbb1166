//! Reads postcard's encoding. Unlike postcard's deserializer, this one lets a program convert
//! text, and has short paths for small numbers and ASCII.

use core::convert::Infallible;
use core::marker::PhantomData;

use ascii::AsciiStr;
use postcard::{DeserializerError, UnexpectedEnd};
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer};

use crate::FormatError;
use crate::depth::Depth;

type Error = DeserializerError<UnexpectedEnd, Infallible>;
type Result<T> = core::result::Result<T, Error>;

/// How [`take_positional_with`] reads types that write themselves as text, such as decimals. The
/// implementation for `()` has postcard's behaviour.
pub trait TextTypes {
    /// Returns whether the visitor `V`, which asks for a value of any type, always finds text.
    #[must_use]
    fn is_text<V>() -> bool {
        false
    }

    /// Converts text for a visitor that does not ask to own it.
    ///
    /// # Errors
    ///
    /// If the text is no value of the visitor's type.
    #[inline]
    fn visit<'de, V: Visitor<'de>, E: de::Error>(
        text: &'de str,
        visitor: V,
    ) -> core::result::Result<V::Value, E> {
        visitor.visit_borrowed_str(text)
    }
}

impl TextTypes for () {}

/// Like [`take_positional`](crate::take_positional), but `X` converts the text.
///
/// # Errors
///
/// Bytes that are no such value, or one that is nested too deeply; `rest` is then unchanged.
#[inline(always)]
pub fn take_positional_with<T: DeserializeOwned, X: TextTypes>(
    rest: &mut &[u8],
) -> core::result::Result<T, FormatError> {
    let mut reader = Reader::<X> {
        rest,
        depth: Depth::default(),
        text_types: PhantomData,
    };
    let value = T::deserialize(&mut reader).map_err(|_| FormatError::Form)?;
    *rest = reader.rest;
    Ok(value)
}

struct Reader<'de, X> {
    rest: &'de [u8],
    depth: Depth,
    text_types: PhantomData<X>,
}

impl<'de, X> Reader<'de, X> {
    /// Reads the members of a value.
    #[inline(always)]
    fn nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let outer = self.depth;
        self.depth = outer
            .deeper()
            .map_err(|_| <Error as de::Error>::custom("too deep"))?;
        let value = read(self);
        self.depth = outer;
        value
    }

    #[inline]
    fn scalar<T: Deserialize<'de>>(&mut self) -> Result<T> {
        let value;
        (value, self.rest) = postcard::take_from_bytes(self.rest)?;
        Ok(value)
    }

    #[inline(always)]
    fn unsigned(&mut self) -> Result<u64> {
        let mut number = 0;
        for (index, byte) in self.rest.iter().take(MAX_VARINT_BYTES - 1).enumerate() {
            number |= u64::from(byte & 0x7f) << (7 * index);
            if *byte < 0x80 {
                self.rest = &self.rest[index + 1..];
                return Ok(number);
            }
        }
        self.rare_scalar()
    }

    #[inline(never)]
    fn rare_scalar<T: Deserialize<'de>>(&mut self) -> Result<T> {
        self.scalar()
    }

    #[inline(always)]
    fn text(&mut self) -> Result<&'de str> {
        // For a short text, this is several times as fast as the validation of UTF-8.
        if let [length @ ..0x80, rest @ ..] = self.rest
            && let Some((bytes, rest)) = rest.split_at_checked((*length).into())
            && let Ok(text) = AsciiStr::from_ascii(bytes)
        {
            self.rest = rest;
            return Ok(text.as_str());
        }
        self.rare_scalar()
    }
}

/// Only a number of this length can overflow 64 bits.
const MAX_VARINT_BYTES: usize = 10;

type Name = &'static str;

macro_rules! methods {
    (scalars $($method:ident $visit:ident)*) => {
        methods! { self, visitor; $($method() => visitor.$visit(self.scalar()?);)* }
    };
    ($self:ident, $visitor:ident; $($method:ident($($name:tt: $type:ty),*) => $body:expr;)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>($self, $($name: $type,)* $visitor: V) -> Result<V::Value> {
            $body
        }
    )*};
}

impl<'de, X: TextTypes> Deserializer<'de> for &mut Reader<'de, X> {
    type Error = Error;

    methods! { scalars
        deserialize_i8 visit_i8 deserialize_i16 visit_i16 deserialize_i32 visit_i32
        deserialize_i64 visit_i64 deserialize_i128 visit_i128
        deserialize_u8 visit_u8 deserialize_u16 visit_u16 deserialize_u32 visit_u32
        deserialize_u128 visit_u128 deserialize_f32 visit_f32 deserialize_f64 visit_f64
        deserialize_bool visit_bool deserialize_char visit_char
        deserialize_bytes visit_borrowed_bytes deserialize_byte_buf visit_borrowed_bytes
    }

    serde::forward_to_deserialize_any! { identifier ignored_any }

    methods! { self, visitor;
        deserialize_any() => if X::is_text::<V>() {
            self.deserialize_str(visitor)
        } else {
            Err(Error::UnsupportedDeserAny)
        };
        deserialize_u64() => visitor.visit_u64(self.unsigned()?);
        deserialize_str() => X::visit(self.text()?, visitor);
        deserialize_string() => visitor.visit_borrowed_str(self.text()?);
        deserialize_unit() => visitor.visit_unit();
        deserialize_option() => if self.scalar()? {
            self.nested(|this| visitor.visit_some(this))
        } else {
            visitor.visit_none()
        };
        deserialize_unit_struct(_: Name) => visitor.visit_unit();
        deserialize_newtype_struct(_: Name) => visitor.visit_newtype_struct(self);
        deserialize_seq() => self.nested(|this| visitor.visit_seq(Members(this.scalar()?, this)));
        deserialize_map() => self.nested(|this| visitor.visit_map(Members(this.scalar()?, this)));
        deserialize_tuple(count: usize) =>
            self.nested(|this| visitor.visit_seq(Members(count, this)));
        deserialize_tuple_struct(_: Name, count: usize) => self.deserialize_tuple(count, visitor);
        deserialize_struct(_: Name, names: &[Name]) => self.deserialize_tuple(names.len(), visitor);
        deserialize_enum(_: Name, _: &[Name]) => self.nested(|this| visitor.visit_enum(this));
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de, X: TextTypes> de::EnumAccess<'de> for &mut Reader<'de, X> {
    type Error = Error;
    type Variant = Self;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        let index = self.scalar::<u32>()?;
        seed.deserialize(index.into_deserializer())
            .map(|variant| (variant, self))
    }
}

impl<'de, X: TextTypes> de::VariantAccess<'de> for &mut Reader<'de, X> {
    type Error = Error;

    #[inline]
    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self)
    }

    methods! { self, visitor;
        tuple_variant(count: usize) => self.deserialize_tuple(count, visitor);
        struct_variant(names: &[Name]) => self.deserialize_tuple(names.len(), visitor);
    }
}

/// The number of a container's unread members, and their reader.
struct Members<'a, 'de, X>(usize, &'a mut Reader<'de, X>);

impl<'de, X: TextTypes> de::SeqAccess<'de> for Members<'_, 'de, X> {
    type Error = Error;

    #[inline(always)]
    fn next_element<T: Deserialize<'de>>(&mut self) -> Result<Option<T>> {
        self.next_element_seed(PhantomData)
    }

    #[inline(always)]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.0 == 0 {
            return Ok(None);
        }
        self.0 -= 1;
        seed.deserialize(&mut *self.1).map(Some)
    }

    /// The count may be damaged, and a visitor may allocate that much.
    #[inline]
    fn size_hint(&self) -> Option<usize> {
        (self.0 <= self.1.rest.len()).then_some(self.0)
    }
}

impl<'de, X: TextTypes> de::MapAccess<'de> for Members<'_, 'de, X> {
    type Error = Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.1)
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        de::SeqAccess::size_hint(self)
    }
}
