//! Debian's kvm-amd and kvm-intel on our emulated processor.

use example_support::cli::{ends_with, succeed};
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_nested-kvm");

#[test]
fn exits_of_a_nested_guest_are_counted() {
    require!(program "apt-get");
    let folder = tempfile::tempdir().unwrap();
    for maker in ["amd", "intel"] {
        let path = folder.path().join(maker);
        let arguments = ["--count", "100", "--kinds", "cpuid,out", "--maker", maker];
        let arguments = [&arguments[..], &["--json", path.to_str().unwrap()]].concat();
        let printed = succeed(PROGRAM, &arguments);
        for said in [
            "13 and 2, 85 % fewer",
            "31 and 14, 55 % fewer",
            "80 %",
            "one CPUID of L2 costs L0 ",
        ] {
            assert!(printed.contains(said), "{said}: {printed}");
        }
        let rows: serde_json::Value =
            serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let rows = rows.as_array().unwrap();
        assert_eq!(rows.len(), 2, "{rows:?}");
        for row in rows {
            assert!(row["count"].as_u64().unwrap() >= 100, "{row}");
            let trapping = row["exits_trapping"].as_f64().unwrap();
            assert!(trapping > row["exits_assisted"].as_f64().unwrap(), "{row}");
        }
    }
}

#[test]
fn composed_tables_change_only_walk_references() {
    require!(program "apt-get");
    let folder = tempfile::tempdir().unwrap();
    let [nested, composed] = ["nested", "composed"].map(|walks| {
        let rows = folder.path().join(walks);
        let path = rows.to_str().unwrap();
        let arguments = ["--count", "20", "--kinds", "paging", "--json", path];
        succeed(PROGRAM, &[&arguments[..], &["--walks", walks]].concat());
        let rows: serde_json::Value =
            serde_json::from_slice(&std::fs::read(rows).unwrap()).unwrap();
        rows[0].clone()
    });
    assert_eq!(nested["instructions"], composed["instructions"]);
    let walks = |row: &serde_json::Value, name: &str| row["walks"][name].as_u64().unwrap();
    assert_eq!(walks(&nested, "walks"), walks(&composed, "walks"));
    // 64 pages in each iteration.
    assert!(walks(&nested, "walks") >= 20 * 64, "{nested}");
    assert!(walks(&nested, "references_below") > walks(&nested, "references"));
    assert_eq!(walks(&composed, "references_below"), 0);
    assert!(walks(&composed, "fills") >= 64, "{composed}");
}

#[test]
fn errors_set_exit_code() {
    ends_with(2, PROGRAM, &["--count", "0"]);
    ends_with(2, PROGRAM, &["--kinds", "smi"]);
    ends_with(2, PROGRAM, &["--walks", "nested", "--no-npt"]);
}

#[test]
#[ignore = "long test"]
fn long_the_kvm_module_is_reloaded_without_nested_paging() {
    require!(program "apt-get");
    let printed = succeed(PROGRAM, &["--no-npt", "--count", "10", "--kinds", "cpuid"]);
    assert!(printed.contains("one CPUID of L2 costs L0 "), "{printed}");
}
