//! Tests conditions on the partition directories of text files.
#![cfg(feature = "threads")]

use rdd::{Condition, Context, CsvFormat, ReadOptions};

use crate::datasets::assert_fails;

#[test]
fn excluded_directories_are_not_read() {
    let (context, directory) = (Context::local(1).unwrap(), tempfile::tempdir().unwrap());
    for (day, line) in [
        ("02", "2"),
        ("10", "10"),
        ("3", "damaged"),
        ("__HIVE_DEFAULT_PARTITION__", "0"),
    ] {
        let path = directory.path().join(format!("day={day}"));
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join("part"), line).unwrap();
    }
    let read = |condition| {
        let rows = context
            .read_json_lines_with::<u32>(&directory, &ReadOptions::default().filter(condition));
        rows.map(|rows| rows.collect().unwrap())
    };
    for (condition, expected) in [
        (Condition::gt("day", 3), &[10][..]),
        (Condition::ne("Day", 3), &[2, 10]),
        (Condition::lt("day", "3"), &[2, 10]),
        (Condition::ge("day", 2).and(Condition::le("day", 2.5)), &[2]),
        (
            Condition::is_in("day", [2, 4]).or(Condition::is_null("day")),
            &[2, 0],
        ),
        (Condition::eq("day", 4), &[]),
    ] {
        assert_eq!(read(condition).unwrap(), expected);
    }
    assert_fails(read(Condition::eq("town", "Bonn")), "use Rdd::filter");
    assert_fails(read(Condition::eq("day", true)), "column day");
}

/// Reads the column `day` of CSV or JSON files, each in the given directory.
fn days(files: &[(&str, &str)], condition: Condition) -> Result<Vec<Option<u8>>, String> {
    #[derive(Clone, rdd::Row)]
    struct Row {
        id: u8,
        day: Option<u8>,
    }
    let (context, directory) = (Context::local(1).unwrap(), tempfile::tempdir().unwrap());
    for (name, text) in files {
        std::fs::create_dir(directory.path().join(name)).unwrap();
        std::fs::write(directory.path().join(name).join("part"), text).unwrap();
    }
    let options = ReadOptions::default().filter(condition);
    let rows = if files[0].1.starts_with("id") {
        context.read_csv_with(&directory, &CsvFormat::default(), &options)
    } else {
        context.read_json_lines_with(&directory, &options)
    };
    rows.map_err(|error| error.to_string())?
        .map(|row: Row| row.day)
        .collect()
        .map_err(|error| error.to_string())
}

#[test]
fn directory_has_the_type_of_its_field() {
    let files = ["day=", "day=10", "day=8", "day=NULL"].map(|name| (name, "id\n1"));
    assert_eq!(days(&files, Condition::ge("day", "9")), Ok(vec![Some(10)]));
    assert_eq!(days(&files, Condition::is_null("day")), Ok(vec![None; 2]));
}

#[test]
fn file_without_rows_needs_no_directory() {
    for text in ["id\n", ""] {
        assert_eq!(days(&[("a", text)], Condition::eq("day", 1)), Ok(vec![]));
    }
}

#[test]
fn directory_that_a_column_hides_is_refused() {
    for (text, day) in [
        ("id,Day\n1,2", 1),
        ("id,day\n1,2", 2),
        (r#"[{"id":1,"day":2}]"#, 2),
        ("{\"id\":1}\n{\"id\":1,\"day\":2}", 1),
    ] {
        assert_fails(
            days(&[("day=1", text)], Condition::eq("day", day)),
            "has that column too",
        );
    }
}
