//! Saves that change an existing dataset.

use super::*;

fn rows(sales: &[(&str, i64)]) -> Rdd<Sale> {
    let sales = sales.iter().map(|(town, cents)| sale(town, *cents));
    Context::local(2).unwrap().parallelize(sales, 2)
}

#[track_caller]
fn assert_cents(format: Format, location: Location, expected: &[i64]) {
    let sales = format.read::<Sale>(location).unwrap();
    let mut cents = Vec::from_iter(sales.iter().map(|sale| sale.cents));
    cents.sort_unstable();
    assert_eq!(cents, expected);
}

pub(super) fn check_modes(format: Format, locate: LocateFn<'_>) {
    let by_town = || locate("daily").partition_by(["town"]);
    let save = |sales: &[_], location, expected: &[_]| {
        format.save(&rows(sales), location).unwrap();
        assert_cents(format, locate("daily"), expected);
    };
    save(&[], by_town().append(), &[]);
    save(&[("a/%", 1), ("b", 2)], by_town().append(), &[1, 2]);
    save(&[("b", 3)], by_town().append(), &[1, 2, 3]);
    save(&[], by_town().replace_partitions(), &[1, 2, 3]);
    save(
        &[("b", 4), ("c", 5)],
        by_town().replace_partitions(),
        &[1, 4, 5],
    );

    let failing = rows(&[("b", 6), ("c", 7)]).filter(|sale| sale.cents == 6 || panic!("failed"));
    for location in [
        by_town().overwrite(),
        by_town().append(),
        by_town().replace_partitions(),
    ] {
        assert_fails(format.save(&failing, location), "failed");
    }
    let flat = rows(&[("d", 8)]);
    assert_fails(
        format.save(&flat, locate("daily").append()),
        "other partition columns",
    );
    assert_fails(
        format.save(&flat, locate("daily").replace_partitions()),
        "needs partition_by",
    );
    assert_fails(
        format.save(&flat, locate("daily/town=b").overwrite()),
        "no _SUCCESS",
    );
    assert_fails(format.read::<Sale>(locate("daily").append()), "for saving");
    assert_cents(format, locate("daily"), &[1, 4, 5]);

    save(&[("d", 8)], locate("daily").overwrite(), &[8]);
    save(&[("d", 9)], locate("daily").append(), &[8, 9]);
    save(&[], by_town().overwrite(), &[]);
}

#[cfg(feature = "zstd")]
pub(super) fn check_zstd(format: Format, locate: LocateFn<'_>) {
    let sales = Context::local(2)
        .unwrap()
        .parallelize((0..9_000).map(|n| sale("Bonn", n)), 1);
    format.save(&sales, locate("zstd").zstd()).unwrap();
    assert_cents(format, locate("zstd"), &Vec::from_iter(0..9_000));
}

#[test]
fn a_job_may_overwrite_its_own_input() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("sales");
    rows(&[("a", 1), ("b", 2)]).save_as_csv(&path).unwrap();
    let old = Context::local(2).unwrap().read_csv::<Sale>(&path).unwrap();
    let doubled = old.map(|old| sale(&old.town, 2 * old.cents));
    doubled
        .save_as_csv(Location::from(&path).overwrite())
        .unwrap();
    assert_cents(Format::Csv, path.into(), &[2, 4]);
    assert_fails(old.count(), "part-00000.csv");
}

#[test]
fn concurrent_appends_lose_nothing() {
    let directory = tempdir().unwrap();
    let location = Location::from(directory.path().join("sales"));
    std::thread::scope(|scope| {
        for cents in 0..6 {
            let location = location.clone().append();
            scope.spawn(move || rows(&[("a", cents)]).save_as_csv(location).unwrap());
        }
    });
    assert_cents(Format::Csv, location, &[0, 1, 2, 3, 4, 5]);
}

#[test]
fn an_append_recovers_the_version_that_a_crash_left_aside() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("sales");
    rows(&[("a", 1)])
        .save_as_csv(directory.path().join(".rdd-old-sales"))
        .unwrap();
    rows(&[("a", 2)])
        .save_as_csv(Location::from(&path).append())
        .unwrap();
    assert_cents(Format::Csv, path.into(), &[1, 2]);
}

#[cfg(unix)]
#[test]
fn an_update_keeps_links_and_permissions() {
    use std::os::unix::fs::{PermissionsExt, symlink};

    let directory = tempdir().unwrap();
    let (path, link) = (
        directory.path().join("sales"),
        directory.path().join("link"),
    );
    rows(&[("a", 1)]).save_as_csv(&path).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    symlink(&path, &link).unwrap();
    rows(&[("a", 2)])
        .save_as_csv(Location::from(&link).append())
        .unwrap();
    assert!(link.is_symlink());
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    assert_cents(Format::Csv, path.into(), &[1, 2]);
}

#[cfg(target_os = "linux")]
#[test]
fn new_files_get_the_group_of_a_directory_that_passes_it_on() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    let directory = tempdir().unwrap();
    let path = directory.path().join("sales");
    fs::create_dir(&path).unwrap();
    test_support::require!("root", chown(&path, None, Some(4321)).is_ok());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o2770)).unwrap();
    let location = Location::from(&path).append();
    rows(&[("a", 1)]).save_as_csv(location).unwrap();
    for entry in fs::read_dir(&path).unwrap() {
        assert_eq!(entry.unwrap().metadata().unwrap().gid(), 4321);
    }
}

#[derive(Clone, rdd::Row)]
struct Daily {
    town: String,
    day: u8,
    cents: i64,
}

fn daily(town: &str, day: u8, cents: i64) -> Rdd<Daily> {
    let town = town.into();
    Context::local(1)
        .unwrap()
        .parallelize([Daily { town, day, cents }], 1)
}

#[test]
fn a_partition_is_replaced_in_any_spelling_of_its_values() {
    let directory = tempdir().unwrap();
    // As pyarrow escapes a space, and as a script pads a day.
    for (partition, cents) in [("town=A%20B/day=01", 1), ("town=01/day=1", 2)] {
        let partition = directory.path().join("sales").join(partition);
        fs::create_dir_all(&partition).unwrap();
        fs::write(partition.join("old.csv"), format!("cents\n{cents}\n")).unwrap();
    }
    fs::write(directory.path().join("sales/_SUCCESS"), "").unwrap();
    let location = Location::from(directory.path().join("sales"));
    let replace = location
        .clone()
        .partition_by(["town", "day"])
        .replace_partitions();
    daily("A B", 1, 3).save_as_csv(replace.clone()).unwrap();
    daily("1", 1, 4).save_as_csv(replace).unwrap();
    assert_cents(Format::Csv, location, &[2, 3, 4]);
}

#[test]
fn rows_can_be_appended_to_an_empty_partitioned_dataset() {
    let directory = tempdir().unwrap();
    let location = Location::from(directory.path().join("sales")).partition_by(["town"]);
    let row = daily("a", 1, 1);
    row.filter(|_| false).save_as_csv(location.clone()).unwrap();
    row.save_as_csv(location.append()).unwrap();
    assert_cents(Format::Csv, directory.path().join("sales").into(), &[1]);
}

#[test]
fn an_append_that_would_not_fit_is_refused() {
    let directory = tempdir().unwrap();
    let location = Location::from(directory.path().join("text")).append();
    daily("a", 1, 1).save_as_csv(location.clone()).unwrap();
    let headless = rdd::CsvFormat::default().header(false);
    let appended = daily("a", 1, 2).save_as_csv_with(location.clone(), &headless);
    assert_fails(appended, "is a header");
    fs::create_dir(directory.path().join("text/_delta_log")).unwrap();
    fs::write(directory.path().join("text/_delta_log/0.json"), "").unwrap();
    assert_fails(daily("a", 1, 3).save_as_csv(location), "commit log");
    for (log, entry) in [("_delta_log", "0.json"), ("metadata", "v1.metadata.json")] {
        let parent = tempdir().unwrap();
        let log = parent.path().join("table").join(log);
        fs::create_dir_all(&log).unwrap();
        fs::write(log.join(entry), "").unwrap();
        fs::write(parent.path().join("_SUCCESS"), "").unwrap();
        let location = Location::from(parent.path()).overwrite();
        assert_fails(daily("a", 1, 3).save_as_csv(location), "commit log");
        assert!(log.join(entry).exists());
    }

    // The last part is empty, and so shows nothing.
    let location = Location::from(directory.path().join("headless")).append();
    let row = daily("a", 1, 1);
    let parts = row.union(&row.filter(|_| false));
    parts.save_as_csv_with(location.clone(), &headless).unwrap();
    assert_fails(parts.save_as_csv(location.clone()), "names none");
    let appended = parts.save_as_csv_with(location, &headless.delimiter(b';'));
    assert_fails(appended, "another number of columns");

    #[cfg(feature = "parquet")]
    {
        let location = Location::from(directory.path().join("nested")).append();
        let numbers = daily("a", 1, 1).map(|row| (row.day, vec![row.cents]));
        numbers.save_as_parquet_rows(location.clone()).unwrap();
        numbers.save_as_parquet_rows(location.clone()).unwrap();
        let texts = daily("a", 1, 1).map(|row| (row.day, vec![row.town]));
        assert_fails(texts.save_as_parquet_rows(location), "is Int64, and not");

        let location = Location::from(directory.path().join("table")).append();
        let save = |scale| {
            let cents = rdd::ColumnType::Decimal {
                precision: 9,
                scale,
            };
            let format = rdd::ParquetFormat::default().column("cents", cents);
            daily("a", 1, 1).save_as_parquet_rows_with(location.clone(), &format)
        };
        save(2).unwrap();
        save(2).unwrap();
        assert_fails(save(4), "column cents is Decimal(9, 2)");
    }
}

#[cfg(feature = "parquet")]
#[test]
fn append_with_more_or_fewer_columns_is_refused() {
    let directory = tempdir().unwrap();
    let table = |name| Location::from(directory.path().join(name)).append();
    let narrow = rows(&[("a", 1)]);
    let wide = daily("a", 1, 1);
    narrow.save_as_parquet_rows(table("narrow")).unwrap();
    assert_fails(wide.save_as_parquet_rows(table("narrow")), r#"by ["day"]"#);
    wide.save_as_parquet_rows(table("wide")).unwrap();
    assert_fails(narrow.save_as_parquet_rows(table("wide")), r#"by ["day"]"#);
    wide.save_as_csv(table("csv")).unwrap();
    assert_fails(narrow.save_as_csv(table("csv")), r#"by ["day"]"#);
    wide.save_as_json_lines(table("json")).unwrap();
    assert_fails(narrow.save_as_json_lines(table("json")), r#"by ["day"]"#);
}

#[test]
fn update_of_a_dataset_keeps_what_is_saved_in_its_directories_meanwhile() {
    const TOWNS: i64 = 40;
    let directory = tempdir().unwrap();
    let path = directory.path().join("sales");
    let by_town = Location::from(path.clone()).partition_by(["town"]);
    let sales = (0..TOWNS).map(|town| sale(&town.to_string(), town));
    let all = Context::local(1).unwrap().parallelize(sales, 1);
    all.save_as_csv(by_town.clone()).unwrap();
    let saved = std::thread::scope(|scope| {
        let updates = scope.spawn(|| {
            for _ in 0..8 {
                let location = by_town.clone().replace_partitions();
                rows(&[("0", 0)]).save_as_csv(location).unwrap();
            }
        });
        let mut saved = Vec::new();
        for town in (TOWNS..2 * TOWNS).take_while(|_| !updates.is_finished()) {
            let inner = path.join(format!("town={town}"));
            // The update may take the staging directory away, which fails the save.
            if rows(&[("new", town)]).save_as_csv(&inner).is_ok() {
                saved.push(inner);
            }
        }
        saved
    });
    for inner in saved {
        assert!(inner.join("part-00000.csv").exists(), "{inner:?}");
    }
}
