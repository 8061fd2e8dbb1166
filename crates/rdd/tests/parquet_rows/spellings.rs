//! Text is the same date or decimal in CSV, JSON and Parquet, or is refused in all of them.

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use rdd::arrow_array::StringArray;
use rdd::{Context, Data};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};

use super::{Flattened, array, encode, parse, read_files};
use crate::datasets::{assert_fails, numbered_files};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Row {
    date: NaiveDate,
    time: NaiveTime,
    local: NaiveDateTime,
    instant: DateTime<Utc>,
    decimal: Decimal,
    text: String,
}

fn read<T: Data>(column: &str, text: &str) -> [Result<Vec<T>, String>; 3] {
    let context = Context::local(1).unwrap();
    let csv = numbered_files(&[format!("{column}\n{text}")]);
    let json = numbered_files(&[format!("{{{column:?}: {text:?}}}")]);
    let [csv, json] = [context.read_csv(&csv), context.read_json_lines(&json)]
        .map(|rows| rows.unwrap().collect().map_err(|error| error.to_string()));
    [
        csv,
        json,
        read_files(&[encode([(column, array(StringArray::from(vec![text])))])]),
    ]
}

#[test]
fn omitted_parts_of_a_timestamp_are_zero() {
    let row = Row::default;
    for (column, text, expected) in [
        (
            "date",
            "2026-01-02 00:00:00.0",
            Row {
                date: parse("2026-01-02"),
                ..row()
            },
        ),
        (
            "local",
            "2026-01-02",
            Row {
                local: parse("2026-01-02T00:00:00"),
                ..row()
            },
        ),
        (
            "local",
            "2026-01-02 03:04",
            Row {
                local: parse("2026-01-02T03:04:00"),
                ..row()
            },
        ),
        (
            "instant",
            "2026-01-02T03:04+01",
            Row {
                instant: parse("2026-01-02T02:04:00Z"),
                ..row()
            },
        ),
    ] {
        for rows in read(column, text) {
            assert_eq!(rows, Ok(vec![expected.clone()]));
        }
    }
}

#[test]
fn changed_values_are_refused_also_under_flatten() {
    for (column, text, cause) in [
        ("date", "31-12-24", "as a String"),
        ("date", "2026-01-02 00:00:01", "00: "),
        ("instant", "2026-01-02", "00: "),
        ("local", "24-1-2T03:04:05", "as a String"),
        ("time", "03:04:05.0000000001", "nanosecond"),
        (
            "instant",
            "2026-01-02T03:04:05.1234567891+01:00",
            "nanosecond",
        ),
        ("decimal", "1.234567890123456789012345678901", "ecimal"),
        ("decimal", "0.000000000000000000000000000001", "ecimal"),
    ] {
        for rows in read::<Row>(column, text) {
            assert_fails(rows, cause);
        }
        for rows in read::<Flattened<Row>>(column, text) {
            assert_fails(rows, cause);
        }
        for rows in read::<Flattened<Row>>("text", text) {
            assert_eq!(rows.unwrap()[0].inner.text, text);
        }
        for rows in read::<Flattened<Row>>("unused", text) {
            assert_eq!(rows.unwrap()[0].inner, Row::default());
        }
    }
}
