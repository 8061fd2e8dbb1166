//! Parses the lines of `monitor`.

use dataflow::Time;
use serde::{Deserialize, Serialize};

use super::text::split_first_field;
use super::time::parse_leading_time;

/// One input line of `monitor`: a measurement from a machine, or a change made to it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) machine: String,
    pub(crate) name: String,
    pub(crate) value: String,
}

/// Parses a line such as `2026-12-21T10:00:00Z web-1 cpu 93.5`. A non-numeric value describes a
/// change to the machine, as in `... web-1 deploy 2.4.1`.
///
/// `limited` lists the names of the measurements that have a limit. A line that may contain one of
/// them in another format is rejected, because misreading it could hide an alert.
pub(crate) fn parse_report(line: &str, limited: &[String]) -> Option<(Time, Report)> {
    let (time, text) = parse_leading_time(line)?;
    let (machine, rest) = split_first_field(text)?;
    let (name, value) = split_first_field(rest)?;
    let value = value.trim_matches('"');
    let known = limited.iter().find(|known| *known == name);
    let known = known.or_else(|| {
        limited
            .iter()
            .find(|known| lowercase(known).eq(lowercase(name)))
    });
    let is_clear = match known {
        Some(_) => parse_number(value).is_some(),
        None => !value.is_empty() && !limited.iter().any(|known| has_measurement(text, known)),
    };
    let report = Report {
        machine: machine.into(),
        name: known.map_or(name, String::as_str).into(),
        value: value.into(),
    };
    (is_clear && !is_ambiguous(value)).then_some((time, report))
}

fn lowercase(text: &str) -> impl Iterator<Item = char> {
    text.chars().flat_map(char::to_lowercase)
}

/// Returns whether `text` contains the word `name`, followed anywhere later by a number.
fn has_measurement(text: &str, name: &str) -> bool {
    let (text, name) = (text.to_lowercase(), name.to_lowercase());
    let in_word = |c: char| c.is_alphanumeric() || "_-.".contains(c);
    let mut rests = text.match_indices(&name).filter_map(|(start, _)| {
        let rest = &text[start + name.len()..];
        (!text[..start].ends_with(in_word) && !rest.starts_with(in_word)).then_some(rest)
    });
    rests.next().is_some_and(|rest| {
        rest.split(|c| !in_word(c))
            .any(|word| parse_number(word).is_some())
    })
}

/// Parses a number in common formats: `93.5`, `93,5` from locales with a decimal comma, `1,234.5`
/// and `93.5 %`.
pub(crate) fn parse_number(text: &str) -> Option<f64> {
    let text = without_percent(text);
    let decimal = match (text.rfind(','), text.rfind('.')) {
        (Some(comma), None) if text.find(',') == Some(comma) => text.replace(',', "."),
        // The last separator is the decimal one, and the others group thousands.
        (Some(comma), Some(point)) if comma > point => {
            is_grouped(&text[..comma], '.').then(|| text.replace('.', "").replace(',', "."))?
        }
        (Some(_), point) => {
            is_grouped(&text[..point.unwrap_or(text.len())], ',').then(|| text.replace(',', ""))?
        }
        (None, _) => text.to_owned(),
    };
    decimal
        .parse()
        .ok()
        .filter(|number: &f64| number.is_finite())
}

/// Whether the text is an integer with its thousands separated.
fn is_grouped(text: &str, separator: char) -> bool {
    let text = text.trim_start_matches(['+', '-']);
    let mut lengths = text.split(separator).map(str::len);
    text.chars().all(|c| c.is_ascii_digit() || c == separator)
        && !text.starts_with('0')
        && matches!(lengths.next(), Some(1..=3))
        && lengths.all(|length| length == 3)
}

/// Whether the value has two readings, such as `1,234`, or none, such as `NaN`.
fn is_ambiguous(text: &str) -> bool {
    let text = without_percent(text);
    (text.matches(',').count() == 1 && is_grouped(text, ','))
        || text.parse().is_ok_and(|number: f64| !number.is_finite())
}

fn without_percent(text: &str) -> &str {
    text.strip_suffix('%').map_or(text, str::trim_end)
}
