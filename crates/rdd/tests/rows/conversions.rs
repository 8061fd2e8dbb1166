//! A value becomes the same field in a cell, in JSON, in a directory's name and in Parquet.

use std::fmt::Debug;
use std::fs;

use rdd::operators::Order;
use rdd::{
    BadRows, Condition, Context, Date, Decimal, Epoch, JobError, LocalTimestamp, Location,
    ReadOptions, Row, Time, Timestamp,
};

use crate::datasets::{assert_fails, numbered_files};

#[derive(Clone, Debug, PartialEq, Row)]
struct Cell<T> {
    id: u8,
    value: T,
}

/// Reads `text` from each kind of place, and returns the result, which must be the same for all.
fn read_with<T: Row + Debug + PartialEq>(text: &str, options: &ReadOptions) -> Option<T> {
    let context = Context::local(1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let rows = context.parallelize(
        [Cell {
            id: 1,
            value: text.to_owned(),
        }],
        1,
    );
    rows.save_as_csv(path("csv")).unwrap();
    rows.save_as_json_lines(path("json")).unwrap();
    rows.save_as_csv(Location::from(path("names")).partition_by(["value"]))
        .unwrap();
    let mut datasets = vec![
        context.read_csv_with::<Cell<T>>(path("csv"), &Default::default(), options),
        context.read_csv_with(path("names"), &Default::default(), options),
    ];
    datasets.push(context.read_json_lines_with(path("json"), options));
    #[cfg(feature = "parquet")]
    {
        rows.save_as_parquet_rows(path("parquet")).unwrap();
        datasets.push(context.read_parquet_with(path("parquet"), options));
    }
    let value = |rows: std::io::Result<rdd::Rdd<Cell<T>>>| Some(rows.unwrap().first().ok()??.value);
    let mut results = Vec::from_iter(datasets.into_iter().map(value));
    assert!(
        results.iter().all(|it| *it == results[0]),
        "{text}: {results:?}"
    );
    results.remove(0)
}

fn read<T: Row + Debug + PartialEq>(text: &str) -> Option<T> {
    read_with(text, &ReadOptions::default())
}

#[test]
fn a_date_needs_a_format_only_if_its_spelling_is_ambiguous() {
    let day = Date::new(2017, 3, 1);
    for text in [
        "2017-03-01",
        "2017/3/1",
        "20170301",
        "1 Mar 2017",
        "01-MAR-2017",
        "Wed, March 1, 2017",
        "2017-03-01 00:00:00",
    ] {
        assert_eq!(read(text), Some(day), "{text}");
    }
    for text in [
        "01/03/2017",
        "1.3.2017",
        "17-03-01",
        "2017-02-30",
        "Thu, 1 Mar 2017",
        "2017-03-01 10:00",
    ] {
        assert_eq!(read::<Date>(text), None, "{text}");
    }
    assert_eq!(
        read_with(
            "03/01/2017",
            &ReadOptions::default().date_format("value", "%m/%d/%Y")
        ),
        Some(day)
    );
}

#[test]
fn an_instant_needs_an_offset_a_zone_or_a_unit() {
    // From `date -u -d @1700000000`.
    let instant = Timestamp::new(Date::new(2023, 11, 14), Time::new(22, 13, 20));
    for text in [
        "2023-11-14T22:13:20Z",
        "2023-11-14 23:13:20+01",
        "14/Nov/2023:15:13:20 -0700",
        "Tue, 14 Nov 2023 22:13:20 GMT",
    ] {
        assert_eq!(read(text), Some(instant), "{text}");
        assert_eq!(read::<LocalTimestamp>(text), None, "{text}");
    }
    for text in [
        "2023-11-14 22:13:20",
        "1700000000",
        "2023-11-14T22:13:20.0000001Z",
    ] {
        assert_eq!(read::<Timestamp>(text), None, "{text}");
    }
    let options = ReadOptions::default;
    assert_eq!(
        read_with("1700000000.0", &options().epoch("value", Epoch::Seconds)),
        Some(instant)
    );
    assert_eq!(
        read_with(
            "1700000000000",
            &options().epoch("value", Epoch::Milliseconds)
        ),
        Some(instant)
    );
    assert_eq!(
        read_with("2023-11-14 11:13:20 PM", &options().time_zone("+01:00")),
        Some(instant)
    );
    #[cfg(feature = "time-zones")]
    {
        let berlin = options().time_zone("Europe/Berlin");
        assert_eq!(read_with("2023-11-14 23:13:20", &berlin), Some(instant));
        assert_eq!(read_with::<Timestamp>("2023-10-29 02:30:00", &berlin), None);
    }
}

#[test]
fn numbers_and_booleans_are_exact_or_refused() {
    assert_eq!(
        ["yes", "T", "TRUE", "1", "n", "False"].map(read),
        [true, true, true, true, false, false].map(Some)
    );
    assert_eq!(["2", "maybe"].map(read::<bool>), [None; 2]);
    assert_eq!([" 7", "7.0", "7e0", "+7"].map(read), [Some(7u8); 4]);
    assert_eq!(
        ["7.5", "256", "1.000", "1.2E+01"].map(read::<u8>),
        [None; 4]
    );
    assert_eq!(read::<Decimal>("-0.50").unwrap().to_string(), "-0.50");
    assert_eq!(read::<f32>("1e39"), None);
}

#[test]
fn a_condition_on_a_directory_gives_what_filter_gives() {
    #[derive(Clone, Row)]
    struct Sale {
        day: Date,
        id: u8,
    }
    let directory = tempfile::tempdir().unwrap();
    for day in [
        "2017-01-09",
        "2017-01-10 00%3A00%3A00",
        "2017-01-11 00%3A00%3A00",
    ] {
        let path = directory.path().join(format!("day={day}"));
        fs::create_dir(&path).unwrap();
        fs::write(path.join("a.csv"), "id\n1\n").unwrap();
    }
    let count = |condition| {
        let options = ReadOptions::default().filter(condition);
        let sales = Context::local(1).unwrap().read_csv_with::<Sale>(
            &directory,
            &Default::default(),
            &options,
        );
        sales.map(|sales| sales.count().unwrap())
    };
    assert_eq!(count(Condition::le("day", "2017-01-10")).unwrap(), 2);
    assert_eq!(
        count(Condition::eq("day", Date::new(2017, 1, 10))).unwrap(),
        1
    );
    assert_fails(count(Condition::le("day", 5)), "does not convert");
}

#[cfg(feature = "parquet")]
#[test]
fn a_condition_on_a_column_gives_what_filter_gives() {
    fn ids<T: Row>(path: &std::path::Path, condition: Condition) -> Vec<u8> {
        let options = ReadOptions::default().filter(condition);
        let rows = Context::local(1)
            .unwrap()
            .read_parquet_with::<Cell<T>>(path, &options);
        rows.unwrap().map(|row| row.id).collect().unwrap()
    }
    fn saved<T: Row>(values: [T; 2]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let rows = (0..).zip(values).map(|(id, value)| Cell { id, value });
        let rows = Context::local(1).unwrap().parallelize(rows, 1);
        rows.save_as_parquet_rows(directory.path().join("rows"))
            .unwrap();
        directory
    }
    let floats = saved([19.98f32, 19.99]);
    assert_eq!(
        ids::<Decimal>(floats.path(), Condition::ge("value", 19.99)),
        [1]
    );
    let texts = saved(["9", "10"].map(rdd::Text::from));
    assert_eq!(ids::<u8>(texts.path(), Condition::gt("value", "9")), [1]);
    assert_eq!(
        ids::<rdd::Text>(texts.path(), Condition::lt("value", "9")),
        [1]
    );
    assert_eq!(
        ids::<rdd::Label>(texts.path(), Condition::ne("value", "10")),
        [0]
    );
}

#[derive(Clone, Debug, PartialEq, Row)]
struct Payment {
    coupon_cents: Option<u64>,
}

fn coupons(files: &[&str], partitions: usize) -> Result<u64, JobError> {
    let input = numbered_files(files);
    let options = ReadOptions::default().partitions(partitions);
    let rows = Context::local(2)
        .unwrap()
        .read_json_lines_with::<Cell<Payment>>(input.path(), &options);
    rows.unwrap()
        .flat_map(|row| row.value.coupon_cents)
        .fold(0, |a, b| a + b)
}

#[test]
fn json_keys_are_matched_at_every_depth_and_judged_over_whole_files() {
    let row = |payment| format!("{{\"id\":1,\"value\":{{{payment}}}}}\n");
    let late = row(r#""card":1"#).repeat(8_000) + &row(r#""couponCents":50"#);
    for partitions in [1, 7] {
        assert_eq!(coupons(&[&late], partitions), Ok(50));
        // No value can be lost in a file whose keys are all read.
        assert_eq!(coupons(&[&late, &row("")], partitions), Ok(50));
        let renamed = row(r#""voucher":70"#);
        assert_fails(
            coupons(&[&late, &renamed], partitions),
            "no column value.coupon_cents",
        );
    }
    assert_fails(
        coupons(&[&row(r#""couponCents":1,"CouponCents":2"#)], 1),
        "two keys",
    );
}

#[test]
fn too_many_bad_rows_fail_the_action_and_publish_nothing() {
    let context = Context::local(2).unwrap();
    let save = |files: &[&str], bad: BadRows| {
        let input = numbered_files(files);
        let options = ReadOptions::default().partitions(2).skip_bad_rows(&bad);
        let rows = context
            .read_json_lines_with::<u8>(input.path(), &options)
            .unwrap();
        let output = input.path().join("output");
        let result = rows.save_as_json_lines(&output);
        assert_eq!(output.exists(), result.is_ok());
        result
    };
    let bad = || BadRows::new(&context);
    assert_fails(save(&["a\n", "b\n"], bad()), "all 2 rows are bad");
    assert_fails(
        save(&["1\na\n", "2\nb\n"], bad().at_most(1)),
        "2 rows are bad",
    );
    assert_fails(
        save(&["1\na\nb\nc\nd\ne\n"], bad().at_most(1)),
        "over 1 rows",
    );
    assert_eq!(save(&["1\na\n", "2\nb\n"], bad().at_most(2)), Ok(()));
}

#[test]
fn inputs_can_be_listed_named_and_read_whole() {
    let context = Context::local(2).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = ["b.csv", "a.csv"].map(|name| directory.path().join(name));
    fs::write(&first, "\u{feff}id\n1\n").unwrap();
    fs::write(&second, "id\n2\n").unwrap();
    let both = || Location::all([&first, directory.path()]);
    let options = ReadOptions::default().file_column("value");
    let rows = context.read_csv_with::<Cell<String>>(both(), &Default::default(), &options);
    let names = [&first, &second].map(|path| path.display().to_string());
    assert_eq!(rows.unwrap().map(|row| row.value).collect().unwrap(), names);
    let texts = context.whole_text_files(both()).unwrap();
    assert_eq!(texts.values().collect().unwrap(), ["id\n1\n", "id\n2\n"]);
    assert_eq!(
        context
            .binary_files(&second)
            .unwrap()
            .values()
            .collect()
            .unwrap(),
        [b"id\n2\n"]
    );

    fs::write(directory.path().join("a.csv.gz"), "").unwrap();
    assert_fails(context.whole_text_files(&directory), "count twice");
}

#[cfg(feature = "zstd")]
#[test]
fn a_damaged_file_is_not_retried() {
    let directory = tempfile::tempdir().unwrap();
    let mut bytes = zstd::encode_all("line\n".repeat(100).as_bytes(), 0).unwrap();
    bytes[6..].fill(0xff);
    fs::write(directory.path().join("a.zst"), bytes).unwrap();
    assert_fails(
        Context::local(1).unwrap().text_file(&directory, 1).count(),
        "attempt 1:",
    );
}

#[test]
fn floats_are_sort_keys() {
    let floats = [f64::NAN, 2.5, f64::NEG_INFINITY, 0.0, -f64::NAN, -0.0, -1.0];
    let rows = Context::local(2)
        .unwrap()
        .parallelize(floats.into_iter().zip(0u8..), 2);
    let order = |rows: rdd::Rdd<(f64, u8)>| rows.values().collect().unwrap();
    assert_eq!(
        order(rows.sorted_by(3, Order::Ascending, |row| row.0).unwrap()),
        [2, 6, 3, 5, 1, 0, 4]
    );
    assert_eq!(
        order(rows.sorted_limit(3, Order::Descending, |row| (row.0, row.1))),
        [4, 0, 1]
    );
}
