//! This crate's dates and times as rows.

use std::borrow::Cow;

use rdd_types::{Date, LocalTimestamp, Time, Timestamp};

use crate::row::Row;
use crate::row::access::{ColumnSource, Stored, scalar, stored_or_converted};
use crate::row::encoding::Decoder;
use crate::row::schema::Leaf;
use crate::row::value::{Moment, Result, Value, Zone};

pub(super) const MICROS: u32 = 1_000_000;

impl Moment {
    #[inline(always)]
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        (self.seconds, self.nanos).encode(out);
    }

    /// `convert` reads the text that serde wrote.
    #[inline(always)]
    pub(crate) fn decode(
        input: &mut Decoder<'_>,
        convert: impl Fn(Value<'_>) -> Result<Self>,
    ) -> Option<Self> {
        if input.is_from_serde {
            return convert(Value::Text(input.text()?)).ok();
        }
        let (seconds, nanos) = Row::decode(input)?;
        Some(Self { seconds, nanos })
    }
}

#[inline(always)]
fn to_micros(time: Moment, value: Value<'_>, target: &str) -> Result<i64> {
    let advice = "it has only microseconds, so use the type of chrono";
    time.count::<MICROS>()
        .ok_or_else(|| value.misfit_with(target, advice))
}

/// Returns the microseconds of a column of instants or of local times.
#[inline]
pub(super) fn stored_micros<'a>(
    column: impl ColumnSource<'a>,
    in_utc: bool,
) -> Option<Cow<'a, [i64]>> {
    match column.stored() {
        Stored::Timestamps { micros, is_utc } if is_utc == in_utc => micros.wide(),
        _ => None,
    }
}

impl Row for Date {
    scalar!(
        Leaf::Date,
        |value| value.to_days().map(Self::from_days),
        |own| Value::Date(own.days())
    );

    #[inline(always)]
    fn encode(&self, out: &mut Vec<u8>) {
        self.days().encode(out);
    }

    #[inline(always)]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        match input.is_from_serde {
            true => input.text()?.parse().ok(),
            false => i32::decode(input).map(Self::from_days),
        }
    }

    #[inline(always)]
    fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
        let stored = match column.stored() {
            Stored::Dates(days) => days.narrow(),
            _ => None,
        };
        let days = stored_or_converted(column, stored, Self::days)?;
        Some(move |row: usize| Self::from_days(days[row]))
    }
}

impl Row for Time {
    scalar!(
        Leaf::Time,
        |value| {
            let micros = to_micros(value.to_time()?, value, "Time")?;
            Self::from_micros(micros).ok_or_else(|| value.misfit("Time"))
        },
        |own| Value::Time(Moment::of::<MICROS>(own.micros()))
    );

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        Moment::of::<MICROS>(self.micros()).encode(out);
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        Self::from_micros(Moment::decode(input, |value| value.to_time())?.count::<MICROS>()?)
    }
}

macro_rules! timestamps {
    ($($type:ident: $zone:expr, |$value:ident| $convert:expr;)*) => {$(
        impl Row for $type {
            scalar!(
                Leaf::$type,
                |$value| to_micros($convert?, $value, stringify!($type)).map(Self::from_micros),
                |own| Value::Timestamp(Moment::of::<MICROS>(own.micros()), $zone)
            );

            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                Moment::of::<MICROS>(self.micros()).encode(out);
            }

            #[inline]
            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                let time = Moment::decode(input, |$value| $convert)?;
                time.count::<MICROS>().map(Self::from_micros)
            }

            #[inline(always)]
            fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
                let stored = stored_micros(column, $zone == Zone::UTC);
                let micros = stored_or_converted(column, stored, Self::micros)?;
                Some(move |row: usize| Self::from_micros(micros[row]))
            }
        }
    )*};
}

timestamps! {
    Timestamp: Zone::UTC, |value| value.to_instant().map(|(time, _)| time);
    LocalTimestamp: Zone::Local, |value| value.to_local();
}
