//! Values as literals of SQL, which is how parameters and results travel.

use rusqlite::types::{Value, ValueRef};

/// Rewrites a parameter for [`parse`], which stored commands rely on. A number that would be
/// printed differently, such as the version `1.10`, becomes text unless it is marked with `real:`.
pub(crate) fn disambiguate(text: &str) -> String {
    let marked = text
        .strip_prefix("real:")
        .and_then(|it| it.parse::<f64>().ok());
    if let Some(number) = marked.filter(|it| it.is_finite()) {
        return literal(ValueRef::Real(number));
    }
    match parse_real(text) {
        Some(number) if literal((&number).into()) != text => format!("'{text}'"),
        _ => text.to_owned(),
    }
}

/// Reads a literal. Anything else is text as it stands, such as `Ada` or `007`.
pub(crate) fn parse(text: &str) -> Value {
    let integer = text.parse().ok().map(Value::Integer);
    let integer = integer.filter(|value| literal(value.into()) == text);
    let value = integer.or_else(|| parse_real(text));
    let value = value.or_else(|| parse_text(text));
    let value = value.or_else(|| parse_blob(text));
    value.unwrap_or_else(|| match text {
        "NULL" => Value::Null,
        _ => Value::Text(text.to_owned()),
    })
}

fn parse_real(text: &str) -> Option<Value> {
    let number: f64 = text.parse().ok()?;
    let is_literal = text.contains('.') || literal(ValueRef::Real(number)) == text;
    (is_literal && number.is_finite()).then_some(Value::Real(number))
}

fn parse_text(text: &str) -> Option<Value> {
    let inner = text.strip_prefix('\'')?.strip_suffix('\'')?;
    let is_one_literal = !inner.replace("''", "").contains('\'');
    is_one_literal.then(|| Value::Text(inner.replace("''", "'")))
}

fn parse_blob(text: &str) -> Option<Value> {
    let digits = text.strip_prefix("X'")?.strip_suffix('\'')?;
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes = (0..digits.len()).step_by(2).map(byte);
    bytes.collect::<Option<_>>().map(Value::Blob)
}

pub(crate) fn literal(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Null => "NULL".to_owned(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => format!("{number:?}"),
        ValueRef::Text(bytes) => match str::from_utf8(bytes) {
            Ok(text) => format!("'{}'", text.replace('\'', "''")),
            Err(_) => format!("CAST({} AS TEXT)", literal(ValueRef::Blob(bytes))),
        },
        ValueRef::Blob(bytes) => format!("X'{bytes:02X?}'").replace(['[', ']', ',', ' '], ""),
    }
}
