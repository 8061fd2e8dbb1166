//! Records a value as tokens, if it contains a kind of struct that no earlier value had.

use std::any::type_name;
use std::fmt::{Display, Error};

use serde::ser::{self, Serialize, Serializer};

use crate::storage::size::is_formatted_scalar;

type Name = &'static str;
type Result<T = ()> = std::result::Result<T, Error>;

/// Beyond this many tokens, a collection keeps only the members that have a new kind of struct.
const TOKENS_MAX: usize = 4096;

pub(super) enum Token {
    Bool(bool),
    Signed(i128),
    Unsigned(u128),
    Float(f64),
    Text(String),
    Bytes(Vec<u8>),
    Unit,
    /// Precedes the content of an `Option`.
    Some,
    /// Precedes the content of a variant.
    Variant(u32),
    /// Starts a sequence or a tuple.
    Seq,
    /// Starts a map or a struct.
    Map,
    End,
    /// Stands for the value of a field that `skip_serializing_if` omits.
    Omitted,
}

#[derive(Default)]
pub(super) struct Recorder {
    /// The types that have been serialized as structs, or as variants with fields.
    structs: Vec<Name>,
    /// The type that is being serialized.
    current: Name,
    /// `None` while a value is only searched for structs.
    tokens: Option<Vec<Token>>,
    /// Whether a `DateTime` had an offset that its text would round.
    pub(super) has_offset_seconds: bool,
    ignores_structs: bool,
    is_for_text: bool,
}

impl Recorder {
    #[inline]
    pub(super) fn finds_offset_seconds(value: &impl Serialize, is_for_text: bool) -> bool {
        let mut recorder = Self {
            ignores_structs: true,
            is_for_text,
            ..Self::default()
        };
        let _ = recorder.visit(value);
        recorder.has_offset_seconds
    }

    #[inline]
    pub(super) fn record_if_new(&mut self, value: &impl Serialize) -> Option<Vec<Token>> {
        let known = self.structs.len();
        // An error is reported when the value is encoded.
        let _ = self.visit(value);
        if self.structs.len() == known {
            return None;
        }
        self.structs.truncate(known);
        self.tokens = Some(Vec::new());
        let _ = self.visit(value);
        self.tokens.take()
    }

    #[inline]
    fn visit<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        if let Some(time) =
            known_types::downcast_element::<chrono::DateTime<chrono::FixedOffset>, T>(value)
        {
            self.has_offset_seconds |= time.offset().local_minus_utc() % 60 != 0;
        }
        if is_formatted_scalar::<T>() && self.tokens.is_none() {
            return Ok(());
        }
        self.current = type_name::<T>();
        value.serialize(self)
    }

    #[inline]
    fn push(&mut self, token: impl FnOnce() -> Token) -> &mut Self {
        if let Some(tokens) = &mut self.tokens {
            tokens.push(token());
        }
        self
    }

    #[inline]
    fn note_struct(&mut self) -> &mut Self {
        // If one name has two addresses, its type is only examined twice.
        if !self.ignores_structs
            && !self
                .structs
                .iter()
                .any(|name| std::ptr::eq(*name, self.current))
        {
            self.structs.push(self.current);
        }
        self
    }

    #[inline]
    fn member(&mut self, visit: impl FnOnce(&mut Self) -> Result) -> Result {
        let (known, start) = (self.structs.len(), self.tokens.as_ref().map_or(0, Vec::len));
        visit(self)?;
        if let Some(tokens) = &mut self.tokens
            && start > TOKENS_MAX
            && self.structs.len() == known
        {
            tokens.truncate(start);
        }
        Ok(())
    }
}

macro_rules! scalars {
    ($($token:ident: $($method:ident($type:ty))*;)*) => {$($(
        #[inline]
        fn $method(self, value: $type) -> Result {
            self.push(|| Token::$token(value.into()));
            Ok(())
        }
    )*)*};
}

macro_rules! methods {
    ($self:ident; $(
        $method:ident$(<$value:ident>)?($($name:tt: $type:ty),*) => $body:expr;
    )*) => {$(
        #[inline]
        fn $method$(<$value: Serialize + ?Sized>)?($self, $($name: $type),*) -> Result {
            $body
        }
    )*};
}

macro_rules! containers {
    ($self:ident; $(
        $state:ident $token:ident $method:ident($($name:tt: $type:ty),*) => $start:expr;
    )*) => {$(
        type $state = Self;

        #[inline]
        fn $method($self, $($name: $type),*) -> Result<Self> {
            Ok($start.push(|| Token::$token))
        }
    )*};
}

impl Serializer for &mut Recorder {
    type Ok = ();
    type Error = Error;

    scalars! {
        Bool: serialize_bool(bool);
        Signed: serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
            serialize_i128(i128);
        Unsigned: serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
            serialize_u128(u128);
        Float: serialize_f32(f32) serialize_f64(f64);
        Text: serialize_char(char) serialize_str(&str);
        Bytes: serialize_bytes(&[u8]);
    }

    methods! { self;
        serialize_unit() => {
            self.push(|| Token::Unit);
            Ok(())
        };
        serialize_none() => self.serialize_unit();
        serialize_some<T>(value: &T) => self.push(|| Token::Some).visit(value);
        serialize_unit_struct(_: Name) => self.serialize_unit();
        serialize_newtype_struct<T>(_: Name, value: &T) => self.visit(value);
        serialize_unit_variant(_: Name, index: u32, _: Name) =>
            self.push(|| Token::Variant(index)).serialize_unit();
        serialize_newtype_variant<T>(_: Name, index: u32, _: Name, value: &T) =>
            self.push(|| Token::Variant(index)).visit(value);
    }

    containers! { self;
        SerializeSeq Seq serialize_seq(_: Option<usize>) => self;
        SerializeMap Map serialize_map(_: Option<usize>) => self;
        SerializeTuple Seq serialize_tuple(_: usize) => self;
        SerializeTupleStruct Seq serialize_tuple_struct(_: Name, _: usize) => self.note_struct();
        SerializeStruct Map serialize_struct(_: Name, _: usize) => self.note_struct();
        SerializeTupleVariant Seq serialize_tuple_variant(_: Name, index: u32, _: Name, _: usize) =>
            self.note_struct().push(|| Token::Variant(index));
        SerializeStructVariant Map serialize_struct_variant(_: Name, index: u32, _: Name, _: usize)
            => self.note_struct().push(|| Token::Variant(index));
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result {
        self.push(|| Token::Text(value.to_string()));
        Ok(())
    }

    fn is_human_readable(&self) -> bool {
        self.is_for_text
    }
}

macro_rules! members {
    ($self:ident; $($state:ident {
        $($method:ident<$($value:ident),*>($($name:ident: $type:ty),*) => $body:expr;)*
    })*) => {$(
        impl ser::$state for &mut Recorder {
            type Ok = ();
            type Error = Error;

            $(#[inline]
            fn $method<$($value: Serialize + ?Sized),*>(&mut $self, $($name: $type),*) -> Result {
                $body
            })*

            #[inline]
            fn end(self) -> Result {
                self.push(|| Token::End);
                Ok(())
            }
        }
    )*};
}

members! { self;
    SerializeSeq { serialize_element<T>(value: &T) => self.member(|to| to.visit(value)); }
    SerializeTuple { serialize_element<T>(value: &T) => self.visit(value); }
    SerializeTupleStruct { serialize_field<T>(value: &T) => self.visit(value); }
    SerializeTupleVariant { serialize_field<T>(value: &T) => self.visit(value); }
    SerializeMap {
        serialize_key<T>(key: &T) => self.visit(key);
        serialize_value<T>(value: &T) => self.visit(value);
        serialize_entry<K, V>(key: &K, value: &V) =>
            self.member(|to| to.visit(key).and_then(|()| to.visit(value)));
    }
    SerializeStruct {
        serialize_field<T>(name: Name, value: &T) =>
            self.serialize_str(name).and_then(|()| self.visit(value));
        skip_field<>(name: Name) => {
            self.push(|| Token::Text(name.into())).push(|| Token::Omitted);
            Ok(())
        };
    }
    SerializeStructVariant {
        serialize_field<T>(name: Name, value: &T) =>
            self.serialize_str(name).and_then(|()| self.visit(value));
    }
}
