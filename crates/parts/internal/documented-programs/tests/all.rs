//! A doctest has no logger, so it would not notice a warning.

use std::process::{Command, Stdio};

const PROGRAM: &str = env!("CARGO_BIN_EXE_documented-programs");

#[test]
fn documented_programs_succeed_without_a_warning() {
    let names = Command::new(PROGRAM).output().unwrap().stdout;
    let names = String::from_utf8(names).unwrap();
    assert!(names.contains("crates_rdd_readme_0"), "{names}");
    let mut failures = String::new();
    for name in names.lines() {
        let mut command = Command::new(PROGRAM);
        command.env("DOCUMENTED_PROGRAM", name).stdin(Stdio::null());
        let ended = command.output().unwrap();
        let errors = String::from_utf8_lossy(&ended.stderr);
        if !ended.status.success() || test_support::has_warning(&errors) {
            failures += &format!("{name}, {}:\n{errors}\n", ended.status);
        }
    }
    assert!(failures.is_empty(), "{failures}");
}
