//! Derived rows, which are converted column by column, have the values that Arrow has written.

use arrow_array::{Date32Array, Float64Array, Int64Array, UInt64Array};
use chrono::{Days, NaiveDate};
use rdd::{BadRows, Condition, Context, ParquetFormat, ReadOptions};
use rust_decimal::Decimal;

use super::{array, decimals, encode, read_with};
use crate::datasets::{assert_fails, numbered_files};

/// Enough for several batches of the decoder, and for an incomplete one.
const ROWS: i32 = 10_001;
/// The index of the row whose `small` does not fit.
const BAD: i32 = 5_000;

#[derive(Clone, Debug, PartialEq, rdd::Row)]
struct Reading {
    id: i64,
    small: i16,
    #[row(rename = "level")]
    value: f64,
    price: Decimal,
    day: NaiveDate,
    even: Option<i64>,
}

fn reading(n: i32) -> Reading {
    let epoch = NaiveDate::from_ymd_opt(1970, 1, 1).unwrap();
    Reading {
        id: n.into(),
        small: (-n).try_into().unwrap(),
        value: f64::from(n) / 4.0,
        price: Decimal::new(n.into(), 2),
        day: epoch + Days::new(n.try_into().unwrap()),
        even: (n % 2 == 0).then_some(n.into()),
    }
}

/// The columns have another order than the fields.
fn file() -> Vec<u8> {
    let numbers = || (0..ROWS).map(i64::from);
    let small = numbers().map(|n| if n == i64::from(BAD) { 1 << 20 } else { -n });
    let even = numbers().map(|n| (n % 2 == 0).then_some(n));
    let levels = (0..ROWS).map(|n| f64::from(n) / 4.0);
    let digits = Vec::from_iter(numbers().map(i128::from));
    encode([
        ("even", array(Int64Array::from_iter(even))),
        ("day", array(Date32Array::from_iter_values(0..ROWS))),
        ("price", decimals(&digits, 12, 2)),
        ("level", array(Float64Array::from_iter_values(levels))),
        ("small", array(Int64Array::from_iter_values(small))),
        ("id", array(Int64Array::from_iter_values(numbers()))),
    ])
}

#[test]
fn selected_rows_are_read_and_saved_and_a_bad_one_is_skipped_alone() {
    let input = numbered_files(&[file()]);
    let failed = read_with::<Reading>(input.path(), &ReadOptions::default());
    assert_fails(failed, "row 5001: column small");

    let context = Context::local(1).unwrap();
    let bad = BadRows::new(&context);
    let options = ReadOptions::default().filter(Condition::gt("id", 700));
    let options = options.skip_bad_rows(&bad);
    let rows = context.read_parquet_with::<Reading>(input.path(), &options);
    let rows = rows.unwrap();
    let expected = Vec::from_iter((701..ROWS).filter(|n| *n != BAD).map(reading));
    assert_eq!(rows.collect().unwrap(), expected);
    assert_eq!(bad.count(), 1);

    let output = tempfile::tempdir().unwrap();
    let output = output.path().join("readings");
    let format = ParquetFormat::default().decimals(12, 2);
    rows.save_as_parquet_rows_with(&output, &format).unwrap();
    assert_eq!(read_with(&output, &ReadOptions::default()), Ok(expected));
}

#[test]
fn an_unsigned_column_is_not_copied_into_a_signed_field() {
    #[derive(Clone, Debug, rdd::Row)]
    struct Key {
        id: i64,
    }
    let ids = UInt64Array::from(vec![1, 2, u64::MAX]);
    let input = numbered_files(&[encode([("id", array(ids))])]);
    let rows = read_with::<Key>(input.path(), &ReadOptions::default());
    assert_fails(rows, "row 3: column id");
}
