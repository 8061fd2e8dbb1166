//! Dates and times as the integers that Parquet stores.

use std::fmt;
use std::str::FromStr;

use chrono::{DateTime, Datelike, NaiveDate, NaiveDateTime, NaiveTime, Timelike, Utc};

use crate::InvalidValue;
use crate::calendar::{Civil, DAY_SECONDS, Spelled, write_date, write_time, write_timestamp};

const SECOND_MICROS: i64 = 1_000_000;
const DAY_MICROS: i64 = DAY_SECONDS * SECOND_MICROS;
/// The number of 1970-01-01, if 0001-01-01 is day 1.
const FIRST_DAY_OF_1970: i32 = 719_163;

/// A day of the Gregorian calendar. The default is 1970-01-01.
///
/// ```
/// # use rdd_types::Date;
/// let day: Date = "2024-02-28".parse()?;
/// assert_eq!(day.add_days(2), Date::new(2024, 3, 1));
/// assert_eq!((day.year(), day.month(), day.day(), day.weekday()), (2024, 2, 28, 3));
/// # Ok::<(), rdd_types::InvalidValue>(())
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Date(i32);

impl Date {
    /// Returns the date.
    ///
    /// # Panics
    ///
    /// If there is no such day. [`Self::checked_new`] does not panic.
    #[track_caller]
    pub const fn new(year: i32, month: u32, day: u32) -> Self {
        Self::checked_new(year, month, day).expect("the calendar has no such day")
    }

    /// Returns the date, or `None` if there is no such day.
    pub const fn checked_new(year: i32, month: u32, day: u32) -> Option<Self> {
        match (Civil { year, month, day }).to_days() {
            Some(days) => Some(Self(days)),
            None => None,
        }
    }

    /// Returns the date that is so many days after 1970-01-01.
    #[inline(always)]
    pub const fn from_days(days: i32) -> Self {
        Self(days)
    }

    /// Returns the days since 1970-01-01. Subtract them to get the distance of two dates.
    #[inline(always)]
    pub const fn days(self) -> i32 {
        self.0
    }

    /// Returns the year.
    #[inline(always)]
    pub const fn year(self) -> i32 {
        Civil::of_days(self.0).year
    }

    /// Returns the month, from 1 to 12.
    #[inline(always)]
    pub const fn month(self) -> u32 {
        Civil::of_days(self.0).month
    }

    /// Returns the day of the month, from 1 to 31.
    #[inline(always)]
    pub const fn day(self) -> u32 {
        Civil::of_days(self.0).day
    }

    /// Returns the day of the week, from 1 for Monday to 7 for Sunday.
    #[inline]
    pub const fn weekday(self) -> u32 {
        (self.0.rem_euclid(7).unsigned_abs() + 3) % 7 + 1
    }

    /// Returns a later date, or an earlier one if `days` is negative.
    ///
    /// # Panics
    ///
    /// If that is over five million years away.
    #[inline]
    #[must_use]
    pub const fn add_days(self, days: i32) -> Self {
        Self(self.0.strict_add(days))
    }

    /// Like [`Self::add_days`], for months. A day that the month lacks becomes its last.
    #[must_use]
    pub fn add_months(self, months: i32) -> Self {
        let date = Civil::of_days(self.0);
        let month = (date.year * 12 + date.month.cast_signed() - 1).strict_add(months);
        let on = |day| {
            Self::checked_new(
                month.div_euclid(12),
                month.rem_euclid(12).unsigned_abs() + 1,
                day,
            )
        };
        let found = (1..=date.day).rev().find_map(on);
        found.expect("the date is within five million years")
    }
}

/// A time of day in microseconds. The default is midnight.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(i64);

impl Time {
    /// Returns the time.
    ///
    /// # Panics
    ///
    /// If a day has no such time.
    #[track_caller]
    pub const fn new(hour: u32, minute: u32, second: u32) -> Self {
        assert!(
            hour < 24 && minute < 60 && second < 60,
            "a day has no such time"
        );
        Self((3600 * hour + 60 * minute + second) as i64 * SECOND_MICROS)
    }

    /// Returns the time that is so many microseconds after midnight, if it is on the same day.
    #[inline]
    pub const fn from_micros(micros: i64) -> Option<Self> {
        match micros {
            0..DAY_MICROS => Some(Self(micros)),
            _ => None,
        }
    }

    /// Returns the microseconds since midnight.
    #[inline(always)]
    pub const fn micros(self) -> i64 {
        self.0
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "it is less than a day")]
    const fn seconds(self) -> u32 {
        (self.0.unsigned_abs() / SECOND_MICROS.unsigned_abs()) as u32
    }

    /// Returns the hour, from 0 to 23.
    #[inline]
    pub const fn hour(self) -> u32 {
        self.seconds() / 3600
    }

    /// Returns the minute, from 0 to 59.
    #[inline]
    pub const fn minute(self) -> u32 {
        self.seconds() / 60 % 60
    }

    /// Returns the second, from 0 to 59.
    #[inline]
    pub const fn second(self) -> u32 {
        self.seconds() % 60
    }
}

/// An instant, in microseconds since 1970 began in UTC.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(i64);

/// A date and a time in microseconds, without a time zone. The default is the start of 1970.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalTimestamp(i64);

/// Returns the nanoseconds after the last whole second.
fn nanos_of(micros: i64) -> u32 {
    u32::try_from(micros.rem_euclid(SECOND_MICROS) * 1_000).expect("less than a second")
}

/// Returns the microseconds, unless they overflow, or the time is finer or a leap second.
#[inline]
fn micros_of(seconds: i64, nanos: u32) -> Option<i64> {
    let micros = i128::from(seconds) * i128::from(SECOND_MICROS) + i128::from(nanos / 1_000);
    let is_exact = nanos.is_multiple_of(1_000) && nanos < 1_000_000_000;
    micros.try_into().ok().filter(|_| is_exact)
}

fn pad(f: &mut fmt::Formatter<'_>, write: impl FnOnce(&mut Vec<u8>)) -> fmt::Result {
    let mut text = Vec::new();
    write(&mut text);
    f.pad(&String::from_utf8_lossy(&text))
}

macro_rules! timestamps {
    ($($type:ident $offset:expr, $zone:literal;)*) => {$(
        impl $type {
            #[doc = concat!("Returns that time of that date", $zone, ".")]
            ///
            /// # Panics
            ///
            /// If the date is over 290,000 years away.
            pub const fn new(date: Date, time: Time) -> Self {
                Self((date.0 as i64).strict_mul(DAY_MICROS).strict_add(time.0))
            }

            /// Returns the time that is so many microseconds after the start of 1970.
            #[inline(always)]
            pub const fn from_micros(micros: i64) -> Self {
                Self(micros)
            }

            /// Returns the microseconds since the start of 1970.
            #[inline(always)]
            pub const fn micros(self) -> i64 {
                self.0
            }

            /// Returns the whole seconds since the start of 1970, rounded down.
            #[inline]
            pub const fn seconds(self) -> i64 {
                self.0.div_euclid(SECOND_MICROS)
            }

            #[doc = concat!("Returns the date", $zone, ".")]
            #[inline]
            #[expect(clippy::cast_possible_truncation, reason = "the quotient has 28 bits")]
            pub const fn date(self) -> Date {
                Date(self.0.div_euclid(DAY_MICROS) as i32)
            }

            #[doc = concat!("Returns the time of day", $zone, ".")]
            #[inline]
            pub const fn time(self) -> Time {
                Time(self.0.rem_euclid(DAY_MICROS))
            }

            /// Returns a later time, or an earlier one if `seconds` is negative.
            ///
            /// # Panics
            ///
            /// If that is over 290,000 years away.
            #[must_use]
            pub const fn add_seconds(self, seconds: i64) -> Self {
                Self(self.0.strict_add(seconds.strict_mul(SECOND_MICROS)))
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                pad(f, |out| {
                    write_timestamp(self.seconds(), nanos_of(self.0), $offset, out);
                })
            }
        }

        impl FromStr for $type {
            type Err = InvalidValue;

            fn from_str(text: &str) -> Result<Self, InvalidValue> {
                let offset: Option<i32> = $offset;
                Spelled::parse(text)
                    .filter(|spelled| spelled.offset.is_some() == offset.is_some())
                    .and_then(|spelled| micros_of(spelled.timestamp()?, spelled.nanos))
                    .map(Self)
                    .ok_or(InvalidValue(stringify!($type)))
            }
        }
    )*};
}

timestamps! {
    Timestamp Some(0), " in UTC";
    LocalTimestamp None, "";
}

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        pad(f, |out| write_date(self.0, out))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        pad(f, |out| write_time(self.seconds(), nanos_of(self.0), out))
    }
}

macro_rules! debug_as_display {
    ($($type:ty),*) => {$(
        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )*};
}

debug_as_display!(Date, Time, Timestamp, LocalTimestamp);

impl FromStr for Date {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let time = text.parse::<LocalTimestamp>().ok();
        let midnight = time.filter(|time| time.time().0 == 0);
        midnight
            .map(LocalTimestamp::date)
            .ok_or(InvalidValue("Date"))
    }
}

impl FromStr for Time {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        Spelled::parse(text)
            .filter(|spelled| spelled.days.is_none() && spelled.offset.is_none())
            .and_then(|spelled| micros_of(spelled.seconds?.into(), spelled.nanos))
            .map(Self)
            .ok_or(InvalidValue("Time"))
    }
}

impl From<NaiveDate> for Date {
    #[inline]
    fn from(date: NaiveDate) -> Self {
        Self(date.num_days_from_ce() - FIRST_DAY_OF_1970)
    }
}

impl TryFrom<Date> for NaiveDate {
    type Error = InvalidValue;

    #[inline]
    fn try_from(date: Date) -> Result<Self, InvalidValue> {
        let number = date.0.checked_add(FIRST_DAY_OF_1970);
        let converted = number.and_then(Self::from_num_days_from_ce_opt);
        converted.ok_or(InvalidValue("NaiveDate"))
    }
}

impl TryFrom<NaiveTime> for Time {
    type Error = InvalidValue;

    fn try_from(time: NaiveTime) -> Result<Self, InvalidValue> {
        let micros = micros_of(time.num_seconds_from_midnight().into(), time.nanosecond());
        micros.map(Self).ok_or(InvalidValue("Time"))
    }
}

impl From<Time> for NaiveTime {
    fn from(time: Time) -> Self {
        Self::from_num_seconds_from_midnight_opt(time.seconds(), nanos_of(time.0))
            .expect("a time is less than a day")
    }
}

impl TryFrom<DateTime<Utc>> for Timestamp {
    type Error = InvalidValue;

    fn try_from(time: DateTime<Utc>) -> Result<Self, InvalidValue> {
        let micros = micros_of(time.timestamp(), time.timestamp_subsec_nanos());
        micros.map(Self).ok_or(InvalidValue("Timestamp"))
    }
}

impl TryFrom<Timestamp> for DateTime<Utc> {
    type Error = InvalidValue;

    fn try_from(time: Timestamp) -> Result<Self, InvalidValue> {
        Self::from_timestamp_micros(time.0).ok_or(InvalidValue("DateTime"))
    }
}

impl TryFrom<NaiveDateTime> for LocalTimestamp {
    type Error = InvalidValue;

    fn try_from(time: NaiveDateTime) -> Result<Self, InvalidValue> {
        let micros = Timestamp::try_from(time.and_utc()).map(Timestamp::micros);
        micros.map(Self).or(Err(InvalidValue("LocalTimestamp")))
    }
}

impl TryFrom<LocalTimestamp> for NaiveDateTime {
    type Error = InvalidValue;

    fn try_from(time: LocalTimestamp) -> Result<Self, InvalidValue> {
        Ok(DateTime::try_from(Timestamp(time.0))?.naive_utc())
    }
}
