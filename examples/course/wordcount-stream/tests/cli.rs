//! The program as a user runs it, including wrong usage.

use std::fs;
use std::process::Output;

use example_support::cli;

fn wordcount(arguments: &[&str]) -> Output {
    cli::output(env!("CARGO_BIN_EXE_wordcount-stream"), arguments)
}

/// The exit code is 0 only if the correct designs counted correctly.
#[test]
fn correct_designs_count_exactly_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let drawing = folder.path().join("latency.svg");
    let run = wordcount(&[
        "--words",
        "4000",
        "--rate",
        "10000",
        "--interval",
        "50",
        "--kill-at",
        "200",
        "--svg",
        drawing.to_str().expect("text"),
    ]);
    assert_eq!(run.status.code(), Some(0), "{run:?}");
    let text = String::from_utf8_lossy(&run.stdout);
    let exact = text.lines().filter(|line| line.contains("| exact"));
    assert!(exact.count() >= 6, "{text}");
    let drawing = fs::read_to_string(drawing).expect("a drawing");
    assert!(drawing.ends_with("</svg>\n"));
    // The crash appears in the plot and in its legend.
    let black = "stroke=\"#000000\" stroke-width=\"2\"";
    assert_eq!(drawing.matches(black).count(), 2);
}

#[test]
fn frequent_words_are_counted_in_three_ways() {
    let run = wordcount(&["--skewed", "--workers", "2", "--seconds", "1"]);
    assert_eq!(run.status.code(), Some(0), "{run:?}");
    assert_eq!(String::from_utf8_lossy(&run.stdout).lines().count(), 5);
}

#[test]
fn wrong_arguments_are_refused() {
    assert_eq!(wordcount(&["--slow", "1"]).status.code(), Some(2));
    assert_eq!(wordcount(&["--slow", "--grow"]).status.code(), Some(2));
    assert_eq!(wordcount(&["--rate", "0"]).status.code(), Some(2));
    // The crash would be after the end of the stream.
    let late = wordcount(&["--words", "2000", "--rate", "2000", "--kill-at", "60000"]);
    assert_eq!(late.status.code(), Some(1));
}

#[test]
fn snapshot_excludes_concurrent_updates() {
    let program = env!("CARGO_BIN_EXE_wordcount-stream");
    let printed = cli::succeed(program, &["--fork", "--words", "5000"]);
    for (way, continues) in [("stop", false), ("fork", true), ("a part", true)] {
        let cells = cli::cells(&printed, way);
        assert_eq!(
            (cells[2] != "0", cells[3]),
            (continues, "5000"),
            "{printed}"
        );
    }
}

#[test]
fn quick_course_commands_run() {
    cli::run_course_commands(env!("CARGO_BIN_EXE_wordcount-stream"));
}
