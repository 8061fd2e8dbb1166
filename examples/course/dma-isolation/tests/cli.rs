//! The accessible memory, and the mistake that the program must detect.

use example_support::cli::{ends_quietly_unread, ends_with, succeed};

const PROGRAM: &str = env!("CARGO_BIN_EXE_dma-isolation");

#[test]
fn device_reaches_only_its_own_memory() {
    let folder = tempfile::tempdir().unwrap();
    let drawing = folder.path().join("reach.svg");
    succeed(PROGRAM, &["--svg", drawing.to_str().unwrap()]);
    assert!(std::fs::read_to_string(drawing).unwrap().contains("</svg>"));
}

#[test]
fn errors_set_exit_code() {
    ends_quietly_unread(PROGRAM, &[]);
    ends_with(1, PROGRAM, &["--careless"]);
    ends_with(2, PROGRAM, &["--svg", "no-such-folder/reach.svg"]);
    ends_with(2, PROGRAM, &["--stages", "3"]);
}
