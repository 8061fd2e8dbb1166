//! The baseline of `softmetal count`.

use std::fmt::Write;

use test_support::require;

use crate::archive::unpack;
use crate::output::{assert_digest, succeed};
use crate::tool::softmetal;

/// Other programs read the file of results, so its fields must stay too.
const FIELDS: [&str; 10] = [
    "format",
    "setting",
    "sections",
    "name",
    "program",
    "kernel",
    "interrupts",
    "page_faults",
    "system_calls",
    "allocations",
];

/// The kernel's part of a count changes with Debian's kernel, but the program's does not.
#[test]
#[ignore = "system test"]
fn baseline_is_compared_with_a_new_count() {
    require!(program "apt-get");
    let data = unpack("7fb4af55/data.tar.xz", &["count"]);
    let options = "--baseline counts.json --threshold 1000 --results new.json";
    let mut count = softmetal(&data, &format!("count {options} -- ./work a b c"));
    let ended = succeed(count.current_dir(data.path("count")));
    ended.assert_says("program +6,000");

    let results = data.text("count/new.json");
    let mut output = ended.stdout;
    for field in FIELDS {
        let key = format!("\"{field}\":");
        assert!(results.contains(&key), "no {key} in {results}");
        writeln!(output, "{key}").unwrap();
    }
    assert_digest(&output, "9136a18026a40d99");
}
