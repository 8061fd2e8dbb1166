//! Dates and timestamps have the meaning that their writer gave them.

use arrow_array::{ArrayRef, Date32Array, TimestampMillisecondArray, TimestampNanosecondArray};
use chrono::{DateTime, NaiveDate, NaiveDateTime, Utc};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::WriterProperties;
use rdd::{Condition, ReadOptions};

use super::{array, encode_with, parse, read_files, read_with};
use crate::datasets::{assert_fails, numbered_files};

fn from_spark(key: &str, value: &str, column: ArrayRef) -> [Vec<u8>; 1] {
    let entry = KeyValue::new(format!("org.apache.spark.{key}"), value.to_owned());
    let properties = WriterProperties::builder()
        .set_key_value_metadata(Some(vec![entry]))
        .set_max_row_group_row_count(Some(1));
    [encode_with([("x", column)], properties.build())]
}

#[test]
fn julian_dates_of_spark_are_rebased() {
    // The Julian day numbers of these dates. The third is 1000-02-29 in the Julian calendar.
    let numbers = [
        1_721_424, 2_086_366, 2_086_367, 2_086_368, 2_299_160, 2_299_161,
    ];
    let dates = [
        "0001-01-01",
        "1000-02-28",
        "1000-03-01",
        "1000-03-01",
        "1582-10-04",
        "1582-10-15",
    ]
    .map(|date| (parse::<NaiveDate>(date),));
    let days = array(Date32Array::from_iter_values(
        numbers.map(|day| day - 2_440_588),
    ));
    for (key, value) in [("version", "2.4.8"), ("legacyDateTime", "")] {
        let files = from_spark(key, value, days.clone());
        assert_eq!(read_files(&files), Ok(dates.to_vec()));
        let first = ReadOptions::default().filter(Condition::eq("x", dates[0].0));
        assert_eq!(
            read_with(numbered_files(&files).path(), &first),
            Ok(vec![dates[0]])
        );
    }
    let modern = read_files::<(NaiveDate,)>(&from_spark("version", "3.5.0", days));
    assert_eq!(modern.unwrap()[4].0, parse("1582-10-14"));
}

#[test]
fn early_timestamps_of_spark_are_refused() {
    let early = -719_164 * 86_400_000;
    let times = TimestampMillisecondArray::from(vec![0, early]).with_timezone_utc();
    let files = from_spark("legacyDateTime", "", array(times));
    assert_fails(
        read_files::<(DateTime<Utc>,)>(&files),
        "row 2: column 0: so early",
    );
    assert_eq!(read_files(&files), Ok(vec![(0,), (early,)]));
}

#[test]
fn infinity_of_duckdb_is_no_date() {
    let read = |writer: &str| {
        let properties = WriterProperties::builder().set_created_by(writer.into());
        let last = array(TimestampNanosecondArray::from(vec![i64::MAX]));
        read_files::<(NaiveDateTime,)>(&[encode_with([("x", last)], properties.build())])
    };
    assert_fails(read("DuckDB version v2.0.1"), "infinite");
    assert_eq!(
        read("parquet-cpp-arrow"),
        Ok(vec![(parse("2262-04-11T23:47:16.854775807"),)])
    );
}
