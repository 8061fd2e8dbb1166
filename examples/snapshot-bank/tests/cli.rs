//! The program as a user runs it, including wrong usage.

use std::fs;
use std::process::Output;

use example_support::cli;

fn bank(arguments: &[&str]) -> Output {
    cli::output(env!("CARGO_BIN_EXE_snapshot-bank"), arguments)
}

/// The last column of the table: the result of each snapshot.
fn totals(output: &Output) -> Vec<u64> {
    let text = String::from_utf8_lossy(&output.stdout);
    let cells = text
        .lines()
        .filter_map(|line| line.strip_suffix('|')?.rsplit('|').next());
    cells.filter_map(|cell| cell.trim().parse().ok()).collect()
}

#[test]
fn every_snapshot_preserves_total_balance() {
    let folder = tempfile::tempdir().expect("a folder");
    let drawing = folder.path().join("bank.svg");
    let run = bank(&["--svg", drawing.to_str().expect("text")]);
    assert_eq!(
        (run.status.code(), totals(&run)),
        (Some(0), vec![500; 3]),
        "{run:?}"
    );
    assert!(
        fs::read_to_string(drawing)
            .expect("a drawing")
            .ends_with("</svg>\n")
    );
}

/// If channels reorder messages, only one algorithm gives the correct result.
#[test]
fn a_wrong_count_is_an_error() {
    let many = ["--payments", "1000", "--snapshots", "20", "--reorder"];
    let run = bank(&[&many[..], &["--protocol", "lai-yang"]].concat());
    assert_eq!(
        (run.status.code(), totals(&run)),
        (Some(0), vec![500; 20]),
        "{run:?}"
    );
    cli::ends_quietly_unread(env!("CARGO_BIN_EXE_snapshot-bank"), &[]);
    assert_eq!(bank(&many).status.code(), Some(1));
    assert_eq!(bank(&["--payments", "0"]).status.code(), Some(2));
}

#[test]
fn quick_course_commands_run() {
    cli::run_course_commands(env!("CARGO_BIN_EXE_snapshot-bank"));
}
