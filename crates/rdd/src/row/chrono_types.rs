//! The dates and times of `chrono` as rows.

use std::borrow::Cow;
use std::sync::LazyLock;

use chrono::{DateTime, FixedOffset, NaiveDate, NaiveDateTime, NaiveTime, Timelike, Utc};
use rdd_types::Date;
use rdd_types::calendar::DAY_SECONDS;

use crate::row::Row;
use crate::row::access::{ColumnSource, Integers, Stored, scalar, stored_or_converted};
use crate::row::encoding::Decoder;
use crate::row::schema::Leaf;
use crate::row::times::{MICROS, stored_micros};
use crate::row::value::{Moment, Value, Zone};

/// The days from 1970 to 2059. A lookup is several times as fast as chrono's arithmetic.
static COMMON_DATES: LazyLock<Vec<NaiveDate>> =
    LazyLock::new(|| NaiveDate::default().iter_days().take(1 << 15).collect());

#[inline(always)]
fn date_of(days: i64, common: &[NaiveDate]) -> Option<NaiveDate> {
    let known = usize::try_from(days).ok().and_then(|days| common.get(days));
    known
        .copied()
        .or_else(|| Date::from_days(days.try_into().ok()?).try_into().ok())
}

#[inline(always)]
fn time_of(time: Moment) -> Option<NaiveTime> {
    // Unlike the constructor, `with_nanosecond` accepts a leap second after any second.
    NaiveTime::from_num_seconds_from_midnight_opt(time.seconds.try_into().ok()?, 0)?
        .with_nanosecond(time.nanos)
}

#[inline(always)]
fn date_time_of(time: Moment, common: &[NaiveDate]) -> Option<NaiveDateTime> {
    let seconds = time.seconds.rem_euclid(DAY_SECONDS);
    let date = date_of(time.seconds.div_euclid(DAY_SECONDS), common)?;
    Some(date.and_time(time_of(Moment { seconds, ..time })?))
}

#[inline(always)]
fn moment_of_time(time: NaiveTime) -> Moment {
    Moment {
        seconds: time.num_seconds_from_midnight().into(),
        nanos: time.nanosecond(),
    }
}

#[inline(always)]
fn moment_of(time: NaiveDateTime) -> Moment {
    let mut moment = moment_of_time(time.time());
    moment.seconds += i64::from(Date::from(time.date()).days()) * DAY_SECONDS;
    moment
}

impl Row for NaiveDate {
    scalar!(
        Leaf::Date,
        |value| date_of(value.to_days()?.into(), &COMMON_DATES)
            .ok_or_else(|| value.misfit("NaiveDate")),
        |own| Value::Date(Date::from(*own).days())
    );

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        Date::from(*self).encode(out);
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        date_of(Date::decode(input)?.days().into(), &COMMON_DATES)
    }

    #[inline(always)]
    fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
        let common = COMMON_DATES.as_slice();
        let stored = match column.stored() {
            Stored::Dates(days) => days.try_map(|days| date_of(days, common)),
            _ => None,
        };
        let dates = stored_or_converted(column, stored, |own: Self| own)?;
        Some(move |row: usize| dates[row])
    }
}

impl Row for NaiveTime {
    scalar!(
        Leaf::Time,
        |value| time_of(value.to_time()?).ok_or_else(|| value.misfit("NaiveTime")),
        |own| Value::Time(moment_of_time(*own))
    );

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        moment_of_time(*self).encode(out);
    }

    #[inline]
    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        time_of(Moment::decode(input, |value| value.to_time())?)
    }
}

fn stored_date_times<'a>(
    column: impl ColumnSource<'a>,
    in_utc: bool,
) -> Option<Cow<'a, [NaiveDateTime]>> {
    let common = COMMON_DATES.as_slice();
    let micros = stored_micros(column, in_utc)?;
    let times =
        Integers::Wide(&micros).try_map(|it| date_time_of(Moment::of::<MICROS>(it), common));
    Some(times?.into_owned().into())
}

macro_rules! timestamps {
    ($($type:ty: $leaf:ident, $zone:expr, |$value:ident| $convert:expr, $wrap:expr, $unwrap:expr;)*) => {$(
        impl Row for $type {
            scalar!(
                Leaf::$leaf,
                |$value| {
                    let time = date_time_of($convert?, &COMMON_DATES).map($wrap);
                    time.ok_or_else(|| $value.misfit("time of chrono"))
                },
                |own| Value::Timestamp(moment_of($unwrap(*own)), $zone)
            );

            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                moment_of($unwrap(*self)).encode(out);
            }

            #[inline]
            fn decode(input: &mut Decoder<'_>) -> Option<Self> {
                date_time_of(Moment::decode(input, |$value| $convert)?, &COMMON_DATES).map($wrap)
            }

            #[inline(always)]
            fn read_column<'a, C: ColumnSource<'a>>(column: C) -> Option<impl Fn(usize) -> Self> {
                let stored = stored_date_times(column, $zone == Zone::UTC);
                let times = stored_or_converted(column, stored, $unwrap)?;
                Some(move |row: usize| $wrap(times[row]))
            }
        }
    )*};
}

timestamps! {
    NaiveDateTime: LocalTimestamp, Zone::Local, |value| value.to_local(),
    std::convert::identity, std::convert::identity::<NaiveDateTime>;

    DateTime<Utc>: Timestamp, Zone::UTC, |value| value.to_instant().map(|(time, _)| time),
    |time: NaiveDateTime| time.and_utc(), |time: DateTime<Utc>| time.naive_utc();
}

fn with_offset((time, offset): (Moment, i32)) -> Option<DateTime<FixedOffset>> {
    let utc = date_time_of(time, &COMMON_DATES)?;
    Some(DateTime::from_naive_utc_and_offset(
        utc,
        FixedOffset::east_opt(offset)?,
    ))
}

impl Row for DateTime<FixedOffset> {
    scalar!(
        Leaf::OffsetTimestamp,
        |value| with_offset(value.to_instant()?).ok_or_else(|| value.misfit("DateTime")),
        |own| Value::Timestamp(
            moment_of(own.naive_utc()),
            Zone::Offset(own.offset().local_minus_utc())
        )
    );

    fn encode(&self, out: &mut Vec<u8>) {
        (self.naive_utc(), self.offset().local_minus_utc()).encode(out);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        if input.is_from_serde {
            return with_offset(Value::Text(input.text()?).to_instant().ok()?);
        }
        let (seconds, nanos, offset) = Row::decode(input)?;
        with_offset((Moment { seconds, nanos }, offset))
    }
}
