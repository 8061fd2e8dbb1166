//! Exchanges a generated table of every supported type with pyarrow and `DuckDB`.

use std::collections::BTreeMap;
use std::process::Command;

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use rdd::{ColumnType, Context, ParquetFormat, ReadOptions, TimeUnit};
use rust_decimal::Decimal;
use serde_bytes::ByteBuf;
use uuid::Uuid;

use super::read_with;

#[derive(Clone, Debug, PartialEq, rdd::Row, serde::Deserialize)]
struct Item {
    day: Option<NaiveDate>,
    price: Option<Decimal>,
}

#[derive(Clone, Debug, PartialEq, rdd::Row, serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    flag: Option<bool>,
    i8: Option<i8>,
    i16: Option<i16>,
    i32: Option<i32>,
    i64: Option<i64>,
    u8: Option<u8>,
    u16: Option<u16>,
    u32: Option<u32>,
    u64: Option<u64>,
    f32: Option<f32>,
    f64: Option<f64>,
    money: Option<Decimal>,
    ratio: Option<Decimal>,
    huge: Option<i128>,
    time: Option<NaiveTime>,
    local: Option<NaiveDateTime>,
    instant: Option<DateTime<Utc>>,
    millis: Option<NaiveDateTime>,
    nanos: Option<NaiveDateTime>,
    text: Option<String>,
    bytes: Option<ByteBuf>,
    id: Option<Uuid>,
    item: Option<Item>,
    items: Option<Vec<Option<Item>>>,
    named: Option<BTreeMap<String, Option<Item>>>,
}

fn python(arguments: &[&str]) -> bool {
    Command::new("python3")
        .args(arguments)
        .status()
        .is_ok_and(|status| status.success())
}

#[test]
#[ignore = "long test"]
fn long_tables_of_peers_have_equal_values_and_types() {
    test_support::require!("pyarrow", python(&["-c", "import duckdb, polars, pyarrow"]));
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let peers = |step| {
        python(&[
            "-c",
            include_str!("peers.py"),
            step,
            directory.path().to_str().unwrap(),
        ])
    };
    assert!(peers("write"));
    let rows: Vec<Row> =
        serde_json::from_slice(&std::fs::read(path("rows.json")).unwrap()).unwrap();
    for peer in ["pyarrow", "duckdb"] {
        let found = read_with::<Row>(path(peer), &ReadOptions::default()).unwrap();
        assert_eq!(found.len(), rows.len());
        for (found, expected) in found.iter().zip(&rows) {
            assert_eq!(found, expected, "{peer}");
        }
    }
    let decimal = |precision, scale| ColumnType::Decimal { precision, scale };
    let format = ParquetFormat::default()
        .column("money", decimal(18, 4))
        .column("item.price", decimal(9, 2))
        .column("items.price", decimal(9, 2))
        .column("named.value.price", decimal(9, 2))
        .column("millis", ColumnType::LocalTimestamp(TimeUnit::Milliseconds))
        .column("nanos", ColumnType::LocalTimestamp(TimeUnit::Nanoseconds));
    let rows = Context::local(1).unwrap().parallelize(rows, 1);
    rows.save_as_parquet_rows_with(path("rdd"), &format)
        .unwrap();
    let floats = rows.map(|row| (row.f32, row.f64));
    floats.save_as_parquet_rows(path("floats")).unwrap();
    assert!(peers("check"));
}
