//! Tests, for every file format, that a dataset is a fixed set of fully committed files.
#![cfg(feature = "threads")]

mod commit_logs;
mod partitioned;
mod updates;

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Barrier};

use rdd::internal::block::Block;
use rdd::internal::lineage::{RddId, ShuffleId};
use rdd::internal::runner::{Job, Runner};
use rdd::{Context, JobError, Location, Rdd, ReadOptions, Row, ThreadOptions, Threads};
use tempfile::{TempDir, tempdir};

#[derive(Clone, Debug, PartialEq, rdd::Row, serde::Serialize)]
pub(crate) struct Sale {
    town: String,
    cents: i64,
}

pub(crate) fn sale(town: &str, cents: i64) -> Sale {
    Sale {
        town: town.into(),
        cents,
    }
}

/// Writes `contents` to files named `00`, `01` and so on in a temporary directory.
pub(crate) fn numbered_files(contents: &[impl AsRef<[u8]>]) -> TempDir {
    let directory = tempdir().unwrap();
    for (index, content) in contents.iter().enumerate() {
        fs::write(directory.path().join(format!("{index:02}")), content).unwrap();
    }
    directory
}

#[track_caller]
pub(crate) fn assert_fails(result: Result<impl Debug, impl Display>, expected: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[derive(Clone, Copy, Debug)]
enum Format {
    Csv,
    JsonLines,
    #[cfg(feature = "parquet")]
    Parquet,
}

impl Format {
    const ALL: &[Self] = &[
        Self::Csv,
        Self::JsonLines,
        #[cfg(feature = "parquet")]
        Self::Parquet,
    ];

    fn save<T: Row>(self, rows: &Rdd<T>, location: Location) -> Result<(), JobError> {
        match self {
            Self::Csv => rows.save_as_csv(location),
            Self::JsonLines => rows.save_as_json_lines(location),
            #[cfg(feature = "parquet")]
            Self::Parquet => rows.save_as_parquet_rows(location),
        }
    }

    fn read<T: Row>(self, location: Location) -> Result<Vec<T>, Box<dyn std::error::Error>> {
        let (context, options) = (Context::local(2)?, ReadOptions::default().partitions(5));
        let rows = match self {
            Self::Csv => context.read_csv_with(location, &rdd::CsvFormat::default(), &options),
            Self::JsonLines => context.read_json_lines_with(location, &options),
            #[cfg(feature = "parquet")]
            Self::Parquet => context.read_parquet_with(location, &options),
        };
        Ok(rows?.collect()?)
    }
}

type LocateFn<'a> = &'a dyn Fn(&str) -> Location;

/// Checks the guarantees that every storage backend must provide.
pub(crate) fn check_storage(locate: LocateFn<'_>) {
    commit_logs::check_tables_are_refused(locate);
    for &format in Format::ALL {
        let locate = |name: &str| locate(&format!("{format:?}/{name}"));
        check_round_trip(format, &locate);
        check_partition_columns(format, &locate);
        partitioned::check_round_trip(format, &locate);
        updates::check_modes(format, &locate);
        #[cfg(feature = "zstd")]
        updates::check_zstd(format, &locate);
        check_failed_save(format, &locate("failed"));
        check_extra_attempts(format, locate("attempts"));
        check_concurrent_saves(format, &locate("contested"));
    }
}

fn check_round_trip(format: Format, locate: LocateFn<'_>) {
    let context = Context::local(2).unwrap();
    for (name, count) in [("münchen 100%", 3000), ("empty", 0)] {
        let rows: Vec<_> = (0..count).map(|n| sale(&"\"ö,\n".repeat(9), n)).collect();
        let dataset = context.parallelize(rows.clone(), 2);
        format.save(&dataset, locate(name)).unwrap();
        assert_fails(format.save(&dataset, locate(name)), "exists");
        assert!(format.read::<Sale>(locate(name)).unwrap() == rows);
    }
}

fn check_partition_columns(format: Format, locate: LocateFn<'_>) {
    #[derive(Clone, Debug, rdd::Row)]
    struct Row {
        day: u8,
        shop: Option<String>,
        cents: i64,
    }
    let rows = Context::local(1).unwrap().parallelize([sale("a", 7)], 1);
    for name in [
        "01/shop=a%2Fb%3D",
        "02/shop=__HIVE_DEFAULT_PARTITION__",
        "03/shop=007/cents=1",
        "x/shop=a",
    ] {
        format
            .save(&rows, locate(&format!("table/_day={name}")))
            .unwrap();
    }
    let read = |name| -> Vec<_> {
        let rows = format.read::<Row>(locate(name)).unwrap().into_iter();
        rows.map(|row| (row.day, row.shop, row.cents)).collect()
    };
    assert_eq!(
        read("table/*={01,0{1,2}}"),
        [(1, Some("a/b=".into()), 7), (2, None, 7)]
    );
    assert_eq!(read("table/_day=03"), [(3, Some("007".into()), 7)]);
    assert_fails(
        format.read::<Row>(locate("table")),
        "\"x\" is not a valid u8",
    );
    assert_eq!(format.read::<Sale>(locate("table")).unwrap().len(), 4);
}

fn check_failed_save(format: Format, location: &Location) {
    let numbers = Context::local(1).unwrap().parallelize(0..4, 4);
    let target = location.clone();
    let failing = numbers.map(move |n| {
        // At this point the output looks as it would after a driver crash.
        assert!(
            n < 3,
            "readable: {}",
            format.read::<Sale>(target.clone()).is_ok()
        );
        sale("a", n)
    });
    assert_fails(format.save(&failing, location.clone()), "readable: false");
    assert!(format.read::<Sale>(location.clone()).is_err());
    format
        .save(&numbers.map(|n| sale("b", n)), location.clone())
        .unwrap();
    assert_eq!(format.read::<Sale>(location.clone()).unwrap().len(), 4);
}

/// Runs each job three times, and commits the second run.
struct RepeatingRunner(Threads);

impl Runner for RepeatingRunner {
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError> {
        let [_, committed, _] = [(); 3].map(|()| self.0.run(job));
        committed
    }

    fn forget_shuffle(&self, shuffle: ShuffleId) {
        self.0.forget_shuffle(shuffle);
    }

    fn unpersist(&self, rdd: RddId) {
        self.0.unpersist(rdd);
    }
}

fn check_extra_attempts(format: Format, location: Location) {
    let threads = Threads::new(ThreadOptions {
        workers: 1,
        ..ThreadOptions::default()
    });
    let (context, attempts) = (
        Context::new(Arc::new(RepeatingRunner(threads.unwrap())), 1),
        AtomicI64::new(0),
    );
    let rows = context.generate(2, move |_| {
        [sale("run", attempts.fetch_add(1, Ordering::Relaxed) / 2)]
    });
    format.save(&rows, location.clone()).unwrap();
    assert_eq!(
        format.read::<Sale>(location).unwrap(),
        vec![sale("run", 1); 2]
    );
}

fn check_concurrent_saves(format: Format, location: &Location) {
    let barrier = Barrier::new(2);
    let save = |town| {
        let rows = vec![sale(town, 0); 3];
        let dataset = Context::local(1).unwrap().parallelize(rows.clone(), 3);
        barrier.wait();
        format.save(&dataset, location.clone()).ok().map(|()| rows)
    };
    let winner = std::thread::scope(|scope| {
        let other = scope.spawn(|| save("a"));
        save("b").xor(other.join().unwrap())
    });
    assert_eq!(Some(format.read(location.clone()).unwrap()), winner);
}

#[test]
fn local_directories_hold_committed_datasets() {
    let directory = tempdir().unwrap();
    check_storage(&|name| directory.path().join(name).into());
    // No staging directory remains.
    let entries = fs::read_dir(directory.path().join("Csv")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let hidden = Vec::from_iter(names.filter(|name| name.starts_with('.')));
    assert_eq!(hidden, [".rdd-lock-daily"]);
    assert_fails(
        Context::local(1)
            .unwrap()
            .parallelize([1], 1)
            .save_as_text_file("s3://bucket/out"),
        "Objects::at",
    );
}

#[test]
fn files_and_lines_that_arrive_later_are_not_read() {
    let directory = numbered_files(&["a\nb\n", "c\nd\n"]);
    let path = directory.path().to_owned();
    let lines = Context::local(1)
        .unwrap()
        .text_file(&path, 4)
        .map(move |line| {
            fs::write(path.join(&line), "new\n").unwrap();
            let mut log = File::options().append(true).open(path.join("01")).unwrap();
            log.write_all(b"appended\n").unwrap();
            line
        });
    assert_eq!(lines.collect().unwrap(), ["a", "b", "c", "d"]);
}

#[test]
fn modified_or_deleted_input_fails_action() {
    let context = Context::local(1).unwrap();
    let changes: [fn(&Path) -> std::io::Result<()>; 5] = [
        |path| fs::remove_file(path),
        |path| fs::write(path, "1\n"),
        |path| fs::write(path, "3\n4\n"),
        |path| fs::write(path, "0\n1\n2\n"),
        |path| {
            File::options()
                .write(true)
                .open(path)?
                .set_modified(std::time::UNIX_EPOCH)
        },
    ];
    for change in changes {
        let directory = numbered_files(&["1\n2\n"; 2]);
        let datasets = [
            context.text_lines(&directory, 3, str::len),
            context.read_csv(&directory).unwrap(),
            context.read_json_lines(&directory).unwrap(),
        ];
        change(&directory.path().join("01")).unwrap();
        for dataset in datasets {
            assert_fails(dataset.count(), "01: ");
        }
    }
}

#[test]
fn text_may_be_written_after_its_dataset_is_created() {
    let directory = tempdir().unwrap();
    let lines = Context::local(1).unwrap().text_file(&directory, 2);
    for name in ["a", "b"] {
        fs::write(directory.path().join(name), name).unwrap();
        assert_eq!(lines.collect().unwrap(), ["a"]);
    }
}

#[test]
fn uncommitted_output_of_other_jobs_is_refused() {
    let context = Context::local(1).unwrap();
    for marker in ["_temporary", "_INCOMPLETE"] {
        let directory = numbered_files(&["line"]);
        fs::create_dir(directory.path().join(marker)).unwrap();
        assert_fails(
            context.text_file(directory.path().join("0*"), 1).count(),
            marker,
        );
        fs::write(directory.path().join("_SUCCESS"), "").unwrap();
        assert_eq!(context.text_file(&directory, 1).count(), Ok(1));
    }
}

#[test]
fn bad_json_lines_are_located() {
    let good = "{\"cents\": 1, \"other\": [], \"town\": \"a\"}";
    for bad in ["{\"town\": \"a\"}", "{", &good.repeat(2)] {
        let directory = numbered_files(&[format!("\u{feff}{good}\r\n \r\n{bad}\r\n")]);
        assert_fails(
            Format::JsonLines.read::<Sale>((&directory).into()),
            "00: line 3: ",
        );
    }
}

#[test]
fn only_none_is_saved_as_null_in_json() {
    let context = Context::local(1).unwrap();
    let round_trip = |row: Option<Vec<Option<Option<f32>>>>| {
        let directory = tempdir().unwrap();
        let path = directory.path().join("out");
        let saved = context.parallelize([row], 1).save_as_json_lines(&path);
        assert_eq!(path.exists(), saved.is_ok());
        saved.and_then(|()| context.read_json_lines(&path).unwrap().collect())
    };
    let row = Some(vec![None, Some(Some(f32::MAX))]);
    assert_eq!(round_trip(row.clone()), Ok(vec![row]));
    for (value, message) in [
        (Some(f32::NAN), "JSON has no NaN"),
        (Some(f32::NEG_INFINITY), "JSON has no NaN or infinity"),
        (None, "Option::flatten"),
    ] {
        assert_fails(round_trip(Some(vec![Some(value)])), message);
    }
}

#[test]
fn partition_of_uncommitted_output_is_rejected() {
    let (context, table) = (Context::local(1).unwrap(), tempdir().unwrap());
    let path = |name| table.path().join(name);
    for name in ["_temporary", "day=1/hour=2", "other"] {
        fs::create_dir_all(path(name)).unwrap();
        fs::write(path(name).join("part"), "line").unwrap();
    }
    let count = |name| context.text_file(path(name), 1).count();
    for name in ["day=1", "day=1/hour=2", "day=1/*"] {
        assert_fails(count(name), "_temporary");
    }
    assert_eq!((count("other"), count("day=1/hour=2/part")), (Ok(1), Ok(1)));
    fs::write(path("_SUCCESS"), "").unwrap();
    assert_eq!(count("day=1/hour=2"), Ok(1));
}

#[test]
fn hadoop_copying_file_is_skipped() {
    let (context, directory) = (Context::local(1).unwrap(), numbered_files(&["whole"]));
    fs::write(directory.path().join("01._COPYING_"), "ha").unwrap();
    assert_eq!(
        context.text_file(&directory, 1).collect().unwrap(),
        ["whole"]
    );
}

#[test]
fn dot_dot_cancels_partition_column() {
    let (context, directory) = (Context::local(1).unwrap(), numbered_files(&["a\n1\n"]));
    fs::create_dir(directory.path().join("day=2")).unwrap();
    let rows = context.read_csv::<BTreeMap<String, u8>>(directory.path().join("day=2/../00"));
    assert_eq!(rows.unwrap().collect(), Ok(vec![[("a".into(), 1)].into()]));
}

#[test]
fn utf16_line_endings_match_utf8() {
    let context = Context::local(1).unwrap();
    for order in [u16::to_le_bytes, u16::to_be_bytes] {
        let file = |text: &str| {
            let units = [0xfeff].into_iter().chain(text.encode_utf16());
            numbered_files(&[Vec::from_iter(units.flat_map(order))])
        };
        let lines = |text| {
            let directory = file(text);
            context.text_file(&directory, 2).collect()
        };
        assert_eq!(lines("a\r\nb\r\n").unwrap(), ["a", "b"]);
        assert_fails(lines("a\rb\r"), "carriage return");
        let directory = file("town,cents\r\n\"a\r\nb\nc\rd\",1");
        let rows = context.read_csv(&directory).unwrap().collect();
        assert_eq!(rows, Ok(vec![sale("a\r\nb\nc\rd", 1)]));
    }
}
