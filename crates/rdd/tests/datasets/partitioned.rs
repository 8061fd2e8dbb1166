//! Saves into Hive's `name=value` directories.

use std::fs;
use std::sync::Arc;

use rdd::{Context, Location, ThreadOptions, Threads};
use tempfile::tempdir;

use super::{Format, LocateFn, assert_fails};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, rdd::Row, serde::Deserialize)]
struct Visit {
    id: i64,
    town: Option<String>,
    day: Option<i64>,
}

const TOWNS: [&str; 10] = [
    "Köln",
    "",
    " a b ",
    "a/b=c:d",
    "100%2F",
    "NULL",
    "..",
    "\"*?\\\n+&",
    "a._COPYING_",
    "a_$folder$",
];

fn visits(count: usize) -> Vec<Visit> {
    let towns = TOWNS.map(Some).into_iter().chain([None]).cycle();
    let visit = |(id, town): (i64, Option<&str>)| Visit {
        id,
        town: town.map(str::to_owned),
        day: (id % 3 > 0).then_some(-(id % 2)),
    };
    (0..).zip(towns).map(visit).take(count).collect()
}

fn assert_read_back(context: &Context, format: Format, rows: &[Visit], location: Location) {
    let partitioned = location.clone().partition_by(["day", "town"]);
    format
        .save(&context.parallelize(rows.to_vec(), 2), partitioned)
        .unwrap();
    let mut read = format.read::<Visit>(location).unwrap();
    read.sort();
    assert!(read == rows, "{format:?}");
}

pub(super) fn check_round_trip(format: Format, locate: LocateFn<'_>) {
    for count in [0, 1, 12] {
        let location = locate(&format!("visits-{count}"));
        assert_read_back(
            &Context::local(2).unwrap(),
            format,
            &visits(count),
            location,
        );
    }
}

#[test]
fn rows_may_exceed_the_budget() {
    let options = ThreadOptions {
        memory_bytes: 1,
        ..ThreadOptions::default()
    };
    let context = Context::new(Arc::new(Threads::new(options).unwrap()), 2);
    let directory = tempdir().unwrap();
    let path = directory.path().join("out");
    assert_read_back(&context, Format::Csv, &visits(12_000), (&path).into());
    assert_eq!(
        fs::read_dir(path.join("day=0/town=Köln")).unwrap().count(),
        2
    );
}

#[test]
fn directories_have_the_names_of_hive_and_files_omit_their_columns() {
    let (context, directory) = (Context::local(1).unwrap(), tempdir().unwrap());
    let path = directory.path().join("out");
    #[derive(Clone, rdd::Row)]
    struct Columns {
        a: String,
        b: Option<u8>,
        c: bool,
        d: u8,
    }
    let rows = context.parallelize(
        [Columns {
            a: "1/2 12:00".into(),
            b: None,
            c: true,
            d: 1,
        }],
        2,
    );
    rows.save_as_json_lines(Location::from(&path).partition_by(["c", "a", "b"]))
        .unwrap();
    let part = "c=true/a=1%2F2 12%3A00/b=__HIVE_DEFAULT_PARTITION__/part-00001.jsonl";
    assert_eq!(fs::read(path.join(part)).unwrap(), b"{\"d\":1}\n");
    assert_eq!(fs::read_dir(path).unwrap().count(), 2);
}

#[test]
fn unsuitable_columns_are_refused() {
    let (context, directory) = (Context::local(1).unwrap(), tempdir().unwrap());
    let by =
        |names: &str| Location::from(directory.path().join("out")).partition_by(names.split(' '));
    let rows = context.parallelize(visits(1), 1);
    for (names, expected) in [
        ("dya", "dya is no field"),
        ("day day", "twice"),
        ("a/b", "cannot name"),
        ("id town day", "no column is left"),
    ] {
        assert_fails(rows.save_as_csv(by(names)), expected);
    }
    #[derive(Clone, rdd::Row)]
    struct Odd {
        float: f64,
        list: Vec<u8>,
        text: String,
    }
    let text = "__HIVE_DEFAULT_PARTITION__".to_owned();
    let odd = context.parallelize(
        [Odd {
            float: 0.5,
            list: vec![1],
            text,
        }],
        1,
    );
    for (name, expected) in [
        ("float", "is a float"),
        ("list", "no single value"),
        ("text", "stands for null"),
    ] {
        assert_fails(odd.save_as_json_lines(by(name)), expected);
    }
    assert_fails(
        context.parallelize([(1, 2)], 1).save_as_json_lines(by("a")),
        "needs named columns",
    );
    assert_fails(Format::Csv.read::<Visit>(by("day")), "is for saving");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
}

#[cfg(feature = "parquet")]
#[test]
#[ignore = "long test"]
fn long_peers_read_equal_rows() {
    let python = |arguments: &[&str]| {
        std::process::Command::new("python3")
            .arg("-c")
            .args(arguments)
            .output()
    };
    let has_peers = python(&["import duckdb, pyarrow"]).is_ok_and(|output| output.status.success());
    test_support::require!("pyarrow", has_peers);
    let (context, directory, rows) = (Context::local(2).unwrap(), tempdir().unwrap(), visits(66));
    for (&format, kind) in Format::ALL.iter().zip(["csv", "json", "parquet"]) {
        let path = directory.path().join(kind);
        assert_read_back(&context, format, &rows, (&path).into());
        let output = python(&[include_str!("peers.py"), kind, path.to_str().unwrap()]).unwrap();
        assert!(output.status.success(), "{output:?}");
        let tables = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
        let tables: Vec<Vec<Visit>> = tables.map(Result::unwrap).collect();
        assert_eq!(tables, [&*rows; 2], "{kind}");
    }
}
