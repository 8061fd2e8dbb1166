//! Directories that another program's commit log governs.

use rdd::Context;

use super::{Format, LocateFn, Sale, assert_fails, sale};

pub(super) fn check_tables_are_refused(locate: LocateFn<'_>) {
    let rows = Context::local(1).unwrap().parallelize([sale("Bonn", 1)], 1);
    let save = |name: &str| rows.save_as_csv(locate(&format!("lake/{name}"))).unwrap();
    let read = |name: &str| Format::Csv.read::<Sale>(locate(&format!("lake/{name}")));
    let by_catalog = "metadata/00001-0d1c6f0e-8a0b-4c1e-9f5d-3b7a2c4e6d8f.gz.metadata.json";
    for (table, kind, log) in [
        ("a", "Delta", "_delta_log/00000000000000000000.json"),
        ("b", "Iceberg", "metadata/v1.metadata.json"),
        ("c", "Iceberg", by_catalog),
        ("d", "Hudi", ".hoodie/hoodie.properties"),
        ("e", "Spark stream", "_spark_metadata/0"),
    ] {
        save(&format!("{table}/data/day=1"));
        save(&format!("{table}/{log}"));
        for inside in ["", "*/data", "/data/day=1", "/data/*/*.csv"] {
            assert_fails(read(&format!("{table}{inside}")), kind);
        }
        for inside in ["data/day=1", "data/day=2", "import"] {
            let location = locate(&format!("lake/{table}/{inside}")).append();
            assert_fails(rows.save_as_csv(location), "commit log");
        }
        // One named file and the log itself are not taken for the table.
        for file in ["data/day=1/part-00000.csv", log] {
            assert_eq!(read(&format!("{table}/{file}")).unwrap().len(), 1);
        }
    }
    assert_fails(read(""), "Delta");
    save("plain/data/own");
    save("plain/metadata/2026-01.metadata.json");
    assert_eq!(read("*/data/own").unwrap().len(), 1);
}

#[cfg(unix)]
#[test]
fn link_into_a_table_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    for name in ["table/_delta_log", "table/day=1", "input"] {
        std::fs::create_dir_all(path(name)).unwrap();
        std::fs::write(path(name).join("0.json"), "1").unwrap();
    }
    std::os::unix::fs::symlink(path("table/day=1"), path("input/link")).unwrap();
    assert_fails(
        Format::JsonLines.read::<Sale>(path("input").into()),
        "Delta",
    );
}

#[cfg(unix)]
#[test]
fn table_whose_files_or_log_are_behind_a_link_is_refused() {
    let rows = Context::local(1).unwrap().parallelize([sale("Bonn", 1)], 1);
    for (link, destination) in [("data", "table/data"), ("metadata", "table")] {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        rows.save_as_csv(path("table/data")).unwrap();
        std::fs::create_dir(path("table/metadata")).unwrap();
        for name in ["table/metadata/v1.metadata.json", "table/_SUCCESS"] {
            std::fs::write(path(name), "").unwrap();
        }
        std::fs::rename(path("table").join(link), path("elsewhere")).unwrap();
        std::os::unix::fs::symlink(path("elsewhere"), path("table").join(link)).unwrap();
        let location = rdd::Location::from(path(destination));
        assert_fails(Format::Csv.read::<Sale>(location.clone()), "Iceberg");
        assert_fails(rows.save_as_csv(location.overwrite()), "commit log");
    }
}

/// Without a user of the host, the process has no capability over the files.
#[cfg(target_os = "linux")]
#[test]
fn log_that_cannot_be_listed_is_refused() {
    use std::os::unix::fs::PermissionsExt;

    test_support::run_in_namespaces("-U", "true", || {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["table/_delta_log", "table/day=1"] {
            std::fs::create_dir_all(path(name)).unwrap();
            std::fs::write(path(name).join("0.json"), "1").unwrap();
        }
        let set_mode = |mode| {
            let permissions = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(path("table/_delta_log"), permissions).unwrap();
        };
        set_mode(0);
        assert!(std::fs::read_dir(path("table/_delta_log")).is_err());
        let rows = Format::JsonLines.read::<Sale>(path("table/day=1").into());
        set_mode(0o700);
        assert_fails(rows, "Delta");
    });
}
