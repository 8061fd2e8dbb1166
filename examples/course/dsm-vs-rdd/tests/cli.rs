//! The work that is repeated after a worker is lost at any time.

use example_support::cli::{ends_with, run};
use test_support::skip;

const PROGRAM: &str = env!("CARGO_BIN_EXE_dsm-vs-rdd");

#[test]
fn rank_sum_survives_worker_loss_at_any_time() {
    let folder = tempfile::tempdir().unwrap();
    let drawing = folder.path().join("again.svg");
    let drawn = drawing.to_str().unwrap();
    let arguments = ["--links", "2000", "--rounds", "3", "--svg", drawn];
    // The program compares the rank sums.
    let (code, printed) = run(PROGRAM, &arguments);
    if printed.contains("needs Linux with userfaultfd") {
        return skip("userfaultfd", &printed);
    }
    assert_eq!(code, Some(0), "{printed}");
    assert!(std::fs::read_to_string(drawing).unwrap().contains("</svg>"));
    ends_with(2, PROGRAM, &["--workers", "1"]);
    let nowhere = [
        "--links",
        "1000",
        "--rounds",
        "2",
        "--svg",
        "no-such-folder/again.svg",
    ];
    ends_with(2, PROGRAM, &nowhere);
}
