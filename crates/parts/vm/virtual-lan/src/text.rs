//! Parses and formats times and percentages without floating-point rounding.

use std::fmt;

/// Nanoseconds, displayed as seconds.
pub(crate) struct Seconds(pub(crate) u64);

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (whole, fraction) = (self.0 / SECOND, self.0 % SECOND);
        let digits = format!("{fraction:09}");
        match digits.trim_end_matches('0') {
            "" => write!(f, "{whole}"),
            digits => write!(f, "{whole}.{digits}"),
        }
    }
}

/// Parses a time; the default unit is seconds.
pub(crate) fn parse_time(text: &str) -> Option<u64> {
    parse_duration(text).or_else(|| parse_duration(&format!("{text}s")))
}

/// Parses a duration with a unit, such as `50ms`, as nanoseconds.
pub(crate) fn parse_duration(text: &str) -> Option<u64> {
    let duration = humantime::parse_duration(text).ok()?;
    duration.as_nanos().try_into().ok()
}

/// Parses a percentage, such as `20%`, as parts per million.
pub(crate) fn parse_percent(text: &str) -> Option<u32> {
    const DIGITS: usize = 4;
    let number = text.strip_suffix('%')?.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let fraction = fraction.trim_end_matches('0');
    if whole.is_empty() || fraction.len() > DIGITS {
        return None;
    }
    let per_million = format!("{whole}{fraction:0<DIGITS$}").parse().ok()?;
    (per_million <= 1_000_000).then_some(per_million)
}

const SECOND: u64 = 1_000_000_000;
