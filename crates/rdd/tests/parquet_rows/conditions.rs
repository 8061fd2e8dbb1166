//! A condition selects the rows that Rust's comparisons select.

use std::fmt::Debug;

use arrow_array::*;
use chrono::{DateTime, NaiveDate};
use parquet::file::properties::WriterProperties;
use rdd::{BadRows, Condition, Context, Literal, ReadOptions};
use rust_decimal::Decimal;
use tempfile::TempDir;

use super::{array, decimals, encode_with, parse, read_with};
use crate::datasets::{assert_fails, numbered_files};

#[derive(Clone, rdd::Row)]
struct Row {
    id: usize,
}

/// Returns a file with numbered rows, in groups of two, whose statistics keep two bytes of text.
fn file(name: &str, column: ArrayRef) -> Vec<u8> {
    let ids = array(UInt64Array::from_iter_values(0..column.len() as u64));
    let properties = WriterProperties::builder()
        .set_max_row_group_row_count(Some(2))
        .set_statistics_truncate_length(Some(2));
    encode_with([(name, column), ("id", ids)], properties.build())
}

fn select(directory: &TempDir, condition: Condition) -> Result<Vec<usize>, String> {
    let rows = read_with::<Row>(directory, &ReadOptions::default().filter(condition))?;
    Ok(rows.iter().map(|row| row.id).collect())
}

/// Compares `column`, which holds `values`, with each of them and with `others`.
fn check<V: Copy + Debug + PartialOrd + Into<Literal>>(
    column: ArrayRef,
    values: &[Option<V>],
    others: &[V],
) {
    let directory = numbered_files(&[file("x", column)]);
    let check = |condition: Condition, holds: &dyn Fn(Option<V>) -> bool| {
        let expected = (0..values.len()).filter(|id| holds(values[*id])).collect();
        assert_eq!(
            select(&directory, condition.clone()),
            Ok(expected),
            "{condition:?}"
        );
    };
    check(Condition::is_null("x"), &|x| x.is_none());
    check(Condition::is_not_null("X"), &|x| x.is_some());
    for &constant in values.iter().flatten().chain(others) {
        let conditions = [
            Condition::eq,
            Condition::ne,
            Condition::lt,
            Condition::le,
            Condition::gt,
            Condition::ge,
        ];
        for (condition, holds) in conditions
            .iter()
            .zip([V::eq, V::ne, V::lt, V::le, V::gt, V::ge])
        {
            check(condition("x", constant), &|x| {
                x.is_some_and(|x| holds(&x, &constant))
            });
        }
    }
}

fn with_nulls<V: Copy, const N: usize>(values: [V; N]) -> Vec<Option<V>> {
    [&values.map(Some)[..], &[None; 3]].concat()
}

#[test]
fn comparisons_agree_with_rust() {
    let values = with_nulls([i64::MIN, -1, 3, 3, i64::MAX]);
    let wide = Vec::from_iter(values.iter().map(|value| value.map(i128::from)));
    check(
        array(Int64Array::from(values)),
        &wide,
        &[-2, i128::MIN, i128::MAX],
    );
    let values = with_nulls([1, u32::MAX, 1 << 31]);
    check(array(UInt32Array::from(values.clone())), &values, &[2]);
    let values = with_nulls([1, u64::MAX, 1 << 63]);
    check(array(UInt64Array::from(values.clone())), &values, &[2]);
    let values = with_nulls([
        1.0,
        f64::NAN,
        -0.0,
        -0.0,
        f64::NAN,
        -f64::NAN,
        f64::INFINITY,
    ]);
    check(array(Float64Array::from(values.clone())), &values, &[0.0]);
    let values = with_nulls([
        "",
        "abc",
        "abd",
        "é",
        "a longer text, 1",
        "a longer text, 2",
        "€",
    ]);
    check(array(StringArray::from(values.clone())), &values, &["ab"]);
    check(
        array(StringArray::from(vec!["10", "9", "100"])),
        &[10, 9, 100].map(Some),
        &[],
    );
    check(
        array(Int32Array::from(vec![1, 2, 3])),
        &[1.0, 2.0, 3.0].map(Some),
        &[1.5],
    );
    for precision in [9, 38] {
        let values = ["-1", "0.05", "19.99"].map(|text| Some(parse::<Decimal>(text)));
        check(
            decimals(&[-100, 5, 1999], precision, 2),
            &values,
            &[parse("0.055"), Decimal::MAX],
        );
    }
    let days = ["1969-12-31", "1970-01-01", "1970-02-01"];
    let column = array(Date32Array::from(vec![-1, 0, 31]));
    check(
        column.clone(),
        &days.map(|day| Some(parse(day))),
        &[NaiveDate::MAX],
    );
    check(column, &days.map(Some), &[]);
    let column = array(TimestampMillisecondArray::from(vec![-1, 0, 1]).with_timezone("UTC"));
    check(
        column,
        &[-1, 0, 1].map(DateTime::from_timestamp_millis),
        &[DateTime::from_timestamp_nanos(-1)],
    );
}

#[test]
fn long_batches_keep_the_order_of_their_rows() {
    let ids = array(Int32Array::from_iter_values(0..5_003));
    let directory = numbered_files(&[super::encode([("id", ids)])]);
    let condition = Condition::is_in("id", [1, 70, 4_096]).or(Condition::gt("id", 5_001));
    let condition = condition.and(Condition::ne("id", 70));
    assert_eq!(select(&directory, condition), Ok(vec![1, 4_096, 5_002]));
}

#[test]
fn excluded_row_groups_are_not_read() {
    for (column, condition) in [
        (
            array(Int32Array::from(vec![1, 2, 3, 4])),
            Condition::gt("x", 3),
        ),
        (
            array(Float64Array::from(vec![1.0, 2.0, 3.0, 4.0])),
            Condition::gt("x", 3),
        ),
        (
            array(StringArray::from(vec!["a", "b", "c", "d"])),
            Condition::eq("x", 'd'),
        ),
    ] {
        let mut damaged = file("x", column);
        damaged[4..12].fill(0xff);
        let directory = numbered_files(&[damaged]);
        assert_eq!(select(&directory, condition), Ok(vec![3]));
        assert_fails(select(&directory, Condition::is_not_null("x")), "column x");
    }
}

#[test]
fn directories_combine_with_stored_columns() {
    let directory = tempfile::tempdir().unwrap();
    let numbers = |name| file(name, array(Int32Array::from(vec![5, 6])));
    for (path, content) in [
        ("day=2024-01-01/x=0", numbers("x")),
        ("day=2024-01-02", numbers("y")),
        ("day=2024-01-03", vec![]),
    ] {
        let path = directory.path().join(path);
        std::fs::create_dir_all(&path).unwrap();
        std::fs::write(path.join("part"), content).unwrap();
    }
    let early = |rest| {
        select(
            &directory,
            Condition::lt("day", parse::<NaiveDate>("2024-01-03")).and(rest),
        )
    };
    assert_eq!(early(Condition::eq("x", 6)), Ok(vec![1]));
    assert_eq!(
        early(Condition::eq("y", 6).or(Condition::eq("day", "2024-01-01"))),
        Ok(vec![0, 1, 1])
    );
    assert_eq!(early(Condition::is_null("y")), Ok(vec![0, 1]));
    assert_eq!(early(Condition::is_null("day")), Ok(vec![]));
    assert_fails(early(Condition::eq("z", 6)), "column z is in no file");
    assert_fails(
        early(Condition::eq("x", "six")),
        "the condition on column x",
    );
}

#[test]
fn a_value_that_cannot_be_compared_is_a_bad_row() {
    let directory = numbered_files(&[file("x", array(StringArray::from(vec!["1", "two", "3"])))]);
    assert_fails(
        select(&directory, Condition::gt("x", 0)),
        "row 2: column x: \"two\"",
    );
    let context = Context::local(1).unwrap();
    let bad = BadRows::new(&context);
    let options = ReadOptions::default()
        .filter(Condition::gt("x", 0))
        .skip_bad_rows(&bad);
    let rows = context
        .read_parquet_with::<Row>(&directory, &options)
        .unwrap();
    assert_eq!((rows.count(), bad.count()), (Ok(2), 1));
}

#[test]
fn stored_column_hides_the_directory_in_any_file() {
    let directory = tempfile::tempdir().unwrap();
    for (path, name) in [("x=1", "y"), ("x=2", "x")] {
        let path = directory.path().join(path);
        std::fs::create_dir(&path).unwrap();
        std::fs::write(
            path.join("part"),
            file(name, array(Int32Array::from(vec![5, 6]))),
        )
        .unwrap();
    }
    assert_eq!(select(&directory, Condition::eq("x", 6)), Ok(vec![1]));
}

#[test]
fn text_constant_takes_the_type_of_the_column() {
    for (column, text) in [
        (array(Float32Array::from(vec![0.1])), "0.1"),
        (
            array(TimestampMillisecondArray::from(vec![0]).with_timezone("UTC")),
            "1970-01-01 01:00:00+01",
        ),
    ] {
        let directory = numbered_files(&[file("x", column)]);
        assert_eq!(select(&directory, Condition::eq("x", text)), Ok(vec![0]));
    }
}

#[test]
fn condition_tests_the_column_that_its_field_reads() {
    let directory = tempfile::tempdir().unwrap();
    let partition = directory.path().join("ID=7");
    std::fs::create_dir(&partition).unwrap();
    let rows = file("n", array(UInt64Array::from(vec![5, 6])));
    std::fs::write(partition.join("a.parquet"), rows).unwrap();
    assert_eq!(select(&directory, Condition::eq("ID", 1)).unwrap(), [1]);
    assert_eq!(select(&directory, Condition::eq("id", 1)).unwrap(), [1]);
}
