//! The order of rows.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rdd_types::{Date, Decimal, Label, LocalTimestamp, Text, Time, Timestamp};

use crate::row::{Row, for_each_tuple};

/// A row by which a dataset can be sorted.
///
/// These are numbers, text, dates, derived rows that implement [`Ord`], and tuples, options,
/// vectors and [`Reverse`] of them. As in SQL, the two zeros of a float are equal, and NaN follows
/// all other numbers.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no order",
    note = "derive `Ord` for it, or sort by a tuple of its fields, which may include floats"
)]
pub trait SortKey: Row {
    #[doc(hidden)]
    fn compare(&self, other: &Self) -> Ordering;

    /// Returns the text that decides the order first, if there is one.
    #[doc(hidden)]
    #[inline]
    fn leading_text(&self) -> Option<&[u8]> {
        None
    }

    /// Returns a number that does not fall when the key rises. It skips `prefix`, with which the
    /// leading texts usually start.
    #[doc(hidden)]
    #[inline]
    fn abbreviate(&self, _prefix: &[u8]) -> u64 {
        0
    }
}

/// Returns the bytes with which the leading texts of all `keys` start.
pub(crate) fn common_prefix<'a, K: SortKey>(keys: impl Iterator<Item = &'a K>) -> Vec<u8> {
    let mut texts = keys.filter_map(K::leading_text);
    let mut prefix = texts.next().unwrap_or_default();
    for text in texts {
        if !text.starts_with(prefix) {
            let length = prefix.iter().zip(text).take_while(|(a, b)| a == b).count();
            prefix = &prefix[..length];
        }
    }
    prefix.to_vec()
}

#[inline]
fn abbreviate_text(text: &[u8], prefix: &[u8]) -> u64 {
    match text.strip_prefix(prefix) {
        Some(rest) if let Some(word) = rest.first_chunk() => u64::from_be_bytes(*word),
        Some(rest) => rest
            .iter()
            .rfold(0, |word, byte| word >> 8 | u64::from(*byte) << 56),
        None if text < prefix => 0,
        None => u64::MAX,
    }
}

#[inline]
fn abbreviate_signed(number: i64) -> u64 {
    number.cast_unsigned() ^ (1 << 63)
}

/// Returns a number with the whole order of a float.
#[inline]
fn abbreviate_float(float: f64) -> u64 {
    // The addition turns a negative zero into zero.
    let bits = (float + 0.0).to_bits();
    match float {
        _ if float.is_nan() => u64::MAX,
        ..0.0 => !bits,
        _ => bits | 1 << 63,
    }
}

macro_rules! ordered {
    ($($($type:ty),* => |$own:pat_param| $abbreviation:expr;)*) => {$($(
        impl SortKey for $type {
            #[inline(always)]
            fn compare(&self, other: &Self) -> Ordering {
                self.cmp(other)
            }

            #[inline(always)]
            fn abbreviate(&self, _: &[u8]) -> u64 {
                let $own = self;
                $abbreviation
            }
        }
    )*)*};
}

ordered! {
    bool, char, u8, u16, u32 => |own| (*own).into();
    u64 => |own| *own;
    i8, i16, i32 => |own| abbreviate_signed((*own).into());
    i64 => |own| abbreviate_signed(*own);
    usize, u128 => |own| (*own).try_into().unwrap_or(u64::MAX);
    isize, i128 => |own| abbreviate_float(*own as f64);
    Decimal => |own| abbreviate_float(own.to_f64());
    Date => |own| abbreviate_signed(own.days().into());
    Time, Timestamp, LocalTimestamp => |own| abbreviate_signed(own.micros());
    (), std::time::Duration, std::time::SystemTime => |_| 0;
    std::net::IpAddr, std::net::Ipv4Addr, std::net::Ipv6Addr, std::net::SocketAddr => |_| 0;
    std::path::PathBuf, std::ffi::OsString, serde_bytes::ByteBuf => |_| 0;
}

#[cfg(feature = "chrono")]
ordered! {
    chrono::NaiveDate => |own| Date::from(*own).abbreviate(&[]);
    chrono::NaiveTime => |own| chrono::Timelike::num_seconds_from_midnight(own).into();
    chrono::NaiveDateTime => |own| abbreviate_signed(own.and_utc().timestamp());
    chrono::DateTime<chrono::Utc>, chrono::DateTime<chrono::FixedOffset> =>
        |own| abbreviate_signed(own.timestamp());
}

#[cfg(feature = "rust_decimal")]
ordered! {
    rust_decimal::Decimal => |own| Decimal::from(*own).abbreviate(&[]);
}

#[cfg(feature = "uuid")]
ordered! {
    uuid::Uuid => |own| own.as_u64_pair().0;
}

macro_rules! floats {
    ($($type:ty),*) => {$(
        impl SortKey for $type {
            #[inline]
            fn compare(&self, other: &Self) -> Ordering {
                self.partial_cmp(other).unwrap_or_else(|| self.is_nan().cmp(&other.is_nan()))
            }

            #[inline]
            fn abbreviate(&self, _: &[u8]) -> u64 {
                abbreviate_float((*self).into())
            }
        }
    )*};
}

floats!(f32, f64);

macro_rules! texts {
    ($($type:ty),*) => {$(
        impl SortKey for $type {
            #[inline]
            fn compare(&self, other: &Self) -> Ordering {
                self.cmp(other)
            }

            #[inline]
            fn leading_text(&self) -> Option<&[u8]> {
                Some(self.as_bytes())
            }

            #[inline]
            fn abbreviate(&self, prefix: &[u8]) -> u64 {
                abbreviate_text(self.as_bytes(), prefix)
            }
        }
    )*};
}

texts!(String, Box<str>, Arc<str>, Text, Label);

impl<T: SortKey> SortKey for Reverse<T> {
    #[inline]
    fn compare(&self, other: &Self) -> Ordering {
        other.0.compare(&self.0)
    }

    #[inline]
    fn leading_text(&self) -> Option<&[u8]> {
        self.0.leading_text()
    }

    #[inline]
    fn abbreviate(&self, prefix: &[u8]) -> u64 {
        !self.0.abbreviate(prefix)
    }
}

/// Orders two sequences as a dictionary orders words.
#[inline]
fn compare_elements<T: SortKey>(own: &[T], other: &[T]) -> Ordering {
    let mut orders = own.iter().zip(other).map(|(own, other)| own.compare(other));
    orders
        .find(|order| order.is_ne())
        .unwrap_or_else(|| own.len().cmp(&other.len()))
}

macro_rules! sequences {
    ($([$($parameters:tt)*] $type:ty: $elements:expr;)*) => {$(
        impl<T: SortKey, $($parameters)*> SortKey for $type {
            #[inline]
            fn compare(&self, other: &Self) -> Ordering {
                compare_elements::<T>($elements(self), $elements(other))
            }

            #[inline]
            fn leading_text(&self) -> Option<&[u8]> {
                $elements(self).first()?.leading_text()
            }

            #[inline]
            fn abbreviate(&self, prefix: &[u8]) -> u64 {
                $elements(self).first().map_or(0, |first: &T| first.abbreviate(prefix))
            }
        }
    )*};
}

sequences! {
    [] Option<T>: Option::as_slice;
    [] Vec<T>: Vec::as_slice;
    [] Box<T>: std::slice::from_ref::<T>;
    [] Box<[T]>: std::convert::identity::<&[T]>;
    [const N: usize] [T; N]: <[T; N]>::as_slice;
}

impl<T: Row + Ord> SortKey for BTreeSet<T> {
    fn compare(&self, other: &Self) -> Ordering {
        self.cmp(other)
    }
}

impl<K: Row + Ord, V: Row + Ord> SortKey for BTreeMap<K, V> {
    fn compare(&self, other: &Self) -> Ordering {
        self.cmp(other)
    }
}

macro_rules! tuple {
    ($($index:tt $type:ident)*) => {
        impl<$($type: SortKey),*> SortKey for ($($type,)*) {
            #[inline(always)]
            fn compare(&self, other: &Self) -> Ordering {
                Ordering::Equal$(.then_with(|| self.$index.compare(&other.$index)))*
            }

            #[inline]
            fn leading_text(&self) -> Option<&[u8]> {
                self.0.leading_text()
            }

            #[inline]
            fn abbreviate(&self, prefix: &[u8]) -> u64 {
                self.0.abbreviate(prefix)
            }
        }
    };
}

for_each_tuple!(tuple);
