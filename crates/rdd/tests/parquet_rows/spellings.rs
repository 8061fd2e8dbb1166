//! Text is the same date or decimal in CSV, JSON and Parquet, or is refused in all of them.

use std::any::type_name;

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use rdd::arrow_array::StringArray;
use rdd::{Context, CsvFormat, Data, ReadOptions};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};

use super::{Flattened, array, encode, parse};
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
    let parquet = numbered_files(&[encode([(column, array(StringArray::from(vec![text])))])]);
    // The fields of `Flattened` are hidden, so they cannot be named.
    let mut options = ReadOptions::default();
    if type_name::<T>() == type_name::<Row>() {
        options = options.may_be_absent(["date", "time", "local", "instant", "decimal", "text"]);
    }
    [
        context.read_csv_with(&csv, &CsvFormat::default(), &options),
        context.read_json_lines_with(&json, &options),
        context.read_parquet_with(&parquet, &options),
    ]
    .map(|rows| rows.unwrap().collect().map_err(|error| error.to_string()))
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
