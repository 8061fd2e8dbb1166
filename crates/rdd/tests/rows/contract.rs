//! The options of a reader state what the input must be like.

use std::fs;

use rdd::{BadRows, Condition, CsvFormat, ReadOptions};

use super::*;
use crate::datasets::{assert_fails, numbered_files};

#[derive(Clone, Debug, PartialEq, Row)]
pub(super) struct Sale {
    pub(super) id: u8,
    pub(super) discount: Option<f64>,
}

fn read_csv<T: Row>(
    texts: &[&str],
    format: &CsvFormat,
    options: &ReadOptions,
) -> Result<Vec<T>, Box<dyn std::error::Error>> {
    let input = numbered_files(texts);
    let rows = with_budget(1 << 30).read_csv_with(input.path(), format, options)?;
    Ok(rows.collect()?)
}

/// Reads a file with one cell in the column `discount`.
fn discount(cell: &str, options: &ReadOptions) -> Result<Option<f64>, Box<dyn std::error::Error>> {
    let text = format!("id;discount\n1;{cell}\n");
    Ok(read_csv::<Sale>(&[&text], &CsvFormat::default(), options)?[0].discount)
}

#[test]
fn a_derived_row_needs_its_columns_in_every_file() {
    let (format, files) = (
        CsvFormat::default(),
        ["id,discount\n1,5\n", "", "id,rebate\n2,7\n"],
    );
    let read = |options| read_csv::<Sale>(&files, &format, &options);
    assert_fails(read(ReadOptions::default()), "02: no column discount");
    let absent = |column| ReadOptions::default().may_be_absent([column]);
    let sales = read(absent("discount")).unwrap();
    assert_eq!([sales[0].discount, sales[1].discount], [Some(5.0), None]);
    assert_fails(read(absent("discuont")), "is no field");
    assert_fails(read(absent("id")), "is no Option");
}

#[test]
fn a_json_key_must_be_in_some_row() {
    let context = with_budget(1 << 30);
    let sparse = numbered_files(&[r#"{"id":1}"#, r#"[{"id":2}, {"id":3,"discount":5}]"#]);
    assert_eq!(
        context
            .read_json_lines::<Sale>(sparse.path())
            .unwrap()
            .count(),
        Ok(3)
    );
    let misspelled = numbered_files(&[r#"{"id":1,"discuont":5,"old":{"discount":1}}"#]);
    assert_fails(
        context
            .read_json_lines::<Sale>(misspelled.path())
            .unwrap()
            .count(),
        "no column discount",
    );
}

#[test]
fn the_keys_of_a_long_first_row_are_checked() {
    let padding = "a".repeat(100_000);
    let read = |key| {
        let input = numbered_files(&[&format!(r#"{{"id":1,"pad":"{padding}","{key}":5}}"#)]);
        let sales = with_budget(1 << 30).read_json_lines::<Sale>(input.path());
        sales.unwrap().count()
    };
    read("discount").unwrap();
    assert_fails(read("discuont"), "no column discount");
}

#[test]
fn formats_that_would_misread_a_value_are_refused() {
    let format = ReadOptions::default().number_format("discount", "(1,234.5)");
    assert_fails(discount("(5.00)", &format), "does not spell");
    for pattern in ["%F %T.%f", "%F %T %Z"] {
        let options = ReadOptions::default().date_format("0", pattern);
        let days = read_csv::<(Date,)>(&["day\n1\n"], &CsvFormat::default(), &options);
        assert_fails(days, "write");
    }
}

#[cfg(feature = "parquet")]
#[test]
fn nested_fields_need_columns_and_conditions_are_exact() {
    #[derive(Clone, Row)]
    struct Order<T> {
        number: i64,
        sales: Vec<T>,
    }
    #[derive(Clone, Row)]
    struct Old {
        id: u8,
    }

    let context = with_budget(1 << 30);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("orders");
    let sales = vec![Old { id: 1 }];
    let number = (1 << 53) + 1;
    let orders = context.parallelize([Order { number, sales }], 1);
    orders.save_as_parquet_rows(&path).unwrap();
    let read = |options| context.read_parquet_with::<Order<Sale>>(&path, &options);
    assert_fails(read(ReadOptions::default()), "no column sales.discount");
    let options = ReadOptions::default().may_be_absent(["sales.discount"]);
    let larger = Condition::gt("number", 2_f64.powi(53));
    assert_eq!(read(options.filter(larger)).unwrap().count(), Ok(1));

    let as_bool = rdd::ParquetFormat::default().column("number", rdd::ColumnType::Boolean);
    let saved = orders.save_as_parquet_rows_with(directory.path().join("flags"), &as_bool);
    assert_fails(saved, "is not a valid bool");
}

#[test]
fn numbers_are_read_in_their_stated_format() {
    let format = |example| ReadOptions::default().number_format("discount", example);
    let (dollars, euros) = (format("$1,234.5"), format("1.234,5 €"));
    for (cell, format, expected) in [
        ("$1,219.99", &dollars, 1_219.99),
        ("-$5", &dollars, -5.0),
        ("$-.5", &dollars, -0.5),
        ("1234567.25", &dollars, 1_234_567.25),
        ("1.234.567,25 €", &euros, 1_234_567.25),
        ("19,99", &euros, 19.99),
    ] {
        assert_eq!(discount(cell, format).unwrap(), Some(expected), "{cell}");
    }
    assert_eq!(discount("", &euros).unwrap(), None);
    for cell in [
        "19.99", "0.125", "1234.567", "1,2,3", "$5", "--5", "€", "5,",
    ] {
        assert_fails(discount(cell, &euros), "does not have the format");
    }
    assert_fails(discount("1", &format("#,##0.00")), "does not spell 1234.5");
    let misnamed = ReadOptions::default().number_format("price", "1234,5");
    assert_fails(discount("1", &misnamed), "price, which is no field");
}

fn marked(cell: &str, format: &CsvFormat) -> Result<Option<f64>, Box<dyn std::error::Error>> {
    let text = format!("id;discount\n1;{cell}\n");
    Ok(read_csv::<Sale>(&[&text], format, &ReadOptions::default())?[0].discount)
}

#[test]
fn several_texts_may_be_null() {
    let format = CsvFormat::default().null("NA").also_null("-").also_null("");
    for cell in ["NA", "-", ""] {
        assert_eq!(marked(cell, &format).unwrap(), None);
    }
    assert_fails(marked("\"-\"", &format), "not a valid f64");
    let directory = tempfile::tempdir().unwrap();
    let rows = with_budget(1 << 30).parallelize([1], 1);
    assert_fails(
        rows.save_as_csv_with(directory.path().join("a"), &format),
        "for reading",
    );
}

#[test]
fn bad_rows_are_saved_with_their_file_line_and_reason() {
    let is_bad = |line: &u64| line.is_multiple_of(7);
    let row = |line| {
        if is_bad(&line) {
            format!("x{line},1\r\n")
        } else {
            "1,2\r\n".to_owned()
        }
    };
    let text = format!("id,discount\r\n{}", String::from_iter((2..=500).map(row)));
    let (input, context) = (numbered_files(&[text]), with_budget(1 << 30));
    let bad = BadRows::new(&context);
    assert_eq!(bad.rows().count(), Ok(0));
    let options = ReadOptions::default().partitions(3).skip_bad_rows(&bad);
    let sales = context.read_csv_with::<Sale>(input.path(), &CsvFormat::default(), &options);
    assert_eq!(sales.unwrap().count(), Ok(428));
    let output = input.path().join("bad");
    bad.rows().save_as_csv(&output).unwrap();
    let saved = context
        .read_csv::<(String, u64, String, String)>(&output)
        .unwrap();
    let expected = (2..=500).filter(is_bad).map(|line| {
        let file = input.path().join("00").display().to_string();
        let reason = format!("column id: \"x{line}\" is not a valid u8");
        (file, line, reason, format!("x{line},1"))
    });
    assert_eq!(saved.collect(), Ok(expected.collect()));
    assert_eq!(bad.count(), 71);
}

#[test]
fn directories_without_a_field_are_compared_as_numbers() {
    let directory = tempfile::tempdir().unwrap();
    for month in [8, 9, 10, 12] {
        let path = directory.path().join(format!("month={month}"));
        fs::create_dir(&path).unwrap();
        fs::write(path.join("a.csv"), format!("id,discount\n{month},\n")).unwrap();
    }
    let options = ReadOptions::default().filter(Condition::ge("month", "9"));
    let context = with_budget(1 << 30);
    let sales = context.read_csv_with::<Sale>(directory.path(), &CsvFormat::default(), &options);
    assert_eq!(
        sales.unwrap().map(|sale| sale.id).collect(),
        Ok(vec![10, 12, 9])
    );
}

#[test]
fn formats_and_conditions_apply_to_the_aliases_of_a_field() {
    #[derive(Clone, Debug, PartialEq, rdd::Row)]
    struct Payment {
        #[row(alias = "betrag")]
        amount: u32,
    }
    let format = ReadOptions::default().number_format("amount", "1.234,5");
    let files = ["amount\n1.000\n", "betrag\n2.000\n"];
    let payments = read_csv::<Payment>(&files, &CsvFormat::default(), &format).unwrap();
    assert_eq!(payments, [1000, 2000].map(|amount| Payment { amount }));

    #[cfg(feature = "parquet")]
    {
        #[derive(Clone, Row)]
        struct Zahlung {
            betrag: u32,
        }
        let context = with_budget(1 << 30);
        let directory = tempfile::tempdir().unwrap();
        let old = context.parallelize([Zahlung { betrag: 5 }], 1);
        old.save_as_parquet_rows(directory.path().join("old"))
            .unwrap();
        let new = context.parallelize(payments, 1);
        new.save_as_parquet_rows(directory.path().join("new"))
            .unwrap();
        let options = ReadOptions::default().filter(Condition::lt("amount", 2000));
        let small = context.read_parquet_with::<Payment>(directory.path().join("*"), &options);
        assert_eq!(small.unwrap().count(), Ok(2));
    }
}

#[test]
fn a_line_of_json_that_is_an_array_is_no_derived_row() {
    let input = numbered_files(&["{\"id\":1,\"discount\":2}\n[3,4]\n"]);
    let sales = with_budget(1 << 30).read_json_lines::<Sale>(input.path());
    assert_fails(sales.unwrap().collect(), "expected an object");
}

#[test]
fn a_numeric_null_marker_may_be_padded_like_a_number() {
    let default = CsvFormat::default;
    for format in [default().null("-99"), default().also_null("-99")] {
        assert_eq!(marked(" -99 ", &format).unwrap(), None);
        assert_eq!(marked(" -98 ", &format).unwrap(), Some(-98.0));
    }
}

#[cfg(feature = "parquet")]
#[test]
fn a_character_is_compared_with_its_saved_code() {
    #[derive(Clone, Row)]
    struct Grade {
        mark: char,
    }
    let (context, directory) = (with_budget(1 << 30), tempfile::tempdir().unwrap());
    let path = directory.path().join("grades");
    let grades = context.parallelize(['7', 'A'].map(|mark| Grade { mark }), 1);
    grades.save_as_parquet_rows(&path).unwrap();
    for mark in ['7', 'A'] {
        let options = ReadOptions::default().filter(Condition::eq("mark", mark));
        let found = context.read_parquet_with::<Grade>(&path, &options).unwrap();
        assert_eq!(found.map(|grade| grade.mark).collect(), Ok(vec![mark]));
    }
}
