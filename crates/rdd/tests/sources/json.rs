//! Tests JSON as other programs write it.

use rdd::{BadRows, Context, JobError, ReadOptions, Row};
use serde_json::{Value, json};

use crate::datasets::{Sale, assert_fails, numbered_files, sale};

fn read<T: Row>(text: &str) -> Result<Vec<T>, JobError> {
    let (context, directory) = (Context::local(1).unwrap(), numbered_files(&[text]));
    let options = ReadOptions::default().partitions(3);
    context
        .read_json_lines_with(&directory, &options)
        .unwrap()
        .collect()
}

#[test]
fn whole_numbers_are_read_exactly() {
    assert_eq!(
        read("1.0\n-0.0\n-1.5E+3\n1200e-2\n0.05e2\n9007199254740993.0"),
        Ok(vec![1, 0, -1500, 12, 5, (1i64 << 53) + 1])
    );
    for text in [
        "1.5",
        "1.00000000000000000001",
        "1e19",
        "1e-999",
        "1e999999999",
        "01.0",
        "1.",
    ] {
        assert_fails(read::<i64>(text), "line 1");
    }
    assert_eq!(
        read(r#"[[2.0, "\"3.0"], 1.0]"#),
        Ok(vec![(
            rdd::Serde::new(&json!([2.0, "\"3.0"])).unwrap(),
            1i64
        )])
    );
    assert_eq!(read(&format!("{:?}", [7.0; 99])), Ok(vec![vec![7i64; 99]]));
}

#[test]
fn array_is_read_as_rows_unless_it_is_a_row() {
    for count in [0, 1, 1_000] {
        let rows = Vec::from_iter((0..count).map(|n| sale(&"ä\"],{\\".repeat(16), n)));
        for text in [
            format!("{}", json!(rows)),
            format!("\u{feff}\n{:#}\n", json!(rows)),
        ] {
            assert_eq!(read::<Sale>(&text).unwrap(), rows);
        }
        assert_eq!(
            read::<rdd::Serde<Value>>(&json!(rows).to_string()),
            Ok(vec![rdd::Serde::new(&json!(rows)).unwrap()])
        );
    }
    assert_eq!(read("[1, 2.0]"), Ok(vec![1i64, 2]));
    assert_eq!(read("[[1], [2]]"), Ok(vec![vec![1i64], vec![2]]));
    assert_eq!(read("[1]\n[2]"), Ok(vec![vec![1i64], vec![2]]));
}

#[test]
fn bad_elements_are_skipped_but_a_damaged_array_is_not() {
    let expand = |text: &str| text.replace('#', r#"{"town": "a", "cents": 1}"#);
    assert_fails(read::<Sale>(&expand("[\n#,\n{}]")), "line 3: ");
    let context = Context::local(1).unwrap();
    let bad = BadRows::new(&context);
    let options = ReadOptions::default().skip_bad_rows(&bad);
    let count = |text| {
        let directory = numbered_files(&[expand(text)]);
        context
            .read_json_lines_with::<Sale>(&directory, &options)
            .unwrap()
            .count()
    };
    assert_eq!((count("[#, {}, #]"), bad.count()), (Ok(2), 1));
    assert_eq!(count("[INFO] started\n#"), Ok(1));
    assert_fails(count("[#, #"), "not closed");
    assert_fails(count("[#, {} #]"), "trailing characters");
}
