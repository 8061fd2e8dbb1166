//! Booleans, integers, floats and decimals as rows.

use std::borrow::Cow;

use rdd_types::Decimal;
use rdd_types::digits::Digits;

use crate::row::Row;
use crate::row::access::{
    ColumnSource, Integers, Stored, direct_or_converted, scalar, stored_or_converted,
};
use crate::row::encoding::{Decoder, push_varint, push_wide_varint};
use crate::row::schema::Leaf;
use crate::row::value::Value;

impl Row for bool {
    scalar!(
        Leaf::Boolean,
        |value| value.to_bool(),
        |own| Value::Boolean(*own)
    );

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        out.push((*self).into());
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        u8::decode(input)?.try_into().ok()
    }
}

/// The encodings of integers, each of the widest type that uses it.
trait Encoding: Sized {
    fn push(self, out: &mut Vec<u8>);
    fn take(input: &mut Decoder<'_>) -> Option<Self>;
}

macro_rules! encodings {
    ($($unsigned:ty, $signed:ty, $push:expr, $take:expr, $fold:expr, $unfold:expr;)*) => {$(
        impl Encoding for $unsigned {
            #[inline(always)]
            fn push(self, out: &mut Vec<u8>) {
                $push(self, out);
            }

            #[inline(always)]
            fn take(input: &mut Decoder<'_>) -> Option<Self> {
                $take(input)
            }
        }

        impl Encoding for $signed {
            #[inline(always)]
            fn push(self, out: &mut Vec<u8>) {
                <$unsigned>::push($fold(self), out);
            }

            #[inline(always)]
            fn take(input: &mut Decoder<'_>) -> Option<Self> {
                <$unsigned>::take(input).map($unfold)
            }
        }
    )*};
}

encodings! {
    u8, i8, |byte, out: &mut Vec<u8>| out.push(byte),
    |input: &mut Decoder<'_>| input.array().map(u8::from_le_bytes),
    i8::cast_unsigned, u8::cast_signed;

    u64, i64, push_varint, Decoder::varint,
    |number: i64| ((number << 1) ^ (number >> 63)).cast_unsigned(),
    |zigzag| (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();

    u128, i128, push_wide_varint, Decoder::wide_varint,
    |number: i128| ((number << 1) ^ (number >> 127)).cast_unsigned(),
    |zigzag| (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
}

/// Only a `u128` can be so large that it needs `scratch`.
#[inline(always)]
fn integer_value<N: TryInto<i128> + ToString + Copy>(
    integer: N,
    scratch: &mut String,
) -> Value<'_> {
    integer.try_into().map(Value::Integer).unwrap_or_else(|_| {
        *scratch = integer.to_string();
        Value::Number(scratch)
    })
}

fn fitting<'a, N: TryFrom<i64> + Clone + Default>(integers: Integers<'a>) -> Option<Cow<'a, [N]>> {
    integers.try_map(|integer| integer.try_into().ok())
}

macro_rules! integers {
    ($($type:ty: $leaf:ident, $encoding:ty, $from_stored:expr;)*) => {$(
        impl Row for $type {
            scalar!(
                Leaf::$leaf { bits: Self::BITS },
                |value| value.to_integer(),
                |own| integer_value(*own, &mut String::new())
            );

            #[inline(always)]
            fn encode(&self, out: &mut Vec<u8>) {
                (*self as $encoding).push(out);
            }

            #[inline(always)]
            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                <$encoding>::take(input)?.try_into().ok()
            }

            #[inline(always)]
            fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
                let stored = match column.stored() {
                    Stored::Integers(integers) => $from_stored(integers),
                    _ => None,
                };
                let values = stored_or_converted(column, stored, |own: Self| own)?;
                Some(move |row: usize| values[row])
            }
        }
    )*};
}

integers! {
    i8: Signed, i8, fitting;
    i16: Signed, i64, fitting;
    i32: Signed, i64, Integers::narrow;
    i64: Signed, i64, Integers::wide;
    i128: Signed, i128, fitting;
    isize: Signed, i64, fitting;
    u8: Unsigned, u8, fitting;
    u16: Unsigned, u64, fitting;
    u32: Unsigned, u64, fitting;
    u64: Unsigned, u64, fitting;
    u128: Unsigned, u128, fitting;
    usize: Unsigned, u64, fitting;
}

macro_rules! floats {
    ($($type:ty: $leaf:ident, $convert:ident, $from_stored:expr;)*) => {$(
        impl Row for $type {
            scalar!(Leaf::$leaf, |value| value.$convert(), |own| Value::$leaf(*own));

            #[inline(always)]
            fn encode(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }

            #[inline(always)]
            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                input.array().map(Self::from_le_bytes)
            }

            #[inline(always)]
            fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
                let values = stored_or_converted(column, $from_stored(column.stored()), |own: Self| own)?;
                Some(move |row: usize| values[row])
            }
        }
    )*};
}

floats! {
    f32: Float32, to_f32, |_| None;
    f64: Float64, to_f64, stored_floats;
}

fn stored_floats(stored: Stored<'_>) -> Option<Cow<'_, [f64]>> {
    match stored {
        Stored::Floats(floats) => Some(floats.into()),
        Stored::Decimals { digits, scale } => digits.try_map(|digits| {
            let digits = digits.into();
            Some(Digits { digits, scale }.to_f64())
        }),
        _ => None,
    }
}

/// The bit of an encoded scale that marks the negative zero of `rust_decimal`.
const NEGATIVE_ZERO: u8 = 0x80;

/// Returns the number, and whether it is a negative zero.
#[inline(always)]
pub(crate) fn decode_decimal(input: &mut Decoder<'_>) -> Option<(Digits, bool)> {
    if input.is_from_serde {
        return Some((Digits::parse(input.text()?)?, false));
    }
    let (digits, marked_scale) = <(i128, u8)>::decode(input)?;
    let scale = marked_scale & !NEGATIVE_ZERO;
    Some((Digits { digits, scale }, marked_scale != scale))
}

/// Returns the digits of a column, if they have 64 bits and one scale of at most `scale_max`.
#[inline]
fn stored_decimals<'a>(
    column: impl ColumnSource<'a>,
    scale_max: u8,
) -> Option<(Cow<'a, [i64]>, u8)> {
    match column.stored() {
        Stored::Decimals { digits, scale } if scale <= scale_max => Some((digits.wide()?, scale)),
        Stored::Integers(integers) => Some((integers.wide()?, 0)),
        _ => None,
    }
}

impl Row for Decimal {
    scalar!(
        Leaf::Decimal,
        |value| {
            let number = value.to_digits("Decimal")?;
            Self::from_digits(number.digits, number.scale).ok_or_else(|| value.misfit("Decimal"))
        },
        |own| Value::Decimal(Digits {
            digits: own.digits(),
            scale: own.scale(),
        })
    );

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        (self.digits(), self.scale()).encode(out);
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let (number, _) = decode_decimal(input)?;
        Self::from_digits(number.digits, number.scale)
    }

    #[inline(always)]
    fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
        let direct = stored_decimals(column, Self::SCALE_MAX).map(|(digits, scale)| {
            move |row: usize| Self::new(digits[row], scale.min(Self::SCALE_MAX))
        });
        direct_or_converted(column, direct)
    }
}

#[cfg(feature = "rust_decimal")]
impl Row for rust_decimal::Decimal {
    scalar!(
        Leaf::Decimal,
        |value| to_rust_decimal(value.to_digits("Decimal")?).ok_or_else(|| value.misfit("Decimal")),
        |own| Value::Decimal(Digits {
            digits: own.mantissa(),
            scale: own.scale().to_le_bytes()[0],
        })
    );

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        let is_negative_zero = self.is_zero() && self.is_sign_negative();
        let mark = if is_negative_zero { NEGATIVE_ZERO } else { 0 };
        (self.mantissa(), self.scale().to_le_bytes()[0] | mark).encode(out);
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let (number, is_negative_zero) = decode_decimal(input)?;
        let mut decoded = to_rust_decimal(number)?;
        if is_negative_zero {
            decoded.set_sign_negative(true);
        }
        Some(decoded)
    }

    #[inline(always)]
    fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
        // A row copies a whole value several times as fast as it assembles one.
        let stored = stored_decimals(column, 28).map(|(digits, scale)| {
            let build = |digits: &i64| Self::new(*digits, scale.into());
            digits.iter().map(build).collect()
        });
        let values = stored_or_converted(column, stored, |own: Self| own)?;
        Some(move |row: usize| values[row])
    }
}

#[cfg(feature = "rust_decimal")]
#[inline]
fn to_rust_decimal(number: Digits) -> Option<rust_decimal::Decimal> {
    number.first_fitting(|it| {
        rust_decimal::Decimal::try_from_i128_with_scale(it.digits, it.scale.into()).ok()
    })
}
