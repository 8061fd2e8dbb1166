//! The program as a user runs it, including wrong usage.

use example_support::cli;
use test_support::skip;

const PROGRAM: &str = env!("CARGO_BIN_EXE_shared-memory");

/// Returns whether processes can share memory on this host; reports a skip if not.
fn can_share() -> bool {
    let (code, printed) = cli::run(PROGRAM, &["ping-pong", "--steps", "1", "--remedy", "parts"]);
    let can = code == Some(0) || !printed.contains("userfaultfd is not available");
    if !can {
        skip("userfaultfd", &printed);
    }
    can
}

#[test]
fn process_results_match_thread_results() {
    if !can_share() {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let drawing = folder.path().join("pages.svg");
    let drawing = drawing.to_str().expect("text");
    cli::succeed(PROGRAM, &["ping-pong", "--steps", "2000"]);
    let own = ["ping-pong", "--steps", "2000", "--faults", "thread"];
    cli::succeed(PROGRAM, &own);
    cli::succeed(PROGRAM, &["latency", "--rounds", "1"]);
    let alone = [
        "pagerank",
        "--pages",
        "3000",
        "--steps",
        "4",
        "--remedy",
        "release",
        "--faults",
        "one-sided",
    ];
    cli::succeed(PROGRAM, &alone);
    let intervals = [
        "intervals",
        "--size",
        "32",
        "--steps",
        "10",
        "--processes",
        "2",
        "--svg",
        drawing,
    ];
    let printed = cli::succeed(PROGRAM, &intervals);
    assert!(printed.contains("| 5 "), "{printed}");
    let curves = std::fs::read_to_string(drawing).expect("curves");
    // Two curves by interval, one of the two values against each other, and their legends.
    assert_eq!(curves.matches("stroke-width=\"2\"").count(), 6, "{curves}");
    cli::succeed(
        PROGRAM,
        &["grid", "--size", "48", "--steps", "5", "--svg", drawing],
    );
    cli::succeed(
        PROGRAM,
        &[
            "pagerank",
            "--pages",
            "3000",
            "--steps",
            "4",
            "--processes",
            "3",
        ],
    );
    let many = [
        "ping-pong",
        "--processes",
        "16",
        "--steps",
        "50",
        "--remedy",
        "parts",
    ];
    cli::succeed(PROGRAM, &many);
    let drawn = std::fs::read_to_string(drawing).expect("a drawing");
    assert!(drawn.contains("Who could write which page"), "{drawn}");
}

/// The smaller the pages, the more state there is to store.
#[test]
fn small_pages_cost_memory() {
    if !can_share() {
        return;
    }
    let printed = cli::succeed(PROGRAM, &["bookkeeping", "--memory", "4"]);
    let shares: Vec<u32> = printed
        .lines()
        .filter_map(|line| line.rsplit('|').nth(1)?.trim().strip_suffix(" %"))
        .map(|share| share.parse().expect("a number"))
        .collect();
    assert_eq!(shares.len(), 4, "{printed}");
    assert!(
        shares.is_sorted_by(|large, small| large < small),
        "{printed}"
    );
}

/// A hash distributes evenly used pages well, but not pages that it assigns to the same manager.
#[test]
fn a_skewed_hash_has_a_busiest_manager() {
    let arguments = ["managers", "--processes", "8", "--uses", "300"];
    let printed = cli::succeed(PROGRAM, &arguments);
    let busiest = |use_: &str, manager: &str| -> f64 {
        let line = printed.lines().find(|line| {
            let mut cells = line.split('|').map(str::trim).skip(1);
            cells.next() == Some(use_) && cells.next() == Some(manager)
        });
        let cell = line.and_then(|line| line.split('|').nth(5));
        let cell = cell.unwrap_or_else(|| panic!("{use_}, {manager}: {printed}"));
        cell.trim().parse().expect("a number")
    };
    assert!(busiest("all alike", "hashed") < 1.5);
    assert!(busiest("of one hash", "hashed") > 2.0);
    assert!(busiest("of one hash", "moving") < 1.5);
}

#[test]
fn litmus_tests_show_no_forbidden_outcome() {
    if can_share() {
        cli::succeed(PROGRAM, &["litmus", "--runs", "4096"]);
        for faults in ["thread", "one-sided"] {
            cli::succeed(PROGRAM, &["litmus", "--runs", "4096", "--faults", faults]);
        }
    }
}

#[test]
fn lost_process_is_reported_or_recovered() {
    if !can_share() {
        return;
    }
    for remedy in ["plain", "release"] {
        let run = [
            "grid", "--size", "48", "--steps", "7", "--remedy", remedy, "--kill", "4",
        ];
        let (code, printed) = cli::run(PROGRAM, &run);
        assert_eq!(code, Some(3), "{printed}");
        assert!(
            printed.contains("lost process 1, and with it pages: "),
            "{printed}"
        );
        let printed = cli::succeed(PROGRAM, &[&run[..], &["--snapshots", "2"]].concat());
        assert!(printed.contains("went on from a snapshot"), "{printed}");
    }
}

#[test]
fn wrong_arguments_are_refused() {
    cli::ends_with(2, PROGRAM, &[]);
    cli::ends_with(2, PROGRAM, &["grid", "--processes", "0"]);
    cli::ends_with(2, PROGRAM, &["grid", "--snapshots", "0"]);
}
