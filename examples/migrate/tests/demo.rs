//! End-to-end tests that run the program from the command line.

use example_support::cli;

use crate::common::{MIGRATE, can_migrate};

#[test]
fn connection_survives_migration_and_link_failure() {
    if !can_migrate() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let chart = folder.path().join("move.svg");
    let chart = chart.to_str().unwrap();
    let cut = ["--strategy", "automatic", "--cut-at", "100"];
    let slow = ["--bandwidth", "4000", "--cpus", "2", "--chart", chart];
    let text = cli::succeed(MIGRATE, &[&["demo"], &cut[..], &slow].concat());
    assert!(text.contains("every answer once and in order"), "{text}");
    let drawn = std::fs::read_to_string(chart).unwrap();
    for words in ["paused", "automatic", "waits for pages of the source"] {
        assert!(drawn.contains(words), "{words}");
    }
}

#[test]
fn guest_survives_destination_failure() {
    if !can_migrate() {
        return;
    }
    let killed = ["demo", "--strategy", "pre-copy", "--kill", "destination"];
    let text = cli::succeed(MIGRATE, &killed);
    assert!(text.contains("continues at the source"), "{text}");
}

/// A failed migration is reported as an error, even if the guest itself exits normally.
#[test]
fn failed_migration_reports_reason() {
    if !can_migrate() {
        return;
    }
    // Connect to port 1, where nothing listens and only root could.
    let send = [
        "send",
        "--to",
        "127.0.0.1:1",
        "--run",
        "sleep 8; poweroff -f",
    ];
    let (code, text) = cli::run(MIGRATE, &send);
    let reason = "the guest stays: cannot connect to 127.0.0.1:1: Connection refused";
    assert!(text.contains(reason), "{text}");
    assert_eq!(code, Some(1), "{text}");
}

#[test]
fn wrong_arguments_are_refused() {
    let nowhere = ["receive", "--listen", "nowhere"];
    cli::ends_with(1, MIGRATE, &nowhere);
    for wrong in [
        &["demo", "--bandwidth", "0"][..],
        &["demo", "--memory", "1"],
        &["demo", "--cpus", "9"],
        &["demo", "--kill", "both"],
        &["demo", "--kill-at", "3"],
        &["demo", "--kill", "source", "--chart", "x.svg"],
        &["demo", "--cut-at", "never"],
        &["demo", "--back", "--kill", "source"],
        &["demo", "--strategy", "none"],
        &["demo", "--to-engine", "other"],
        &["send"],
    ] {
        cli::ends_with(2, MIGRATE, wrong);
    }
}

#[test]
fn larger_working_set_sends_more_pages() {
    if !can_migrate() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let chart = folder.path().join("curves.svg");
    let curves = ["curves", "--strategy", "hybrid", "--memory", "4"];
    let chart_option = ["--chart", chart.to_str().unwrap()];
    let text = cli::succeed(MIGRATE, &[&curves[..], &chart_option].concat());
    let rows = text.lines().filter(|line| line.contains("hybrid"));
    let sent = rows.map(|row| row.split('┆').nth(2).unwrap().trim().parse().unwrap());
    let sent: Vec<u32> = sent.collect();
    // A hybrid migration sends all memory once, and then the pages that were written meanwhile.
    assert_eq!((sent.len(), sent[0]), (6, 4), "{text}");
    assert!(sent[5] > 4 && sent[5] <= 8, "{text}");
    for words in [
        "17 to 57 % of page faults",
        "paused for 60 ms",
        "A message and its answer take ",
    ] {
        assert!(text.contains(words), "{words}: {text}");
    }
    let drawn = std::fs::read_to_string(chart).unwrap();
    assert!(drawn.contains("a game server"), "{drawn}");
}

#[test]
fn post_copy_is_measured_with_and_without_pivots() {
    if !can_migrate() {
        return;
    }
    let curves = ["curves", "--strategy", "post-copy", "--memory", "2"];
    let text = cli::succeed(MIGRATE, &curves);
    for name in ["post-copy, two pivots", "post-copy, no pivot"] {
        let rows = text.lines().filter(|line| line.contains(name));
        let sent: Vec<_> = rows
            .map(|row| row.split('┆').nth(2).unwrap().trim())
            .collect();
        // Each page is sent once, regardless of the order.
        assert_eq!(sent, ["2"; 6], "{text}");
    }
}
