//! Text, bytes and what files store like them, as rows.

use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use rdd_types::{Label, Text, TextArena};
use serde_bytes::ByteBuf;

use crate::row::access::{ColumnSource, direct_or_converted, scalar};
use crate::row::encoding::{Decoder, push_bytes};
use crate::row::schema::Leaf;
use crate::row::value::Value;
use crate::row::{Row, allocation_bytes, prefetch_at};

/// Implements what all types of text have in common. `$make` builds one from a `&str`.
macro_rules! text {
    ($leaf:expr, $make:expr) => {
        scalar!(
            $leaf,
            |value| value.to_text(&mut Vec::new()).map($make),
            |own| Value::Text(own)
        );

        #[inline(always)]
        fn encode(&self, out: &mut Vec<u8>) {
            push_bytes(self.as_bytes(), out);
        }

        #[inline(always)]
        fn decode(input: &mut Decoder<'_>) -> Option<Self> {
            input.text().map($make)
        }

        #[inline(always)]
        fn prefetch(&self) {
            prefetch_at::<str>(self);
        }
    };
}

macro_rules! allocated_texts {
    ($($type:ty: $capacity:expr;)*) => {$(
        impl Row for $type {
            const ALLOCATES: bool = true;

            text!(Leaf::Text, Self::from);

            #[inline(always)]
            fn heap_bytes(&self) -> usize {
                allocation_bytes($capacity(self))
            }

            #[inline(always)]
            fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
                let direct = column.strs().map(|strs| move |row| Self::from(strs(row)));
                direct_or_converted(column, direct)
            }
        }
    )*};
}

allocated_texts! {
    String: String::capacity;
    Box<str>: str::len;
    Arc<str>: str::len;
}

impl Row for Text {
    const SHARES_TEXT: bool = true;

    text!(Leaf::Text, Self::transient);

    #[inline(always)]
    fn heap_bytes(&self) -> usize {
        Self::heap_bytes(self)
    }

    #[inline(always)]
    fn compact(&mut self, arena: &mut TextArena) {
        arena.compact(self);
    }

    #[inline(always)]
    fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
        direct_or_converted(column, column.texts())
    }
}

/// Implements `Row::read_column` for a type that is converted once for each distinct text.
#[inline(always)]
fn read_dictionary<'a, T: Row>(
    column: impl ColumnSource<'a>,
    convert: fn(&str) -> Option<T>,
) -> Option<impl Fn(usize) -> T> {
    let direct = column.dictionary(convert).map(|dictionary| {
        move |row: usize| dictionary.values[dictionary.codes[row].cast_unsigned() as usize].clone()
    });
    direct_or_converted(column, direct)
}

impl Row for Label {
    const SHARES_TEXT: bool = true;

    text!(Leaf::Label, Self::from);

    #[inline(always)]
    fn heap_bytes(&self) -> usize {
        Self::heap_bytes(self)
    }

    #[inline(always)]
    fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
        read_dictionary(column, |text| Some(text.into()))
    }
}

impl Row for char {
    scalar!(Leaf::Char, |value| value.to_char(), |own| Value::Text(
        own.encode_utf8(&mut [0; 4])
    ));

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        push_bytes(self.encode_utf8(&mut [0; 4]).as_bytes(), out);
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.text()?.parse().ok()
    }

    #[inline(always)]
    fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
        read_dictionary(column, |text| text.parse().ok())
    }
}

impl Row for ByteBuf {
    const ALLOCATES: bool = true;

    scalar!(
        Leaf::Bytes,
        |value| value.to_bytes(&mut Vec::new()).map(Self::from),
        |own| Value::Bytes(own)
    );

    fn encode(&self, out: &mut Vec<u8>) {
        push_bytes(self, out);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.bytes().map(Self::from)
    }

    fn heap_bytes(&self) -> usize {
        allocation_bytes(self.capacity())
    }
}

/// On Windows, a name that is not Unicode cannot be decoded.
fn os_str(bytes: &[u8]) -> Option<&OsStr> {
    #[cfg(unix)]
    return Some(std::os::unix::ffi::OsStrExt::from_bytes(bytes));
    #[cfg(not(unix))]
    return str::from_utf8(bytes).ok().map(OsStr::new);
}

macro_rules! paths {
    ($($type:ty),*) => {$(
        impl Row for $type {
            const ALLOCATES: bool = true;

            scalar!(
                Leaf::Text,
                |value| value.to_text(&mut Vec::new()).map(Self::from),
                |own| Value::Bytes(OsStr::new(own).as_encoded_bytes())
            );

            fn encode(&self, out: &mut Vec<u8>) {
                push_bytes(OsStr::new(self).as_encoded_bytes(), out);
            }

            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                os_str(input.bytes()?).map(Self::from)
            }

            fn heap_bytes(&self) -> usize {
                allocation_bytes(self.capacity())
            }
        }
    )*};
}

paths!(OsString, PathBuf);

macro_rules! addresses {
    ($($type:ty),*) => {$(
        impl Row for $type {
            scalar!(
                Leaf::Address,
                |value| {
                    let parsed = value.to_text(&mut Vec::new())?.trim_ascii().parse();
                    parsed.map_err(|_| value.misfit(stringify!($type)))
                },
                |own| Value::Text(&own.to_string())
            );

            fn encode(&self, out: &mut Vec<u8>) {
                self.to_string().encode(out);
            }

            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                match input.is_from_serde {
                    true => schema_codec::take_positional(&mut input.rest).ok(),
                    false => input.text()?.parse().ok(),
                }
            }
        }
    )*};
}

addresses!(IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr);

#[cfg(feature = "uuid")]
impl Row for uuid::Uuid {
    scalar!(
        Leaf::Uuid,
        |value| value.to_uuid().map(Self::from_bytes),
        |own| Value::Uuid(own.into_bytes())
    );

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        push_bytes(self.as_bytes(), out);
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        Self::from_slice(input.bytes()?).ok()
    }
}
