//! Tests reading and writing Parquet.
#![cfg(all(feature = "threads", feature = "parquet"))]

mod conditions;
mod dialects;
mod integrity;
mod peers;
mod reading;
mod saving;
mod whole_columns;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use arrow_array::{
    Array, ArrayRef, Decimal128Array, Int32Array, RecordBatch, StringArray,
    TimestampMillisecondArray,
};
use parquet::arrow::ArrowWriter;
use parquet::basic::{BrotliLevel, Compression, GzipLevel, ZstdLevel};
use parquet::file::properties::WriterProperties;
use rdd::{BadRows, Context, ReadOptions, Row};

use crate::datasets::{Sale, assert_fails, numbered_files, sale};

/// Returns a Parquet file with 100 rows in ten row groups. The integer columns are null in row 57.
fn file(names: &[&str], compression: Compression) -> Vec<u8> {
    let column = |name: &str| -> ArrayRef {
        match name {
            "town" => Arc::new(StringArray::from(vec!["a"; 100])),
            "time" => Arc::new(
                TimestampMillisecondArray::from(vec![0; 100]).with_timezone("Europe/Berlin"),
            ),
            _ => Arc::new(Int32Array::from_iter(
                (1..=100).map(|n| (n != 57).then_some(n)),
            )),
        }
    };
    let properties = WriterProperties::builder()
        .set_compression(compression)
        .set_max_row_group_row_count(Some(10));
    encode_with(
        names.iter().map(|name| (*name, column(name))),
        properties.build(),
    )
}

fn encode_with<'a>(
    columns: impl IntoIterator<Item = (&'a str, ArrayRef)>,
    properties: WriterProperties,
) -> Vec<u8> {
    let batch = RecordBatch::try_from_iter(columns).unwrap();
    let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), Some(properties)).unwrap();
    writer.write(&batch).unwrap();
    writer.into_inner().unwrap()
}

fn encode<'a>(columns: impl IntoIterator<Item = (&'a str, ArrayRef)>) -> Vec<u8> {
    encode_with(columns, WriterProperties::default())
}

fn array(values: impl Array + 'static) -> ArrayRef {
    Arc::new(values)
}

fn decimals(digits: &[i128], precision: u8, scale: i8) -> ArrayRef {
    array(
        Decimal128Array::from(digits.to_vec())
            .with_precision_and_scale(precision, scale)
            .unwrap(),
    )
}

fn parse<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn read_with<T: Row>(path: impl AsRef<Path>, options: &ReadOptions) -> Result<Vec<T>, String> {
    let rows = Context::local(1).unwrap().read_parquet_with(path, options);
    rows.map_err(|error| error.to_string())?
        .collect()
        .map_err(|error| error.to_string())
}

fn read_files<T: Row>(files: &[Vec<u8>]) -> Result<Vec<T>, String> {
    read_with(numbered_files(files).path(), &ReadOptions::default())
}

#[test]
fn each_row_is_read_or_counted_once_with_any_codec() {
    let context = Context::local(2).unwrap();
    let expected: Vec<_> = (1..=100)
        .filter(|n| *n != 57)
        .map(|n| sale("a", n))
        .collect();
    for (partitions, compression) in [
        (1, Compression::LZ4),
        (2, Compression::LZ4_RAW),
        (3, Compression::BROTLI(BrotliLevel::default())),
        (10, Compression::GZIP(GzipLevel::default())),
        (23, Compression::ZSTD(ZstdLevel::default())),
    ] {
        let directory = numbered_files(&[file(&["Cents", "id", "town"], compression)]);
        let read = |options: &ReadOptions| {
            context
                .read_parquet_with::<Sale>(&directory, options)
                .unwrap()
                .collect()
        };
        let (options, bad) = (
            ReadOptions::default().partitions(partitions),
            BadRows::new(&context),
        );
        assert_fails(read(&options), "00: row 57: ");
        assert_eq!(read(&options.skip_bad_rows(&bad)).unwrap(), expected);
        assert_eq!(bad.count(), 1);
    }
}

#[test]
fn mismatched_columns_are_rejected() {
    let context = Context::local(1).unwrap();
    let options = ReadOptions::default().skip_bad_rows(&BadRows::new(&context));
    let directory = numbered_files(
        &[["id", "cents"], ["cents", "id"]].map(|names| file(&names, Compression::SNAPPY)),
    );
    assert_fails(
        context.read_parquet_with::<Sale>(&directory, &options),
        "town",
    );
    assert_fails(
        context.read_parquet_with::<(i32, i32)>(&directory, &options),
        "differ",
    );
    assert_fails(
        context
            .read_parquet::<Sale>(&numbered_files(&[""]))
            .unwrap()
            .count(),
        "00: ",
    );
}

#[test]
fn timestamps_with_a_zone_are_read_in_utc() {
    let directory = numbered_files(&[file(&["time"], Compression::SNAPPY)]);
    let rows = Context::local(1)
        .unwrap()
        .read_parquet::<(String,)>(&directory)
        .unwrap();
    assert_eq!(rows.take(1).unwrap()[0].0, "1970-01-01T00:00:00Z");
}

#[test]
fn nested_values_are_saved_and_read_back() {
    #[derive(Clone, Debug, PartialEq, rdd::Row)]
    enum Payment {
        Cash,
        Card,
    }
    type Row = (Payment, Vec<Sale>, Option<f64>, BTreeMap<String, u64>);
    let rows: Vec<Row> = vec![
        (
            Payment::Card,
            vec![sale("a", -1)],
            Some(0.1),
            [("k".into(), u64::MAX)].into(),
        ),
        (Payment::Cash, vec![], None, [].into()),
    ];
    let (context, directory) = (Context::local(1).unwrap(), tempfile::tempdir().unwrap());
    context
        .parallelize(rows.clone(), 3)
        .save_as_parquet_rows(directory.path().join("out"))
        .unwrap();
    assert_eq!(
        context.read_parquet(&directory).unwrap().collect(),
        Ok(rows)
    );
}

#[test]
fn int96_timestamps_of_spark_do_not_wrap() {
    use parquet::data_type::{Int96, Int96Type};
    use parquet::file::writer::SerializedFileWriter;
    use parquet::schema::parser::parse_message_type;

    let schema = parse_message_type("message row { required int96 until; }").unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut writer = SerializedFileWriter::new(&file, schema.into(), Arc::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    // This is the Julian day number of 9999-12-31. The expected Unix time, 253402214400, comes from
    // `date -u -d 9999-12-31 +%s`.
    let day = [Int96::from(vec![7, 0, 5_373_484])];
    column
        .typed::<Int96Type>()
        .write_batch(&day, None, None)
        .unwrap();
    column.close().unwrap();
    group.close().unwrap();
    writer.close().unwrap();
    let rows = Context::local(1)
        .unwrap()
        .read_parquet(file.path())
        .unwrap();
    assert_eq!(rows.collect(), Ok(vec![(253_402_214_400_000_000i64,)]));
    let text = read_with::<(String,)>(&file, &ReadOptions::default()).unwrap();
    assert_eq!(text[0].0, "9999-12-31T00:00:00.000000007");
}

#[test]
fn nested_nulls_are_refused() {
    let (context, directory) = (Context::local(1).unwrap(), tempfile::tempdir().unwrap());
    let rows = context.parallelize([(f64::NAN, Some(None::<u8>))], 1);
    let error = rows
        .save_as_parquet_rows(directory.path().join("out"))
        .unwrap_err();
    assert!(error.to_string().contains("Option::flatten"), "{error}");
}
