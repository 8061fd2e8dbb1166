//! Detects values that serde has changed after it buffered them.
//!
//! Under `flatten` and in tagged or untagged enums, a reader does not learn the type of a field.
//! It therefore notes the rare values that some type would get wrong, and looks for the wrong
//! values in the finished row. The notes are thread-local, so that the deserializers of single
//! values need no further pointer.

use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};

use ciborium::Value;
use serde::Serialize;
use serde::de::Error;

use crate::files::spelling::{
    DECIMAL_DIGITS, NANOSECOND_DIGITS, decimal_error, exceeds_decimal, exceeds_nanoseconds,
    has_short_year, nanosecond_error,
};

/// Below this magnitude, the 17 digits of a float can need more places than a `Decimal` has.
const SMALL_FLOAT: f64 = 1e-11;

thread_local! {
    /// Whether `NOTES` has entries. It has no destructor, so it is cheaper to test for each row.
    static IS_PENDING: Cell<bool> = const { Cell::new(false) };
    static NOTES: RefCell<Vec<Note>> = const { RefCell::new(Vec::new()) };
}

/// A row is refused if it lacks `original`, and has `changed`.
struct Note {
    original: Mark,
    changed: Mark,
    error: String,
}

/// Something to look for in a finished row.
#[derive(PartialEq, Eq, Hash)]
enum Mark {
    /// The bits of a float's magnitude.
    Float(u64),
    Text(String),
    /// Text that starts with this year, month and day.
    Date([u16; 3]),
    /// Text with these seconds of a time, without trailing zeros.
    Seconds(String),
    /// A number with as many digits as a `Decimal` holds, by the bits of its nearest `f32`.
    FullDecimal(u32),
    /// A null with this key, or in a list or a nested map.
    Null(Option<String>),
}

impl Mark {
    fn float(value: f64) -> Self {
        Self::Float(value.abs().to_bits())
    }

    fn date(text: &str) -> Option<Self> {
        let mut numbers = text
            .splitn(3, '-')
            .map(|part| leading_digits(part.trim_start()).parse().ok());
        Some(Self::Date([
            numbers.next()??,
            numbers.next()??,
            numbers.next()??,
        ]))
    }

    fn seconds(text: &str) -> Option<Self> {
        let seconds = text.split(':').nth(2)?;
        let fraction = seconds
            .split_once('.')
            .map_or("", |parts| leading_digits(parts.1));
        let fraction = fraction[..fraction.len().min(NANOSECOND_DIGITS)].trim_end_matches('0');
        Some(Self::Seconds(format!(
            "{}.{fraction}",
            leading_digits(seconds)
        )))
    }

    fn full_decimal(text: &str) -> Option<Self> {
        let value = (text.len() >= DECIMAL_DIGITS).then(|| text.parse::<f64>().ok())??;
        // Adding one makes numbers equal that differ only beyond the places of a `Decimal`.
        let nearest: f32 = num_traits::cast(value.abs() + 1.0)?;
        Some(Self::FullDecimal(nearest.to_bits()))
    }
}

fn leading_digits(text: &str) -> &str {
    &text[..text.bytes().take_while(u8::is_ascii_digit).count()]
}

/// Returns whether the visitor `V` stores a value for a type that it does not know yet.
#[inline(always)]
pub(crate) fn is_buffer<V>() -> bool {
    let name = type_name::<V>();
    // Unlike the search, the other tests are decided at compile time.
    name.starts_with("serde")
        && !name.ends_with("::StringVisitor")
        && name.contains("ContentVisitor")
}

fn note(original: Mark, changed: Mark, error: String) {
    NOTES.with_borrow_mut(|notes| {
        notes.push(Note {
            original,
            changed,
            error,
        });
    });
    IS_PENDING.set(true);
}

/// Notes a float that is too large for `f32`, or of which a `Decimal` would not get all digits.
#[inline]
pub(crate) fn note_float<V>(value: f64, is_exact: impl FnOnce() -> bool) {
    if !is_buffer::<V>() || !value.is_finite() {
        return;
    }
    if value.abs() > f32::MAX.into() {
        let error = format!("{value:?} does not fit f32: use f64");
        note(Mark::float(value), Mark::float(f64::INFINITY), error);
    } else if value != 0.0
        && value.abs() < SMALL_FLOAT
        && let Some((rounded, error)) = misreading(&value.to_string())
    {
        note(Mark::float(value), rounded, error);
    } else if !is_exact() {
        let error =
            format!("a decimal would be rounded to {value}: move it out of `flatten` or the enum");
        note(Mark::float(value), Mark::Text(value.to_string()), error);
    }
}

/// Notes text that `chrono` or `rust_decimal` would accept, but take for another value.
#[inline]
pub(crate) fn note_text<V>(text: &str) {
    if is_buffer::<V>()
        && matches!(
            text.trim_ascii_start().as_bytes(),
            [b'0'..=b'9' | b'+' | b'-' | b'.', ..]
        )
        && let Some((changed, error)) = misreading(text)
    {
        note(Mark::Text(text.to_owned()), changed, error);
    }
}

fn misreading(text: &str) -> Option<(Mark, String)> {
    if has_short_year(text) {
        let date = Mark::date(text)?;
        Some((
            date,
            format!("{text:.60} has no year of four digits: read it as a String"),
        ))
    } else if text.contains(':') && exceeds_nanoseconds(text) {
        Some((Mark::seconds(text)?, nanosecond_error(text)))
    } else {
        let rounded = Mark::full_decimal(text)?;
        exceeds_decimal(text).then(|| (rounded, decimal_error(text)))
    }
}

/// Refuses or notes a NaN or an infinity, which `serde_json::Value` turns into null.
#[cfg(feature = "parquet")]
pub(crate) fn check_finite<V, E: Error>(value: f64, key: Option<&str>) -> Result<(), E> {
    let error = || format!("JSON has no {value}: read it as an f64");
    if !value.is_finite() && is_buffer::<V>() {
        note(
            Mark::float(value),
            Mark::Null(key.map(str::to_owned)),
            error(),
        );
    } else if !value.is_finite() && type_name::<V>().contains("serde_json::value::") {
        return Err(E::custom(error()));
    }
    Ok(())
}

#[inline(always)]
pub(crate) fn is_pending() -> bool {
    IS_PENDING.get()
}

pub(crate) fn clear_notes() {
    IS_PENDING.set(false);
    NOTES.take();
}

/// Replaces the row that has just been read by an error, if a noted value was changed.
#[inline(always)]
pub(crate) fn verify<T: Serialize, E: Error>(row: &mut Result<T, E>) {
    if is_pending()
        && let Some(message) = find_change(
            row.as_ref()
                .ok()
                .and_then(|row| Value::serialized(row).ok()),
        )
    {
        *row = Err(E::custom(message));
    }
}

#[cold]
fn find_change(row: Option<Value>) -> Option<String> {
    IS_PENDING.set(false);
    let (mut notes, mut counts) = (NOTES.take(), HashMap::new());
    count_values(&row?, None, &mut counts);
    notes.retain(|note| {
        let unchanged = counts.get_mut(&note.original).filter(|count| **count > 0);
        unchanged.map(|count| *count -= 1).is_none()
    });
    // Only values that no note explains can be changed ones.
    let mut marks = HashSet::new();
    for (mark, _) in counts.into_iter().filter(|(_, count)| *count > 0) {
        if let Mark::Text(text) = &mark {
            marks.extend(
                [Mark::date, Mark::seconds, Mark::full_decimal]
                    .iter()
                    .filter_map(|of| of(text)),
            );
        }
        marks.insert(mark);
    }
    let changed = notes.into_iter().find(|note| marks.contains(&note.changed));
    changed.map(|note| note.error)
}

fn count_values(value: &Value, key: Option<&str>, counts: &mut HashMap<Mark, usize>) {
    let mark = match value {
        Value::Float(float) => Mark::float(*float),
        Value::Text(text) => Mark::Text(text.clone()),
        Value::Null => Mark::Null(key.map(str::to_owned)),
        Value::Array(values) => {
            return values
                .iter()
                .for_each(|value| count_values(value, None, counts));
        }
        Value::Map(entries) => {
            for (name, value) in entries {
                count_values(name, key, counts);
                if key.is_some() && value.is_null() {
                    count_values(value, None, counts);
                }
                count_values(value, name.as_text(), counts);
            }
            return;
        }
        _ => return,
    };
    *counts.entry(mark).or_default() += 1;
}
