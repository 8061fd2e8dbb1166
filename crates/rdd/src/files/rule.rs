//! What the user has stated about the values of a column: their spelling and their time zone.

mod patterns;

use chrono::{DateTime, FixedOffset, LocalResult, Offset, TimeZone as _};
use rdd_types::calendar::{DAY_SECONDS, Spelled};
use rdd_types::digits::{Digits, POWERS_OF_TEN};

use self::patterns::{DatePattern, NumberPattern};
use crate::Row;
use crate::row::schema::Leaf;
use crate::row::value::{Moment, Result, RowError, Value, Zone};

/// The unit of a number that counts time since 1970 began in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Row)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Epoch {
    Days,
    Seconds,
    Milliseconds,
    Microseconds,
    Nanoseconds,
}

impl Epoch {
    fn moment(self, count: Digits) -> Option<Moment> {
        let (factor, digits_to_nanos) = match self {
            Self::Days => (DAY_SECONDS, 9),
            Self::Seconds => (1, 9),
            Self::Milliseconds => (1, 6),
            Self::Microseconds => (1, 3),
            Self::Nanoseconds => (1, 0),
        };
        let factor = i128::from(factor) * POWERS_OF_TEN[digits_to_nanos];
        let digits = count.digits.checked_mul(factor)?;
        Moment::of_nanos(Digits { digits, ..count }.at_scale(0)?)
    }
}

/// A spelling as the user has stated it.
#[derive(Clone, Debug, Row)]
pub(crate) enum Spelling {
    /// A pattern of `chrono::format::strftime`.
    Date(String),
    /// How the file writes 1234.5.
    Number(String),
    Epoch(Epoch),
}

impl Spelling {
    pub(crate) fn option(&self) -> &'static str {
        match self {
            Self::Date(_) => "date_format",
            Self::Number(_) => "number_format",
            Self::Epoch(_) => "epoch",
        }
    }

    pub(crate) fn suits(&self, leaf: Leaf) -> bool {
        match self {
            Self::Number(_) => leaf.is_number() || leaf.is_text(),
            Self::Date(_) | Self::Epoch(_) => leaf.is_temporal() || leaf.is_text(),
        }
    }

    pub(crate) fn compile(&self) -> Result<Parser, String> {
        Ok(match self {
            Self::Date(pattern) => Parser::Date(DatePattern::new(pattern)?),
            Self::Number(example) => Parser::Number(NumberPattern::new(example)?),
            Self::Epoch(unit) => Parser::Epoch(*unit),
        })
    }
}

#[derive(Clone)]
pub(crate) enum Parser {
    Date(DatePattern),
    Number(NumberPattern),
    Epoch(Epoch),
}

#[derive(Clone, Copy)]
pub(crate) enum TimeZone {
    Fixed(FixedOffset),
    #[cfg(feature = "time-zones")]
    Named(chrono_tz::Tz),
}

impl TimeZone {
    pub(crate) fn new(name: &str) -> Result<Self, String> {
        let offset = Spelled::parse(&format!("00:00{name}")).and_then(|it| it.offset);
        if let Some(offset) = offset.and_then(FixedOffset::east_opt) {
            return Ok(Self::Fixed(offset));
        }
        #[cfg(feature = "time-zones")]
        if let Ok(zone) = name.parse() {
            return Ok(Self::Named(zone));
        }
        Err(format!(
            "{name:?} is no time zone: use UTC, an offset such as +02:00, or with the feature \
             time-zones a name such as Europe/Berlin"
        ))
    }

    fn offset_at(self, local: Moment) -> LocalResult<i32> {
        let Some(time) = DateTime::from_timestamp(local.seconds, 0) else {
            return LocalResult::None;
        };
        let time = time.naive_utc();
        let offset = match self {
            Self::Fixed(zone) => zone.offset_from_local_datetime(&time),
            #[cfg(feature = "time-zones")]
            Self::Named(zone) => zone.offset_from_local_datetime(&time).map(|it| it.fix()),
        };
        offset.map(|offset| offset.fix().local_minus_utc())
    }

    /// Turns a date or a local time into an instant.
    pub(crate) fn apply(self, value: Value<'_>) -> Result<Value<'_>> {
        let local = match value.to_temporal("timestamp")? {
            typed @ (Value::Date(_) | Value::Timestamp(_, Zone::Local)) => typed.to_local()?,
            other => return Ok(other),
        };
        let problem = match self.offset_at(local) {
            LocalResult::Single(offset) => {
                let seconds = local.seconds - i64::from(offset);
                return Ok(Value::Timestamp(
                    Moment { seconds, ..local },
                    Zone::Offset(offset),
                ));
            }
            LocalResult::Ambiguous(..) => "clocks showed it twice, so read it as a LocalTimestamp",
            LocalResult::None => "clocks skipped it, so check the time zone",
        };
        Err(value.misfit_with("time in this zone", problem))
    }
}

#[derive(Clone, Default)]
pub(crate) struct Rule {
    pub(crate) parser: Option<Parser>,
    /// Only set for a field that is an instant.
    pub(crate) zone: Option<TimeZone>,
}

impl Rule {
    /// Returns what a stored value means. One that is stored with its type stays as it is.
    pub(crate) fn apply<'a>(&self, value: Value<'a>) -> Result<Value<'a>> {
        let is_temporal = matches!(
            value,
            Value::Date(_) | Value::Time(_) | Value::Timestamp(..)
        );
        let mut scratch = Vec::new();
        let parsed = match (&self.parser, value) {
            (Some(_), Value::Text("")) => return Err(RowError::null()),
            (Some(Parser::Number(pattern)), Value::Text(text)) => pattern.parse(text)?,
            (Some(Parser::Date(pattern)), _) if !is_temporal => {
                pattern.parse(value.to_text(&mut scratch)?)?
            }
            (Some(Parser::Epoch(unit)), _) if !is_temporal => {
                let target = "time since 1970";
                let moment = unit.moment(value.to_digits(target)?);
                Value::Timestamp(moment.ok_or_else(|| value.misfit(target))?, Zone::Unstated)
            }
            _ => value,
        };
        self.zone.map_or(Ok(parsed), |zone| zone.apply(parsed))
    }
}
