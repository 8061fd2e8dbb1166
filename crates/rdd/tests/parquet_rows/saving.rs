//! Saved columns have Parquet's types, and hold exactly the saved values.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::IpAddr;

use arrow_array::*;
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use rdd::TimeUnit::{Microseconds, Milliseconds, Nanoseconds};
use rdd::{ColumnType, Context, JobError, ParquetFormat, Row};
use rust_decimal::Decimal;
use uuid::Uuid;

use super::{array, decimals, parse, read_files};
use crate::datasets::{assert_fails, numbered_files};

const CENTS: ColumnType = ColumnType::Decimal {
    precision: 4,
    scale: 2,
};
const UUID: &str = "11111111-1111-1111-1111-111111111111";

fn save<T: Row>(rows: &[T], types: &[(&str, ColumnType)]) -> Result<Vec<u8>, JobError> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("out");
    let format = types
        .iter()
        .fold(ParquetFormat::default(), |format, (path, stated)| {
            format.column(*path, *stated)
        });
    Context::local(1)
        .unwrap()
        .parallelize(rows.to_vec(), 1)
        .save_as_parquet_rows_with(&path, &format)?;
    Ok(std::fs::read(path.join("part-00000.parquet")).unwrap())
}

fn arrays(file: &[u8]) -> Vec<ArrayRef> {
    let directory = numbered_files(&[file]);
    let file = File::open(directory.path().join("00")).unwrap();
    let mut batches = ParquetRecordBatchReader::try_new(file, 10).unwrap();
    batches.next().unwrap().unwrap().columns().to_vec()
}

#[test]
fn known_types_and_their_text_give_typed_columns() {
    let texts = [
        "1969-12-31",
        "00:00:01.500",
        "1969-12-31T23:59:59.999999",
        "1970-01-01T00:01:00Z",
        "19.990000000000000000",
        UUID,
    ]
    .map(String::from);
    let expected = [
        array(Date32Array::from(vec![-1])),
        array(Time64MicrosecondArray::from(vec![1_500_000])),
        array(TimestampMicrosecondArray::from(vec![-1])),
        array(TimestampMicrosecondArray::from(vec![60_000_000]).with_timezone("UTC")),
        decimals(&[1999 * 10i128.pow(16)], 38, 18),
        array(FixedSizeBinaryArray::new(16, vec![0x11u8; 16].into(), None)),
    ];
    let row: (
        NaiveDate,
        NaiveTime,
        NaiveDateTime,
        DateTime<Utc>,
        Decimal,
        Uuid,
    ) = serde_json::from_value(texts.to_vec().into()).unwrap();
    let types = [
        ("0", ColumnType::Date),
        ("1", ColumnType::Time(Microseconds)),
        ("2", ColumnType::LocalTimestamp(Microseconds)),
        ("3", ColumnType::Timestamp(Microseconds)),
        (
            "4",
            ColumnType::Decimal {
                precision: 38,
                scale: 18,
            },
        ),
        ("5", ColumnType::Uuid),
    ];
    let texts = vec![texts];
    for file in [save(&[row], &types[4..5]), save(&texts, &types)] {
        let files = [file.unwrap()];
        assert_eq!(arrays(&files[0]), expected);
        assert_eq!(read_files(&files), Ok(vec![row]));
        assert_eq!(read_files(&files), Ok(texts.clone()));
    }
}

#[test]
fn values_that_a_column_cannot_hold_are_refused() {
    let save_text = |text: &str, stated| save(&[(text.to_owned(),)], &[("0", stated)]);
    assert_eq!(
        arrays(&save_text("-9.9990e1", CENTS).unwrap()),
        [decimals(&[-9999], 4, 2)]
    );
    for (text, stated, cause) in [
        ("1.999", CENTS, "is not a valid Decimal"),
        ("100", CENTS, "is not a valid Decimal"),
        ("", CENTS, "no value"),
        ("-.", CENTS, "is not a valid"),
        ("1e999", ColumnType::Float64, "is not a valid"),
        (
            "1",
            ColumnType::Decimal {
                precision: 39,
                scale: 0,
            },
            "from 1 to 38",
        ),
        ("2023-02-29", ColumnType::Date, "is not a valid"),
        ("23:59:60", ColumnType::Time(Milliseconds), "is not a valid"),
        (
            "00:00:00.0001",
            ColumnType::Time(Milliseconds),
            "round the value",
        ),
        (
            "9999-01-01T00:00:00Z",
            ColumnType::Timestamp(Nanoseconds),
            "is not a valid",
        ),
        (
            "2000-01-01 00:00:00",
            ColumnType::Timestamp(Nanoseconds),
            "is not a valid instant",
        ),
    ] {
        let result = save_text(text, stated);
        assert_fails(result.clone(), "column 0: ");
        assert_fails(result, cause);
    }
    assert_fails(
        save(&[(String::new(),)], &[("price", CENTS)]),
        "stated for price",
    );
}

#[test]
fn nested_nulls_and_attributes_survive() {
    #[derive(Clone, Debug, PartialEq, rdd::Row)]
    struct Item {
        #[row(alias = "cost", alias = "value")]
        price: Decimal,
        count: u8,
        host: IpAddr,
        id: Option<Uuid>,
        bytes: Vec<u8>,
    }
    let item = |id| {
        Some(Item {
            price: parse("19.99"),
            count: u8::MAX,
            host: parse("::1"),
            id,
            bytes: vec![0, 255],
        })
    };
    let days = BTreeMap::from([
        (NaiveDate::MIN, None),
        (NaiveDate::MAX, Some(-1i128 << 100)),
    ]);
    let rows = vec![
        (None, Some(days)),
        (Some(vec![item(None), None, item(Some(parse(UUID)))]), None),
        (Some(vec![]), Some([].into())),
    ];
    let file = save(
        &rows,
        &[("0.price", CENTS), ("0.bytes", ColumnType::Binary)],
    );
    assert_eq!(read_files(&[file.unwrap()]), Ok(rows));
}

#[test]
fn types_without_fixed_columns_are_refused() {
    #[derive(Clone, rdd::Row)]
    struct Tree(Vec<Self>);
    #[derive(Clone, rdd::Row)]
    enum Payment {
        Cash,
        Card(u8),
    }
    assert_fails(save(&[(Tree(vec![]),)], &[]), "recursive");
    assert_fails(save(&[(Payment::Card(1),)], &[]), "Card holds data");
    assert_fails(save(&[1], &[]), "no fixed columns");
}
