//! A stored value is converted truly, or refused.

use std::collections::BTreeMap;
use std::fmt::Debug;

use arrow_array::types::Int32Type;
use arrow_array::*;
use chrono::{DateTime, NaiveDate, NaiveDateTime, Utc};
use rdd::{Context, Row};
use rust_decimal::Decimal;

use super::{array, decimals, encode, parse, read_files};
use crate::datasets::{assert_fails, numbered_files};

fn value<T: Row>(column: ArrayRef) -> Result<T, String> {
    Ok(read_files::<(T,)>(&[encode([("x", column)])])?
        .pop()
        .unwrap()
        .0)
}

#[track_caller]
fn assert_refused<T: Row + Debug>(column: ArrayRef, cause: &str) {
    let result = value::<T>(column);
    assert_fails(result.as_ref(), "00: row 1: column 0");
    assert_fails(result, cause);
}

fn integer(value: i64) -> ArrayRef {
    array(Int64Array::from(vec![value; 2]))
}

fn float(value: f64) -> ArrayRef {
    array(Float64Array::from(vec![value; 2]))
}

fn nested(name: &str, column: ArrayRef) -> ArrayRef {
    array(StructArray::try_from(vec![(name, column)]).unwrap())
}

#[test]
fn numbers_convert_if_they_fit() {
    assert_eq!(value(integer(7)), Ok(7.0f64));
    assert_eq!(value(float(7.0)), Ok(7u8));
    assert_eq!(value(float(0.1)), Ok(0.1f32));
    assert_eq!(value(float(f64::INFINITY)), Ok(f32::INFINITY));
    assert_refused::<f32>(float(1e300), "is not a valid f32");
    assert_refused::<f32>(float(1e-300), "is not a valid f32");
    assert_refused::<f32>(integer(16_777_217), "16777217\" is not");
    assert_refused::<f64>(integer(i64::MAX), "9223372036854775807\" is not");
    assert_refused::<u8>(integer(-1), "-1\" is not");
    assert_refused::<u8>(float(7.5), "7.5\" is not");
    assert_refused::<u8>(float(f64::NAN), "NaN\" is not");
    assert_refused::<i64>(array(UInt64Array::from(vec![u64::MAX])), "1844");
}

#[test]
fn decimals_keep_their_digits_in_every_stored_width() {
    for precision in [9, 18, 38] {
        let cents = |cents| decimals(&[cents], precision, 2);
        assert_eq!(value(cents(1999)), Ok(19.99f64));
        assert_eq!(value(cents(700)), Ok(7u8));
        assert_eq!(value::<String>(cents(-5)).unwrap(), "-0.05");
        assert_eq!(
            value::<Decimal>(cents(-1950)).unwrap().to_string(),
            "-19.50"
        );
        assert_refused::<u8>(cents(1999), "19.99\" is not");
    }
    let text = |text: &str| array(StringArray::from(vec![text]));
    assert_refused::<Decimal>(text(&format!("0.{:030}", 1)), "\"0.0");
    let long = |last| decimals(&[10i128.pow(37) + last], 38, 30);
    assert_eq!(value(long(0)), Ok(Decimal::from(10_000_000)));
    assert_eq!(value(long(1)), Ok(1e7f64));
    assert_refused::<Decimal>(long(1), "10000000.000000000000000000000000000001\" is not");
}

#[test]
fn binary_columns_are_text_if_they_are_utf8() {
    let binary = |bytes: &[u8]| array(BinaryArray::from(vec![bytes]));
    assert_eq!(value::<String>(binary("Köln".as_bytes())).unwrap(), "Köln");
    assert_eq!(value(binary(b"\xff")), Ok(vec![255u8]));
    assert_refused::<String>(binary(b"\xff"), "the bytes are not UTF-8");
}

#[test]
fn nested_values_follow_the_rules_of_rows() {
    #[derive(Clone, Debug, PartialEq, rdd::Row)]
    struct User<T> {
        user_id: T,
    }
    let user = nested("userId", integer(7));
    let null = new_null_array(user.data_type(), 1);
    assert_eq!(value(user), Ok(User { user_id: Some(7) }));
    assert_eq!(
        value(null.clone()),
        Ok(User::<Option<i32>> { user_id: None })
    );
    assert_eq!(value(null.clone()), Ok(None::<User<i32>>));
    assert_refused::<User<i32>>(null, "user_id: there is no value");
    let list = |list| {
        array(ListArray::from_iter_primitive::<
            Int32Type,
            Vec<Option<i32>>,
            _,
        >([list]))
    };
    assert_eq!(value(list(None)), Ok(Vec::<u8>::new()));
    assert_refused::<Vec<u8>>(list(Some(vec![None])), "there is no value");
    assert_refused::<[u8; 1]>(list(Some(vec![Some(1); 2])), "must have 1 elements");
}

#[test]
fn timestamps_of_mixed_units_are_equal_or_refused() {
    #[derive(Clone, Debug, PartialEq, rdd::Row)]
    struct Event<T> {
        #[row(alias = "time")]
        at: T,
    }
    let coarse = array(TimestampMillisecondArray::from(vec![1_700_000_000_000]));
    let fine = array(TimestampMicrosecondArray::from(vec![1_700_000_000_000_000]));
    // From `date -u -d @1700000000`.
    let at: NaiveDateTime = parse("2023-11-14T22:13:20");
    for name in ["at", "AT", "time"] {
        let columns = [("at", coarse.clone()), (name, fine.clone())];
        let files = columns.clone().map(|column| encode([column]));
        let conflict = "counts microseconds here, but milliseconds in";
        assert_eq!(read_files(&files), Ok(vec![Event { at }; 2]));
        assert_fails(read_files::<Event<i64>>(&files), conflict);
        let files = columns.clone().map(|(name, column)| {
            encode([
                ("day", array(Date32Array::from(vec![0]))),
                ("x", nested("key", nested(name, column))),
            ])
        });
        assert_fails(read_files::<(NaiveDate, (Event<i64>,))>(&files), conflict);
        assert_fails(
            read_files::<(String, BTreeMap<String, Event<i64>>)>(&files),
            conflict,
        );
        let files = columns.map(|(name, column)| encode([("at", nested(name, column))]));
        assert_fails(read_files::<Event<Option<Event<i64>>>>(&files), conflict);
    }
    assert_eq!(value(coarse), Ok(1_700_000_000_000i64));
    assert_refused::<DateTime<Utc>>(fine.clone(), "a local timestamp");
    assert_refused::<NaiveDate>(fine, "is not a valid date");
    assert_refused::<NaiveDate>(
        array(Date32Array::from(vec![i32::MAX])),
        "is not a valid NaiveDate",
    );
}

#[test]
fn durations_of_mixed_units_are_refused() {
    let files = [
        array(DurationSecondArray::from(vec![1])),
        array(DurationMillisecondArray::from(vec![1000])),
    ]
    .map(|column| encode([("a", nested("b", integer(7)).slice(0, 1)), ("x", column)]));
    assert_eq!(read_files(&files[1..]), Ok(vec![((7,), 1000)]));
    let conflict = "counts milliseconds here, but seconds in";
    assert_fails(read_files::<((u8,), i64)>(&files), conflict);
    assert_fails(read_files::<((u8,), f64)>(&files), conflict);
}

#[test]
fn aliases_and_defaults_apply() {
    #[derive(Clone, Debug, PartialEq, rdd::Row)]
    struct Plain {
        #[row(alias = "b")]
        a: u8,
        #[row(default)]
        c: u8,
    }
    let files = [encode([
        ("day", array(Date32Array::from(vec![31; 2]))),
        ("b", integer(1)),
    ])];
    assert_fails(read_files::<Plain>(&files), "no column c");
    let options = rdd::ReadOptions::default().may_be_absent(["c"]);
    let plain = super::read_with(numbered_files(&files).path(), &options);
    assert_eq!(plain, Ok(vec![Plain { a: 1, c: 0 }; 2]));
    let both = encode(["a", "b", "c"].map(|name| (name, integer(1))));
    assert_fails(read_files::<Plain>(&[both]), "two columns");
}

#[derive(Clone, Debug, PartialEq, rdd::Row)]
struct Field<T> {
    x: T,
}

/// Reads a JSON value as the column `x` of JSON, of CSV and of a directory.
fn from_text<T: Row>(json: &str) -> [Result<T, Box<dyn std::error::Error>>; 3] {
    let (context, root) = (Context::local(1).unwrap(), tempfile::tempdir().unwrap());
    let directory = root
        .path()
        .join(format!("x={}", json.trim_matches('"').replace(':', "%3A")));
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join("part"), "{}").unwrap();
    let [json, csv] =
        [format!("{{\"x\":{json}}}"), format!("x\n{json}")].map(|text| numbered_files(&[text]));
    [
        context.read_json_lines(&json),
        context.read_csv(&csv),
        context.read_json_lines(&root),
    ]
    .map(|rows| Ok(rows?.collect()?.remove(0)))
}

#[track_caller]
fn assert_text<T: Row + Debug + PartialEq>(json: &str, x: &T) {
    for row in from_text::<Field<T>>(json) {
        assert_eq!(row.unwrap().x, *x);
    }
}

#[track_caller]
fn assert_text_refused<T: Row + Debug>(json: &str, cause: &str) {
    for row in from_text::<T>(json) {
        assert_fails(row, cause);
    }
}

#[test]
fn numbers_in_text_are_exact_or_refused() {
    for (text, digits, scale) in [
        ("19.90", 199, 1),
        ("-1.123456789012345678", -1_123_456_789_012_345_678, 18),
        ("99999999999999.99", 9_999_999_999_999_999, 2),
        ("79228162514264337593543950335", (1 << 96) - 1, 0),
        ("1.5000000000000000000000000000000", 15, 1),
        ("-1.5e-27", -15, 28),
    ] {
        assert_text(text, &Decimal::from_i128_with_scale(digits, scale));
    }
    for text in [
        "1e-40",
        "9.0000000000000000000000000001",
        "\"12345678901234567890.123456789012345678\"",
    ] {
        assert_text_refused::<Field<Decimal>>(text, "is not a valid Decimal");
    }
    let [similar, ..] = from_text::<Field<Vec<Decimal>>>("[1.000000000000000001,1.0]");
    assert_eq!(
        similar.unwrap().x,
        [parse("1.000000000000000001"), Decimal::ONE]
    );
    assert_text_refused::<Field<f32>>("1e300", "line");
    let [json, csv, _] = from_text::<Field<f32>>("-Infinity");
    assert_fails(json, "JSON has no NaN");
    assert_eq!(csv.unwrap().x, f32::NEG_INFINITY);
}

#[test]
fn dates_in_text_may_follow_sql_but_need_a_century() {
    assert_text("\"1970-01-01 00:00:00\"", &DateTime::UNIX_EPOCH.naive_utc());
    assert_text("\"1970-01-01 01:00:00+01\"", &DateTime::UNIX_EPOCH);
    let cause = "\"31-12-24\" is not a valid date";
    assert_text_refused::<Field<NaiveDate>>("\"31-12-24\"", cause);
    assert_refused::<NaiveDate>(array(StringArray::from(vec!["31-12-24"])), cause);
}

#[test]
fn undecoded_types_are_refused() {
    use parquet::arrow::arrow_writer::{ArrowWriter, ArrowWriterOptions};
    use parquet::basic::{LogicalType, Repetition, Type as Physical};
    use parquet::schema::types::{SchemaDescriptor, Type};

    assert_refused::<String>(
        array(IntervalYearMonthArray::from(vec![1])),
        "the type Interval",
    );
    let leaf = Type::primitive_type_builder("metadata", Physical::BYTE_ARRAY)
        .with_repetition(Repetition::REQUIRED);
    let group = |name, field: Type| Type::group_type_builder(name).with_fields(vec![field.into()]);
    let variant = group("x", leaf.build().unwrap())
        .with_repetition(Repetition::REQUIRED)
        .with_logical_type(Some(LogicalType::variant(None)));
    let schema = SchemaDescriptor::new(
        group("row", variant.build().unwrap())
            .build()
            .unwrap()
            .into(),
    );
    let batch = RecordBatch::try_from_iter([(
        "x",
        nested("metadata", array(BinaryArray::from(vec![&[1, 0, 0][..]]))),
    )])
    .unwrap();
    let mut writer = ArrowWriter::try_new_with_options(
        Vec::new(),
        batch.schema(),
        ArrowWriterOptions::new().with_parquet_schema(schema),
    )
    .unwrap();
    writer.write(&batch).unwrap();
    assert_fails(
        read_files::<(Field<Option<u8>>,)>(&[writer.into_inner().unwrap()]),
        "the type Variant",
    );
}

#[test]
fn spill_keeps_the_seconds_of_an_offset() {
    let time = DateTime::UNIX_EPOCH.with_timezone(&chrono::FixedOffset::east_opt(3208).unwrap());
    let rows = crate::memory::with_budget(1)
        .parallelize([(1, vec![time])], 1)
        .partition_by(1)
        .persist(rdd::StorageLevel::DiskOnly);
    for _ in 0..2 {
        assert_eq!(rows.collect().unwrap(), [(1, vec![time])]);
    }
}
