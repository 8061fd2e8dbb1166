//! Rows with dates and decimals, and the types of their saved columns.
#![cfg(feature = "parquet")]

use std::fs::File;
use std::path::Path;

use chrono::{DateTime, FixedOffset, NaiveDate, NaiveTime, Timelike, Utc};
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use rdd::ParquetFormat;
use rust_decimal::Decimal;
use tempfile::tempdir;

use super::*;
use crate::datasets::{assert_fails, numbered_files};

fn saved_types(directory: &Path) -> Vec<String> {
    let file = File::open(directory.join("part-00000.parquet")).unwrap();
    let reader = ParquetRecordBatchReaderBuilder::try_new(file).unwrap();
    let fields = reader.schema().fields().iter();
    fields.map(|field| field.data_type().to_string()).collect()
}

#[derive(Clone, Debug, Row)]
struct Typed {
    price: Decimal,
    days: Vec<Option<NaiveDate>>,
    time: NaiveTime,
    instant: DateTime<Utc>,
    local: DateTime<FixedOffset>,
    id: uuid::Uuid,
}

fn typed(rng: &mut Rng) -> Typed {
    let instant = DateTime::from_timestamp(rng.i64(-1 << 42..1 << 42), rng.u32(..1_000_000_000));
    let instant = instant.unwrap();
    let offset = FixedOffset::east_opt(rng.i32(-86_399..86_400)).unwrap();
    let digits = rng.i128(..) >> rng.choice([33, 100, 127]).unwrap();
    Typed {
        price: -Decimal::from_i128_with_scale(digits, rng.u32(..29)),
        days: vec![
            Some(instant.date_naive()),
            None,
            Some(NaiveDate::MIN),
            Some(NaiveDate::MAX),
        ],
        // Half of these are leap seconds.
        time: instant
            .time()
            .with_nanosecond(rng.u32(..2_000_000_000))
            .unwrap(),
        instant,
        local: instant.with_timezone(&offset),
        id: uuid::Uuid::from_u128(rng.u128(..)),
    }
}

#[test]
fn dates_and_decimals_are_exact() {
    assert_exact_without_warning(typed, buffering_job);
}

#[test]
fn derived_rows_choose_the_digits_of_their_decimals() {
    #[derive(Clone, Debug, PartialEq, Row)]
    struct Sale {
        price: Decimal,
        tax: Option<Decimal>,
        at: DateTime<Utc>,
    }

    let sale = Sale {
        price: Decimal::new(1_999, 2),
        tax: None,
        at: DateTime::from_timestamp_micros(1_700_000_000_000_250).unwrap(),
    };
    let (context, directory) = (with_budget(1 << 30), tempdir().unwrap());
    let (sales, output) = (
        context.parallelize([sale.clone()], 1),
        directory.path().join("a"),
    );
    assert_fails(
        sales.save_as_parquet_rows(&output),
        "ParquetFormat::decimals",
    );
    let format = ParquetFormat::default().decimals(12, 2);
    sales.save_as_parquet_rows_with(&output, &format).unwrap();
    let types = [
        "Decimal128(12, 2)",
        "Decimal128(12, 2)",
        "Timestamp(µs, \"UTC\")",
    ];
    assert_eq!(saved_types(&output), types);
    assert_eq!(
        context.read_parquet(&output).unwrap().collect(),
        Ok(vec![sale])
    );
}

#[test]
fn dates_are_read_in_their_stated_format() {
    #[derive(Clone, Debug, Row)]
    struct Visit {
        day: Option<NaiveDate>,
        at: DateTime<Utc>,
        opens: NaiveTime,
    }

    let options = rdd::ReadOptions::default()
        .date_format("day", "%m/%d/%Y")
        .date_format("at", "%d.%m.%Y %H:%M %z")
        .date_format("opens", "%I:%M %p");
    let read = |day| {
        let input = numbered_files(&[format!(
            "day,at,opens\n{day},01.02.2024 10:30 +0100,9:05 PM"
        )]);
        let format = rdd::CsvFormat::default();
        let visits = with_budget(1 << 30).read_csv_with::<Visit>(input.path(), &format, &options);
        visits.unwrap().map(|visit| format!("{visit:?}")).collect()
    };
    let expected = "Visit { day: Some(2023-12-31), at: 2024-02-01T09:30:00Z, opens: 21:05:00 }";
    assert_eq!(read("12/31/2023").unwrap(), [expected]);
    for day in ["12/31/23", "31/12/2023", "02/30/2023", "2023-12-31"] {
        assert_fails(read(day), "does not have the format %m/%d/%Y");
    }
}

#[test]
fn a_column_that_no_parquet_file_has_is_refused() {
    #[derive(Clone, Row)]
    struct Stored {
        id: u8,
        discuont: Option<f64>,
    }

    let (context, directory) = (with_budget(1 << 30), tempdir().unwrap());
    let path = directory.path().join("sales");
    let stored = Stored {
        id: 1,
        discuont: Some(5.0),
    };
    context
        .parallelize([stored], 1)
        .save_as_parquet_rows(&path)
        .unwrap();
    assert_fails(
        context.read_parquet::<contract::Sale>(&path),
        "no column discount",
    );
}

#[test]
fn floats_have_the_column_order_that_old_readers_know() {
    use parquet::basic::{ColumnOrder, Compression};

    let (context, directory) = (with_budget(1 << 30), tempdir().unwrap());
    let path = directory.path().join("floats");
    let rows = vec![(1u8, 0.25f64, vec![(-1.5f32, "a".to_owned())])];
    let location = rdd::Location::from(&path).zstd();
    context
        .parallelize(rows.clone(), 1)
        .save_as_parquet_rows(location)
        .unwrap();
    let file = File::open(path.join("part-00000.parquet")).unwrap();
    let reader = ParquetRecordBatchReaderBuilder::try_new(file).unwrap();
    let orders = reader.metadata().file_metadata().column_orders().unwrap();
    assert_eq!(orders.len(), 4);
    assert!(
        orders
            .iter()
            .all(|order| matches!(order, ColumnOrder::TYPE_DEFINED_ORDER(_)))
    );
    let compression = reader.metadata().row_group(0).column(0).compression();
    assert!(matches!(compression, Compression::ZSTD(_)));
    assert_eq!(context.read_parquet(&path).unwrap().collect(), Ok(rows));
}
