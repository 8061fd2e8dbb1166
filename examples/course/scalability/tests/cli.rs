//! Speedup, and the work that keeps an efficiency constant.

use example_support::cli::{ends_quietly_unread, ends_with, succeed};

const PROGRAM: &str = env!("CARGO_BIN_EXE_scalability");

#[test]
fn isoefficiency_matches_formula() {
    let folder = tempfile::tempdir().unwrap();
    let drawing = folder.path().join("speedup.svg");
    let printed = succeed(
        PROGRAM,
        &[
            "--workers",
            test_support::sized("64", "256"),
            "--thread-numbers",
            "1000",
            "--jobs",
            "300",
            "--svg",
            drawing.to_str().unwrap(),
        ],
    );
    assert!(printed.contains("8.00"), "{printed}");
    // Measured latencies are beside the usual ones.
    for (distance, usual) in [
        ("this processor's cache", "1ns"),
        ("memory", "100ns"),
        ("another process, by TCP", "50µs"),
        ("another data centre, near", "5ms"),
        ("another continent", "200ms"),
    ] {
        let mut rows = printed
            .lines()
            .map(|row| row.split('|').map(str::trim).collect::<Vec<_>>());
        let beside = rows.any(|row| row.get(1) == Some(&distance) && row.get(3) == Some(&usual));
        assert!(beside, "{distance}: {printed}");
    }
    // If jobs run in order of arrival, long ones delay short ones.
    let short = |first: &str| {
        let row = printed
            .lines()
            .find(|line| line.contains(first) && line.contains("short"));
        let last = row
            .and_then(|row| row.rsplit('|').nth(1))
            .expect("a table of jobs");
        last.trim().parse::<f64>().expect("a number")
    };
    assert!(
        short("the first to come") > short("the fewest tasks under way"),
        "{printed}"
    );
    assert!(std::fs::read_to_string(drawing).unwrap().contains("</svg>"));
    let dear = [
        "--thread-numbers",
        "1000",
        "--jobs",
        "10",
        "--send",
        "3",
        "--efficiency",
        "50",
    ];
    assert!(succeed(PROGRAM, &dear).contains("4.00"));
    ends_quietly_unread(PROGRAM, &dear);
    ends_with(2, PROGRAM, &["--workers", "3"]);
}
