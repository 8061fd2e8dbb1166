//! Debian's drivers at work, and the printed results.

use example_support::cli::{ends_with, succeed};
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_table-6-2");

#[test]
fn every_adapter_has_a_row() {
    require!(program "apt-get");
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (drawing, rows) = (file("exits.svg"), file("exits.json"));
    // Exits must outweigh the timer tick by which two boots can differ.
    let arguments = "--segments 300 --delays 0 --exit-ns 20000 --svg".split(' ');
    let arguments: Vec<&str> = arguments.chain([&*drawing, "--json", &rows]).collect();
    let printed = succeed(PROGRAM, &arguments);
    let first = printed.lines().find(|line| line.contains("Mbit/s"));
    let first = first.expect("the throughput");
    assert!(
        first.trim_end_matches(['│', ' ']).ends_with("22 times"),
        "{printed}"
    );
    assert!(std::fs::read_to_string(drawing).unwrap().contains("</svg>"));
    let rows: serde_json::Value = serde_json::from_slice(&std::fs::read(rows).unwrap()).unwrap();
    let rows = rows.as_array().unwrap();
    assert!(rows.len() > 3, "{rows:?}");
    for row in rows {
        assert!(row["exits_per_segment"].as_f64().unwrap() > 0.0, "{row}");
    }
    // Virtio must be faster than the emulated adapter.
    let rate = |row: &serde_json::Value| row["mbit_per_second"].as_f64().unwrap();
    assert!(rate(&rows[0]) < rate(&rows[2]), "{rows:?}");
}

#[test]
fn exitless_status_reads_stall_reception() {
    require!(program "apt-get");
    let printed = succeed(PROGRAM, &["--readable-status", "--segments", "100"]);
    assert!(printed.contains("0 such exits, 0 frames sent"), "{printed}");
}

#[test]
fn errors_set_exit_code() {
    ends_with(2, PROGRAM, &["--segments", "0"]);
}
