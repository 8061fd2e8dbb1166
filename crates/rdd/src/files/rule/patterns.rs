//! Reads dates and numbers in a format that the user has stated.

use chrono::format::{Fixed, Item, Numeric, Parsed, StrftimeItems};
use chrono::{NaiveDateTime, Timelike};
use rdd_types::Date;
use rdd_types::digits::Digits;

use crate::row::value::{Moment, Result, RowError, Value, Zone};

fn other_format(text: &str, format: &str) -> RowError {
    let start = String::from_iter(text.chars().take(60));
    RowError::value(format!("{start:?} does not have the format {format}"))
}

#[derive(Clone)]
pub(crate) struct DatePattern {
    pattern: String,
    items: Vec<Item<'static>>,
}

impl DatePattern {
    pub(super) fn new(pattern: &str) -> Result<Self, String> {
        Ok(Self {
            pattern: pattern.to_owned(),
            items: date_items(pattern)?,
        })
    }

    pub(super) fn parse(&self, text: &str) -> Result<Value<'static>> {
        parse_date(text.trim(), &self.items).ok_or_else(|| other_format(text, &self.pattern))
    }
}

fn date_items(pattern: &str) -> Result<Vec<Item<'static>>, String> {
    let refusal = |problem| format!("{pattern:?} {problem}");
    let items = StrftimeItems::new(pattern).parse_to_owned();
    let items = items.map_err(|_| refusal("is no date format: use one like %m/%d/%Y"))?;
    for item in &items {
        match item {
            // Python's `%f` is a fraction, but chrono would read `.123` as 123 nanoseconds.
            Item::Numeric(Numeric::Nanosecond, _) => {
                return Err(refusal("has %f, which counts nanoseconds: write %S%.f"));
            }
            Item::Fixed(Fixed::TimezoneName) => {
                return Err(refusal(
                    "has %Z, whose offset is unknown: write the name itself",
                ));
            }
            _ => {}
        }
    }
    Ok(items)
}

/// Returns all that the text states, so that a field which cannot hold it refuses the cell.
fn parse_date(text: &str, items: &[Item<'_>]) -> Option<Value<'static>> {
    let mut parsed = Parsed::new();
    chrono::format::parse(&mut parsed, text, items.iter()).ok()?;
    // `%Y` would take `12/31/23` for a day of the year 23.
    if parsed.year().is_some_and(|year| year < 100) {
        return None;
    }
    // chrono drops the digits beyond nanoseconds.
    let mut fractions = text.split('.').skip(1);
    if fractions.any(|it| {
        it.bytes()
            .take_while(u8::is_ascii_digit)
            .skip(9)
            .any(|it| it != b'0')
    }) {
        return None;
    }
    let has_time = parsed.hour_mod_12().is_some() || parsed.minute().is_some();
    let has_date = parsed.day().is_some() || parsed.ordinal().is_some();
    let moment = |time: NaiveDateTime| Moment {
        seconds: time.and_utc().timestamp(),
        nanos: time.nanosecond(),
    };
    Some(
        if parsed.offset().is_some() || parsed.timestamp().is_some() {
            let time = parsed.to_datetime().ok()?;
            Value::Timestamp(
                moment(time.naive_utc()),
                Zone::Offset(time.offset().local_minus_utc()),
            )
        } else if has_time && has_date {
            Value::Timestamp(
                moment(parsed.to_naive_datetime_with_offset(0).ok()?),
                Zone::Local,
            )
        } else if has_time {
            Value::Time(moment(
                chrono::NaiveDate::default().and_time(parsed.to_naive_time().ok()?),
            ))
        } else {
            Value::Date(Date::from(parsed.to_naive_date().ok()?).days())
        },
    )
}

#[derive(Clone)]
pub(crate) struct NumberPattern {
    example: String,
    prefix: String,
    /// What separates thousands. It may be empty.
    separator: String,
    point: String,
    suffix: String,
}

impl NumberPattern {
    pub(super) fn new(example: &str) -> Result<Self, String> {
        let invalid = || format!("{example:?} does not spell 1234.5: use one like $1,234.5");
        Self::of(example).ok_or_else(invalid)
    }

    pub(super) fn parse(&self, text: &str) -> Result<Value<'static>> {
        let number = self
            .standard_number(text.trim())
            .and_then(|it| Digits::parse(&it));
        number
            .map(Value::Decimal)
            .ok_or_else(|| other_format(text, &self.example))
    }

    fn of(example: &str) -> Option<Self> {
        let (prefix, rest) = example.split_once('1')?;
        let (separator, rest) = rest.split_once("234")?;
        let (point, suffix) = rest.split_once('5')?;
        // In accounts, parentheses mean a negative number.
        let is_sign = |c| matches!(c, '-' | '(' | ')');
        let is_symbol = |text: &str| !text.contains(|c: char| c.is_ascii_digit() || is_sign(c));
        let is_valid = [prefix, separator, point, suffix]
            .into_iter()
            .all(is_symbol)
            && !point.is_empty()
            && point != separator;
        is_valid.then_some(Self {
            example: example.into(),
            prefix: prefix.trim().into(),
            separator: separator.into(),
            point: point.into(),
            suffix: suffix.trim().into(),
        })
    }

    fn standard_number(&self, text: &str) -> Option<String> {
        // The sign may stand on either side of a currency.
        let (outer_sign, text) = split_sign(text);
        let text = text.strip_prefix(&self.prefix).unwrap_or(text).trim_start();
        let (sign, text) = match outer_sign {
            "" => split_sign(text),
            sign => (sign, text),
        };
        let text = text.strip_suffix(&self.suffix).unwrap_or(text).trim_end();
        let (whole, fraction) = match text.split_once(&self.point) {
            Some((whole, fraction)) => (whole, Some(fraction)),
            None => (text, None),
        };
        let whole = self.without_separators(whole)?;
        match fraction {
            None => is_digits(&whole).then(|| format!("{sign}{whole}")),
            Some(fraction) => {
                let is_valid = (whole.is_empty() || is_digits(&whole)) && is_digits(fraction);
                is_valid.then(|| format!("{sign}{whole:0>1}.{fraction}"))
            }
        }
    }

    /// Accepts only groups of three digits, because `19.99` must not become 1999 in German.
    fn without_separators(&self, whole: &str) -> Option<String> {
        if self.separator.is_empty() || !whole.contains(&self.separator) {
            return Some(whole.to_owned());
        }
        let mut groups = whole.split(&self.separator);
        let first = groups.next()?;
        let is_grouped = (1..=3).contains(&first.len())
            && !first.starts_with('0')
            && groups.all(|group| group.len() == 3);
        is_grouped.then(|| whole.replace(&self.separator, ""))
    }
}

fn split_sign(text: &str) -> (&str, &str) {
    text.split_at(usize::from(text.starts_with(['-', '+'])))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
