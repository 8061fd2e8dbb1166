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
    parse_duration(text).or_else(|| parse_fixed_point(text, 9))
}

/// Parses a duration with a unit, such as `50ms`, as nanoseconds.
pub(crate) fn parse_duration(text: &str) -> Option<u64> {
    let units = [("ns", 0), ("us", 3), ("ms", 6), ("s", 9)];
    let mut units = units.into_iter();
    units.find_map(|(unit, digits)| parse_fixed_point(text.strip_suffix(unit)?.trim_end(), digits))
}

/// Parses a percentage, such as `20%`, as parts per million.
pub(crate) fn parse_percent(text: &str) -> Option<u32> {
    let per_million = parse_fixed_point(text.strip_suffix('%')?.trim_end(), 4)?;
    u32::try_from(per_million)
        .ok()
        .filter(|&per_million| per_million <= 1_000_000)
}

/// Parses a decimal number scaled by 10^`digits`. Returns `None` if that is not an integer.
fn parse_fixed_point(text: &str, digits: usize) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let fraction = fraction.trim_end_matches('0');
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if whole.is_empty() || !is_number(whole) || !is_number(fraction) || fraction.len() > digits {
        return None;
    }
    format!("{whole}{fraction:0<digits$}").parse().ok()
}

const SECOND: u64 = 1_000_000_000;
