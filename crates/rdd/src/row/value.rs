//! The one conversion from a value to a field, for cells, JSON, Parquet, directory names and
//! conditions.
//!
//! Each `to_*` method lists the sources of one target. A conversion keeps the value or fails. Only
//! a fraction that becomes a float is rounded.

use std::any::type_name;
use std::cmp::Ordering;
use std::fmt::Display;
use std::io::Write;
use std::str::FromStr;

use rdd_types::calendar::{self, DAY_SECONDS, SECOND_NANOS, Spelled};
use rdd_types::digits::Digits;

use crate::row::schema::Leaf;

/// The result of reading or writing a row.
pub type Result<T, E = RowError> = std::result::Result<T, E>;

/// Why a row cannot be converted.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
pub struct RowError(Box<Problem>);

#[derive(Debug)]
struct Problem {
    message: String,
    affects_all_rows: bool,
}

impl RowError {
    /// Returns an error about the value of one row.
    #[cold]
    pub(crate) fn value(message: impl Display) -> Self {
        Self(Box::new(Problem {
            message: message.to_string(),
            affects_all_rows: false,
        }))
    }

    /// Returns an error about a column's type, which is never skipped as a bad row.
    #[cold]
    pub(crate) fn schema(message: impl Display) -> Self {
        Self::value(message).affecting_all_rows(true)
    }

    #[cold]
    pub(crate) fn null() -> Self {
        Self::value("there is no value: make the field an Option, or give it #[row(default)]")
    }

    pub(crate) fn affects_all_rows(&self) -> bool {
        self.0.affects_all_rows
    }

    pub(crate) fn affecting_all_rows(mut self, affects_all_rows: bool) -> Self {
        self.0.affects_all_rows = affects_all_rows;
        self
    }

    /// Names the column, unless the value is the whole row.
    #[cold]
    pub(crate) fn in_column(mut self, path: &str) -> Self {
        if !path.is_empty() {
            self.0.message = format!("column {path}: {}", self.0.message);
        }
        self
    }
}

/// A single value that is not null.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Value<'a> {
    Boolean(bool),
    Integer(i128),
    Float32(f32),
    Float64(f64),
    Decimal(Digits),
    /// A number as JSON writes it, with any number of digits.
    Number(&'a str),
    Text(&'a str),
    Bytes(&'a [u8]),
    Uuid([u8; 16]),
    /// Days since 1970.
    Date(i32),
    /// The time since midnight.
    Time(Moment),
    /// The time since 1970, which is in UTC if the zone has an offset.
    Timestamp(Moment, Zone),
}

/// Whole seconds, and the nanoseconds after them. In a leap second of `chrono`, those exceed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    pub(crate) seconds: i64,
    pub(crate) nanos: u32,
}

impl Moment {
    /// Converts a count of a unit of which a second has `PER_SECOND`.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "it is less than a second")]
    pub(crate) fn of<const PER_SECOND: u32>(count: i64) -> Self {
        let fraction = count.rem_euclid(PER_SECOND.into()).unsigned_abs() as u32;
        Self {
            seconds: count.div_euclid(PER_SECOND.into()),
            nanos: fraction * (SECOND_NANOS / PER_SECOND),
        }
    }

    /// The inverse of [`Self::of`]. Returns `None` if the count is not whole or overflows.
    #[inline(always)]
    pub(crate) fn count<const PER_SECOND: u32>(self) -> Option<i64> {
        let unit = SECOND_NANOS / PER_SECOND;
        let count =
            i128::from(self.seconds) * i128::from(PER_SECOND) + i128::from(self.nanos / unit);
        let is_exact = self.nanos.is_multiple_of(unit) && self.nanos < SECOND_NANOS;
        count.try_into().ok().filter(|_| is_exact)
    }

    pub(crate) fn of_nanos(nanos: i128) -> Option<Self> {
        Some(Self {
            seconds: nanos.div_euclid(SECOND_NANOS.into()).try_into().ok()?,
            nanos: nanos.rem_euclid(SECOND_NANOS.into()).try_into().ok()?,
        })
    }
}

/// How a timestamp relates to UTC.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Zone {
    /// An instant that is shown so many seconds east of UTC.
    Offset(i32),
    /// A time on some clock.
    Local,
    /// Either of them. Parquet's INT96 is UTC for Spark, and local time for Impala.
    Unstated,
}

impl Zone {
    pub(crate) const UTC: Self = Self::Offset(0);
}

const DATE_ADVICE: &str = "state its form with ReadOptions::date_format or epoch";

impl<'a> Value<'a> {
    #[inline]
    pub(crate) fn to_bool(self) -> Result<bool> {
        let is_one_of = |text: &str, words: [&str; 5]| {
            words
                .iter()
                .any(|word| word.eq_ignore_ascii_case(text.trim_ascii()))
        };
        match self {
            Self::Boolean(value) => Ok(value),
            Self::Text(text) if is_one_of(text, ["true", "t", "yes", "y", "1"]) => Ok(true),
            Self::Text(text) if is_one_of(text, ["false", "f", "no", "n", "0"]) => Ok(false),
            _ => match self.to_any_integer("bool")? {
                number @ (0 | 1) => Ok(number == 1),
                _ => Err(self.misfit("bool")),
            },
        }
    }

    #[inline(always)]
    pub(crate) fn to_integer<N: TryFrom<i128> + FromStr>(self) -> Result<N> {
        if let Self::Text(text) | Self::Number(text) = self
            && let Ok(integer) = text.parse()
        {
            return Ok(integer);
        }
        let integer = match self {
            Self::Integer(integer) => integer,
            _ => self.to_any_integer(type_name::<N>())?,
        };
        integer
            .try_into()
            .map_err(|_| self.misfit(type_name::<N>()))
    }

    fn to_any_integer(self, target: &str) -> Result<i128> {
        let whole = |number: Digits| number.at_scale(0);
        let integer = match self {
            Self::Boolean(value) => Some(value.into()),
            Self::Float32(value) => whole_number(value.into()),
            Self::Float64(value) => whole_number(value),
            Self::Text(text) if may_have_lost_digits(text.trim()) => None,
            _ => whole(self.to_digits(target)?),
        };
        integer.ok_or_else(|| self.misfit(target))
    }

    #[inline(always)]
    pub(crate) fn to_f64(self) -> Result<f64> {
        match self {
            Self::Float64(value) => Ok(value),
            Self::Float32(value) => Ok(value.into()),
            Self::Integer(value) if whole_number(value as f64) == Some(value) => Ok(value as f64),
            Self::Integer(_) => Err(self.misfit("f64")),
            Self::Decimal(number) => Ok(number.to_f64()),
            _ => self.parse_float(),
        }
    }

    #[inline]
    pub(crate) fn to_f32(self) -> Result<f32> {
        if let Self::Text(_) | Self::Number(_) = self {
            return self.parse_float();
        }
        let wide = self.to_f64()?;
        #[expect(clippy::cast_possible_truncation, reason = "the result is checked")]
        let narrow = wide as f32;
        let fits = match self {
            Self::Integer(_) => f64::from(narrow) == wide,
            _ => narrow.is_finite() == wide.is_finite() && (narrow == 0.0) == (wide == 0.0),
        };
        fits.then_some(narrow).ok_or_else(|| self.misfit("f32"))
    }

    /// Refuses an infinity that the text does not spell.
    #[inline(always)]
    fn parse_float<F: FromStr + Copy + Into<f64>>(self) -> Result<F> {
        let text = self.spelling(type_name::<F>())?;
        let parsed = text.parse().or_else(|_| text.trim().parse()).ok();
        let overflows =
            |float: &F| (*float).into().is_infinite() && text.contains(char::is_numeric);
        let in_range = parsed.filter(|float| !overflows(float));
        in_range.ok_or_else(|| self.misfit(type_name::<F>()))
    }

    /// Returns a number exactly. A float has the digits that it prints.
    #[inline(always)]
    pub(crate) fn to_digits(self, target: &str) -> Result<Digits> {
        let number = match self {
            Self::Decimal(number) => Some(number),
            Self::Integer(digits) => Some(Digits { digits, scale: 0 }),
            Self::Float32(value) => Digits::parse(&value.to_string()),
            Self::Float64(value) => Digits::parse(&value.to_string()),
            _ => Digits::parse(self.spelling(target)?.trim_ascii()),
        };
        number.ok_or_else(|| self.misfit(target))
    }

    #[inline]
    pub(crate) fn to_char(self) -> Result<char> {
        let letter = match self {
            Self::Integer(_) => char::from_u32(self.to_integer()?),
            _ => self.spelling("char")?.parse().ok(),
        };
        letter.ok_or_else(|| self.misfit("char"))
    }

    pub(crate) fn to_uuid(self) -> Result<[u8; 16]> {
        let text = match self {
            Self::Uuid(bytes) => return Ok(bytes),
            Self::Bytes(bytes) if let Ok(bytes) = bytes.try_into() => return Ok(bytes),
            _ => self.spelling("UUID")?.trim_ascii(),
        };
        let text = text
            .trim_start_matches("urn:uuid:")
            .trim_matches(['{', '}']);
        let groups = Vec::from_iter(text.split('-').map(str::len));
        let is_valid = matches!(groups[..], [32] | [8, 4, 4, 4, 12]) && !text.starts_with('+');
        let number = u128::from_str_radix(&text.replace('-', ""), 16).ok();
        let bytes = number.filter(|_| is_valid).map(u128::to_be_bytes);
        bytes.ok_or_else(|| self.misfit("UUID"))
    }

    /// Replaces text by the date, time or timestamp that it spells.
    #[inline(always)]
    pub(crate) fn to_temporal(self, target: &str) -> Result<Self> {
        let text = match self {
            Self::Date(_) | Self::Time(_) | Self::Timestamp(..) => return Ok(self),
            Self::Text(_) | Self::Bytes(_) => self.spelling(target)?,
            Self::Number(_) => return Err(self.misfit_with(target, DATE_ADVICE)),
            Self::Integer(_) => return Err(self.mismatch_with(target, DATE_ADVICE)),
            _ => return Err(self.mismatch(target)),
        };
        let typed = Spelled::parse(text).and_then(|spelled| {
            let nanos = spelled.nanos;
            Some(match (spelled.days, spelled.seconds, spelled.offset) {
                (Some(days), None, _) => Self::Date(days),
                (None, Some(seconds), None) => Self::Time(Moment {
                    seconds: seconds.into(),
                    nanos,
                }),
                (_, _, offset) => {
                    let seconds = spelled.timestamp()?;
                    Self::Timestamp(
                        Moment { seconds, nanos },
                        offset.map_or(Zone::Local, Zone::Offset),
                    )
                }
            })
        });
        typed.ok_or_else(|| self.misfit_with(target, DATE_ADVICE))
    }

    /// Returns days since 1970.
    #[inline(always)]
    pub(crate) fn to_days(self) -> Result<i32> {
        match self.to_temporal("date")? {
            Self::Date(days) => Ok(days),
            Self::Timestamp(time, Zone::Local | Zone::Unstated) => {
                let is_midnight = time.nanos == 0 && time.seconds % DAY_SECONDS == 0;
                let days = (time.seconds / DAY_SECONDS).try_into().ok();
                let date = days.filter(|_| is_midnight);
                date.ok_or_else(|| self.misfit_with("date", "read it as a LocalTimestamp"))
            }
            Self::Timestamp(..) => Err(self.unfit("date", "read it as a Timestamp")),
            _ => Err(self.unfit("date", "read it as a Time")),
        }
    }

    #[inline(always)]
    pub(crate) fn to_time(self) -> Result<Moment> {
        match self.to_temporal("time")? {
            Self::Time(time) if (0..DAY_SECONDS).contains(&time.seconds) => Ok(time),
            Self::Time(time) => Err(Self::Integer(time.seconds.into()).misfit("second of a day")),
            _ => Err(self.unfit("time", "read it as a date or a timestamp")),
        }
    }

    /// Returns the time in UTC, and the offset at which it was stated.
    #[inline(always)]
    pub(crate) fn to_instant(self) -> Result<(Moment, i32)> {
        match self.to_temporal("timestamp")? {
            Self::Timestamp(time, Zone::Offset(offset)) => Ok((time, offset)),
            Self::Timestamp(time, Zone::Unstated) => Ok((time, 0)),
            _ => Err(self.unfit(
                "instant",
                "state its zone with ReadOptions::time_zone, or read it as a LocalTimestamp",
            )),
        }
    }

    #[inline(always)]
    pub(crate) fn to_local(self) -> Result<Moment> {
        match self.to_temporal("timestamp")? {
            Self::Timestamp(time, Zone::Local | Zone::Unstated) => Ok(time),
            Self::Date(days) => Ok(Moment::of::<1>(i64::from(days) * DAY_SECONDS)),
            Self::Time(_) => Err(self.unfit("timestamp", "read it as a Time")),
            _ => Err(self.unfit("local timestamp", "read it as a Timestamp")),
        }
    }

    /// Returns the text of a value that has no other type yet.
    #[inline(always)]
    fn spelling(self, target: &str) -> Result<&'a str> {
        match self {
            Self::Text(text) | Self::Number(text) => Ok(text),
            Self::Bytes(bytes) => str::from_utf8(bytes)
                .map_err(|_| RowError::value("the bytes are not UTF-8: use a Vec<u8>")),
            _ => Err(self.mismatch(target)),
        }
    }

    /// Returns the text that converts to this value. It is built in `scratch` if necessary.
    #[inline(always)]
    pub(crate) fn to_text<'s>(self, scratch: &'s mut Vec<u8>) -> Result<&'s str>
    where
        'a: 's,
    {
        if let Self::Text(_) | Self::Number(_) | Self::Bytes(_) = self {
            return self.spelling("text");
        }
        scratch.clear();
        self.write(scratch)?;
        Value::Bytes(scratch).spelling("text")
    }

    #[inline]
    pub(crate) fn to_bytes<'s>(self, scratch: &'s mut Vec<u8>) -> Result<&'s [u8]>
    where
        'a: 's,
    {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            Self::Text(text) => Ok(text.as_bytes()),
            Self::Uuid(bytes) => {
                *scratch = bytes.into();
                Ok(scratch)
            }
            _ => Err(self.mismatch("bytes")),
        }
    }

    /// Returns the value of a `Serde`, which a cell or a column holds as JSON.
    pub(crate) fn to_foreign<T: serde::de::DeserializeOwned>(self) -> Result<T> {
        serde_json::from_str(self.spelling("JSON")?)
            .map_err(|error| self.misfit_with("JSON text of its type", &error.to_string()))
    }

    /// Appends what [`Self::to_text`] returns.
    #[inline(always)]
    pub(crate) fn write(self, out: &mut Vec<u8>) -> Result<()> {
        let mut push = |text: &str| out.extend_from_slice(text.as_bytes());
        match self {
            Self::Text(_) | Self::Number(_) | Self::Bytes(_) => push(self.spelling("text")?),
            Self::Boolean(value) => push(if value { "true" } else { "false" }),
            Self::Integer(digits) => match i64::try_from(digits) {
                Ok(narrow) => push(narrow.format_into(&mut core::fmt::NumBuffer::new())),
                Err(_) => Digits { digits, scale: 0 }.write(out),
            },
            Self::Float32(value) => push(zmij::Buffer::new().format(value)),
            Self::Float64(value) => push(zmij::Buffer::new().format(value)),
            Self::Decimal(number) => number.write(out),
            Self::Uuid(bytes) => write_uuid(bytes, out),
            Self::Date(days) => calendar::write_date(days, out),
            Self::Time(time) | Self::Timestamp(time, _) if time.nanos >= SECOND_NANOS => {
                return Err(RowError::value(
                    "files have no leap seconds: round the time",
                ));
            }
            Self::Time(time) => {
                let seconds = u32::try_from(time.seconds).ok().filter(|it| *it < 86_400);
                calendar::write_time(seconds.ok_or_else(out_of_range)?, time.nanos, out);
            }
            Self::Timestamp(time, zone) => {
                let offset = match zone {
                    Zone::Offset(offset) => Some(offset),
                    Zone::Local | Zone::Unstated => None,
                };
                calendar::write_timestamp(time.seconds, time.nanos, offset, out)
                    .ok_or_else(out_of_range)?;
            }
        }
        Ok(())
    }

    /// Returns the value that a field of type `leaf` gets, apart from that field's range.
    pub(crate) fn to_leaf<'s>(self, leaf: Leaf, scratch: &'s mut Vec<u8>) -> Result<Value<'s>>
    where
        'a: 's,
    {
        Ok(match leaf {
            Leaf::Unit => return Err(self.mismatch("()")),
            Leaf::Boolean => Value::Boolean(self.to_bool()?),
            Leaf::Signed { .. } | Leaf::Unsigned { .. } => Value::Integer(self.to_integer()?),
            Leaf::Float32 => Value::Float32(self.to_f32()?),
            Leaf::Float64 => Value::Float64(self.to_f64()?),
            Leaf::Decimal => Value::Decimal(self.to_digits("Decimal")?),
            Leaf::Char => {
                *scratch = self.to_char()?.to_string().into();
                Value::Bytes(scratch)
            }
            Leaf::Text | Leaf::Label | Leaf::Address => Value::Text(self.to_text(scratch)?),
            Leaf::Bytes => Value::Bytes(self.to_bytes(scratch)?),
            Leaf::Uuid => Value::Uuid(self.to_uuid()?),
            Leaf::Date => Value::Date(self.to_days()?),
            Leaf::Time => Value::Time(self.to_time()?),
            Leaf::LocalTimestamp => Value::Timestamp(self.to_local()?, Zone::Local),
            Leaf::Timestamp | Leaf::OffsetTimestamp => {
                Value::Timestamp(self.to_instant()?.0, Zone::UTC)
            }
        })
    }

    /// Returns the value, unless it is text or bytes.
    pub(crate) fn without_borrow(self) -> Option<Value<'static>> {
        Some(match self {
            Self::Boolean(value) => Value::Boolean(value),
            Self::Integer(value) => Value::Integer(value),
            Self::Float32(value) => Value::Float32(value),
            Self::Float64(value) => Value::Float64(value),
            Self::Decimal(value) => Value::Decimal(value),
            Self::Uuid(value) => Value::Uuid(value),
            Self::Date(value) => Value::Date(value),
            Self::Time(value) => Value::Time(value),
            Self::Timestamp(value, zone) => Value::Timestamp(value, zone),
            Self::Number(_) | Self::Text(_) | Self::Bytes(_) => return None,
        })
    }

    /// Orders two values of the same type that is no text, or two exact numbers. A NaN has no
    /// order.
    pub(crate) fn compare(self, other: Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Self::Boolean(own), Value::Boolean(other)) => own.partial_cmp(&other),
            (Self::Integer(own), Value::Integer(other)) => own.partial_cmp(&other),
            (Self::Float32(own), Value::Float32(other)) => own.partial_cmp(&other),
            (Self::Float64(own), Value::Float64(other)) => own.partial_cmp(&other),
            (Self::Uuid(own), Value::Uuid(other)) => own.partial_cmp(&other),
            (Self::Date(own), Value::Date(other)) => own.partial_cmp(&other),
            (Self::Time(own), Value::Time(other))
            | (Self::Timestamp(own, _), Value::Timestamp(other, _)) => own.partial_cmp(&other),
            _ => Some(self.to_digits("").ok()?.compare(other.to_digits("").ok()?)),
        }
    }

    /// Returns the error for a value of the right kind that the target cannot hold.
    #[cold]
    pub(crate) fn misfit(self, target: &str) -> RowError {
        match self.to_text(&mut Vec::new()) {
            Ok("") => RowError::null(),
            Ok(text) => {
                let start = String::from_iter(text.chars().take(60));
                RowError::value(format!("{start:?} is not a valid {target}"))
            }
            Err(error) => error,
        }
    }

    #[cold]
    pub(crate) fn misfit_with(self, target: &str, advice: &str) -> RowError {
        match self {
            Self::Text("") => RowError::null(),
            _ => RowError::value(format!("{}: {advice}", self.misfit(target))),
        }
    }

    /// Returns the error for a value of another kind. Of a text, only this row is at fault.
    #[cold]
    fn unfit(self, target: &str, advice: &str) -> RowError {
        match self {
            Self::Text(_) | Self::Bytes(_) => self.misfit_with(target, advice),
            _ => self.mismatch_with(target, advice),
        }
    }

    #[cold]
    pub(crate) fn mismatch(self, target: &str) -> RowError {
        self.mismatch_with(target, "use a matching type")
    }

    #[cold]
    fn mismatch_with(self, target: &str, advice: &str) -> RowError {
        let source = match self {
            Self::Boolean(_) => "a bool",
            Self::Integer(_) => "an integer",
            Self::Float32(_) | Self::Float64(_) => "a float",
            Self::Decimal(_) => "a decimal",
            Self::Number(_) => "a number",
            Self::Text(_) => "text",
            Self::Bytes(_) => "binary data",
            Self::Uuid(_) => "a UUID",
            Self::Date(_) => "a date",
            Self::Time(_) => "a time",
            Self::Timestamp(_, Zone::Offset(_)) => "a timestamp in UTC",
            Self::Timestamp(_, Zone::Local) => "a local timestamp",
            Self::Timestamp(_, Zone::Unstated) => "a timestamp",
        };
        RowError::schema(format!("{source} does not convert to {target}: {advice}"))
    }
}

/// Pandas writes an integer as `5.0` in a column with nulls, and R writes `1e+05`. But Excel's
/// `1.23457E+15` is rounded, and the point in `1.000` may separate thousands.
fn may_have_lost_digits(text: &str) -> bool {
    let may_be_grouped = !text.contains('e')
        && text
            .split_once('.')
            .is_some_and(|(_, rest)| rest.len() == 3);
    text.contains('E') || may_be_grouped
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "the value is whole and in range"
)]
fn whole_number(value: f64) -> Option<i128> {
    (value.fract() == 0.0 && value.abs() < i128::MAX as f64).then_some(value as i128)
}

#[cold]
fn out_of_range() -> RowError {
    RowError::value("the time is out of range: read it as an integer")
}

fn write_uuid(bytes: [u8; 16], out: &mut Vec<u8>) {
    for (index, byte) in bytes.iter().enumerate() {
        out.extend(matches!(index, 4 | 6 | 8 | 10).then_some(b'-'));
        write!(out, "{byte:02x}").expect("a vector has room");
    }
}
