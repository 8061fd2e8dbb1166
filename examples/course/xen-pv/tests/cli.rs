//! Debian's Xen with a Dom0 that forks.

use example_support::cli::{ends_with, run};
use test_support::{require, skip};

const PROGRAM: &str = env!("CARGO_BIN_EXE_xen-pv");

#[test]
fn hypercalls_of_forks_are_counted() {
    require!(program "apt-get");
    let folder = tempfile::tempdir().unwrap();
    let json = folder.path().join("forks.json");
    let (code, printed) = run(PROGRAM, &["--count", "5", "--json", json.to_str().unwrap()]);
    if printed.contains("which comes with Debian 12") {
        return skip("debian-packages", &printed);
    }
    assert_eq!(code, Some(0), "{printed}");
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    // Xen and the model of direct paging accept the same requests.
    assert_eq!(report["differences"], serde_json::json!([]));
    for fork in report["forks"].as_array().unwrap() {
        let ways = fork["ways"].as_array().unwrap();
        let update = ways.iter().find(|way| way["way"] == "mmu_update").unwrap();
        let figure = |of: &serde_json::Value, name: &str| of[name].as_f64().unwrap();
        // At least the pages that parent and child share are written.
        assert!(figure(update, "exits") > 50.0, "{fork}");
        assert!(
            figure(update, "entries") >= figure(update, "exits"),
            "{fork}"
        );
        let [single, batched] = [0, 1].map(|n| figure(&fork["model"][n], "calls"));
        assert!(single > batched && batched > 1.0, "{fork}");
    }
}

#[test]
fn errors_set_exit_code() {
    ends_with(2, PROGRAM, &["--count", "0"]);
}
