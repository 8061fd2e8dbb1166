//! Keeps the table in `crates/COMPATIBILITY.md` true.

use std::fs;
use std::path::Path;

const PAGE: &str = include_str!("../../../../COMPATIBILITY.md");

/// This reads the sources, because some tests exist only with a feature.
#[test]
fn every_row_names_tests_that_exist() {
    let (_, section) = PAGE.split_once("## Stored formats").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    // The first two lines of the table are its head.
    let rows = Vec::from_iter(lines.filter(|line| line.starts_with('|')).skip(2));
    assert!(!rows.is_empty());
    for row in rows {
        let (_, last_cell) = row.trim_end_matches('|').rsplit_once('|').unwrap();
        let tests = Vec::from_iter(last_cell.split('`').skip(1).step_by(2));
        assert!(!tests.is_empty(), "this row names no test: {row}");
        for test in tests {
            assert!(exists(test), "there is no test {test}");
        }
    }
}

fn exists(test: &str) -> bool {
    let Some((module, name)) = test.split_once("::") else {
        return false;
    };
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/{module}.rs"));
    let source = fs::read_to_string(path).unwrap_or_default();
    let mut tests = source.split("#[test]").skip(1);
    tests.any(|code| {
        let signature = code.lines().find(|line| line.starts_with("fn "));
        signature == Some(&format!("fn {name}() {{"))
    })
}
