//! Parses times in many common formats.

use std::borrow::Cow;
use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, NaiveDate, NaiveDateTime, TimeZone, Utc};
use dataflow::Time;

/// The time of the host's clock in milliseconds since 1970.
pub(crate) fn now() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| {
        Time::try_from(since.as_millis()).unwrap_or(Time::MAX)
    })
}

/// Parses the time at the start of a line, in milliseconds since 1970, and returns it with the rest
/// of the line. Formats: `2026-12-21T10:00:00Z`, with or without time zone and fractions of a
/// second; the same with spaces between its parts; or a number since 1970.
pub(crate) fn parse_leading_time(line: &str) -> Option<(Time, &str)> {
    let (first, rest) = split_first_word(line)?;
    if let Some(time) = parse_unix_time(first) {
        // Reject a short number that precedes a timestamp, because it is a line number or an
        // identifier.
        let next = split_first_word(rest).map_or("", |(next, _)| next);
        let is_prefix = first.len() < 9 && next.len() >= 8 && next.starts_with(char::is_numeric);
        return (!is_prefix && !is_compact_date(first)).then_some((time, rest));
    }
    let (text, rest) = if first.contains(':') {
        (Cow::Borrowed(first), rest)
    } else {
        let (second, rest) = split_first_word(rest)?;
        (format!("{first}T{second}").into(), rest)
    };
    let (next, after) = split_first_word(rest).unwrap_or_default();
    if let Some(zone) = parse_time_zone(next)
        && let Some(time) = parse_date_time(&format!("{text}{zone}"))
    {
        // Skip the name of the time zone, which Go prints after the offset.
        let name =
            split_first_word(after).filter(|(name, _)| zone != "Z" && is_zone_or_am_pm(name));
        return Some((time, name.map_or(after, |(_, rest)| rest)));
    }
    let lacks_zone = || parse_date_time(&format!("{text}Z")).is_some();
    if is_zone_or_am_pm(next) && lacks_zone() {
        return None;
    }
    Some((parse_date_time(&text)?, rest))
}

/// The first word, and the rest.
fn split_first_word(text: &str) -> Option<(&str, &str)> {
    let (word, rest) = text.split_once(char::is_whitespace)?;
    Some((word, rest.trim_start()))
}

/// Returns whether `word`, which follows a timestamp, looks like a time zone or AM/PM. Zone
/// abbreviations are not converted to offsets, because they are ambiguous: `CST` and `IST` have
/// three meanings each.
fn is_zone_or_am_pm(word: &str) -> bool {
    let word = word.trim_matches(['(', ')', '[', ']', ',']);
    let is_abbreviation =
        (2..=4).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_uppercase());
    (is_abbreviation && ZONES.split(' ').any(|zone| zone == word))
        || ["am", "pm", "a.m.", "p.m."]
            .iter()
            .any(|half| word.eq_ignore_ascii_case(half))
        || ["UTC+", "UTC-", "GMT+", "GMT-", "+0", "-0"]
            .iter()
            .any(|start| word.starts_with(start))
        || word
            .split_once('/')
            .is_some_and(|(area, _)| AREAS.split(' ').any(|known| known == area))
}

/// Whether a number also reads as a date, such as `20261221` or `20261221100000`.
fn is_compact_date(number: &str) -> bool {
    let digits = number.bytes().take_while(u8::is_ascii_digit).count();
    matches!(digits, 8 | 12 | 14 | 17)
        && number.starts_with("20")
        && NaiveDate::parse_from_str(&number[..8], "%Y%m%d").is_ok()
}

/// Parses a time zone that is written as a separate word: `+0100`, `+01:00` or `UTC`.
fn parse_time_zone(word: &str) -> Option<&str> {
    if ["UTC", "GMT", "Z"].contains(&word) {
        return Some("Z");
    }
    let digits = word.strip_prefix(['+', '-'])?.replace(':', "");
    let is_zone = digits.len() == 4 && digits.bytes().all(|digit| digit.is_ascii_digit());
    is_zone.then_some(word)
}

fn parse_date_time(text: &str) -> Option<Time> {
    // Accept a comma before the fractional seconds, which some programs write.
    let text = text.replace(',', ".");
    let time = DateTime::parse_from_rfc3339(&text).map(|time| time.to_utc());
    let time = time.ok().or_else(|| {
        DATES.iter().find_map(|date| {
            let local = format!("{date}T%H:%M:%S%.f");
            let zoned = DateTime::parse_from_str(&text, &format!("{local}%#z"));
            let utc = || NaiveDateTime::parse_from_str(&text, &local);
            let zoned = zoned.map(|time| time.to_utc());
            zoned.or_else(|_| utc().map(|time| time.and_utc())).ok()
        })
    });
    time?.timestamp_millis().try_into().ok()
}

/// Parses a Unix timestamp: seconds, with or without fractions, or milliseconds, microseconds or
/// nanoseconds, depending on the number of digits.
fn parse_unix_time(text: &str) -> Option<Time> {
    let (whole, parts) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let are_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if whole.is_empty() || !are_digits(whole) || !are_digits(parts) {
        return None;
    }
    let number: Time = whole.parse().ok()?;
    match whole.len() {
        ..=10 => {
            let millis: Time = format!("{parts:0<3}").get(..3)?.parse().ok()?;
            Some(number * 1_000 + millis)
        }
        11..=13 => Some(number),
        14..=16 => Some(number / 1_000),
        _ => Some(number / 1_000_000),
    }
}

/// Formats a timestamp as a UTC date and time.
pub(crate) fn format_time(time: Time) -> String {
    let time = i64::try_from(time)
        .ok()
        .and_then(|time| Utc.timestamp_millis_opt(time).single());
    time.map_or_else(String::new, |time| {
        time.format("%Y-%m-%d %H:%M:%S").to_string()
    })
}

/// Dates that start with the year, and German dates, in which the day always comes first.
const DATES: [&str; 3] = ["%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y"];
/// Common abbreviations of time zones.
const ZONES: &str = "ACDT ACST ADT AEDT AEST AKDT AKST ART AST AWST BRT BST CAT CDT CEST CET CLT \
    COT CST CT EAT EDT EEST EET EST ET GMT GST HDT HKT HST ICT IDT IRST IST JST KST MDT MEST MESZ \
    MET MEZ MSK MST MT MYT NDT NPT NST NZDT NZST PDT PHT PKT PST PT SAST SGT SST TRT UTC WAT WEST \
    WET WIB WIT WITA";
/// The first parts of names such as `Europe/Berlin`.
const AREAS: &str = "Africa America Antarctica Asia Atlantic Australia Etc Europe Indian Pacific";
