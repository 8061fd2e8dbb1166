//! Runs the example as a user would. The tests of `rdd-ballista` run it on a cluster.

use example_support::cli::{run, succeed};
use example_support::demo_tests::{assert_cleans_up_when_interrupted, assert_timeline};

const PROGRAM: &str = env!("CARGO_BIN_EXE_rdd-cluster");

#[test]
fn counts_survive_a_worker() {
    // The sample has 600 lines of 10 words, in which "to" and "be" occur twice.
    let texts = ["reduces", "KILLS", "maps", "6000 words, 8 distinct", "OK"];
    assert_timeline(PROGRAM, &texts);
}

#[test]
#[ignore = "long test"]
fn long_counts_survive_100_workers() {
    (0..100).for_each(|_| counts_survive_a_worker());
}

#[test]
fn interrupted_demo_leaves_nothing() {
    assert_cleans_up_when_interrupted(PROGRAM, "maps");
}

#[test]
fn driver_counts_a_file_at_an_address_or_says_why_not() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("words");
    let file = path.to_str().unwrap();
    let (code, printed) = run(PROGRAM, &["driver", file]);
    assert!(code == Some(1) && printed.contains(file), "{printed}");

    std::fs::write(file, "One, two\nand one").unwrap();
    for arguments in [
        &["driver", file][..],
        &["driver", "--address=local[2]", file],
    ] {
        assert!(succeed(PROGRAM, arguments).contains("4 words, 3 distinct"));
    }
    let (code, printed) = run(PROGRAM, &["driver", "--address=nowhere", file]);
    assert!(
        code == Some(1) && printed.contains("invalid address"),
        "{printed}"
    );
}
