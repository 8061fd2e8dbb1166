//! The designs agree with the behaviour of Linux; otherwise the program fails.

use example_support::cli::{ends_with, succeed};
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_interrupt-paths");

#[test]
fn the_designs_agree_at_every_interrupt() {
    require!(program "apt-get");
    let folder = tempfile::tempdir().unwrap();
    let drawing = folder.path().join("paths.svg");
    let drawing = drawing.to_str().unwrap();
    succeed(PROGRAM, &["--segments", "300", "--svg", drawing]);
    assert!(std::fs::read_to_string(drawing).unwrap().contains("</svg>"));
}

#[test]
fn errors_set_exit_code() {
    ends_with(2, PROGRAM, &["--segments", "0"]);
}
