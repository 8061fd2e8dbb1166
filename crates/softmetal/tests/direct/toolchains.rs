//! Checks that large programs, two of which use a JIT compiler, produce the same output as on the
//! host in each of 50 runs.

use std::process::{Command, Stdio};

use test_support::{require, skip};

use super::{NO_CPUID_FAULT, NO_MASKS, counter};
use crate::common::{RunOutput, SOFTMETAL, TempFile};

/// The number of runs with CPUID faulting enabled. The same number of runs is made with it
/// disabled.
const RUNS: usize = 25;

fn assert_output_of_host(tool: &str, source: &TempFile, script: &str) {
    require!(program "apt-get");
    require!(program tool);
    let run = |command: &mut Command| -> RunOutput {
        command
            .current_dir(source.dir())
            .stdin(Stdio::null())
            .output()
            .unwrap()
            .into()
    };
    let host = run(Command::new("sh").args(["-ec", script]));
    assert!(host.code == Some(0) && !host.out.is_empty(), "{host:?}");
    let repeated = format!("for run in $(seq {RUNS}); do {script}; done");
    for no_fault in ["0", "1"] {
        let guest = run(Command::new(SOFTMETAL)
            .args([
                "run",
                "--engine=dbt",
                "--timeout=3000",
                "--counters",
                "--",
                "sh",
                "-ec",
                &repeated,
            ])
            .env(NO_CPUID_FAULT, no_fault)
            .env(NO_MASKS, no_fault));
        assert_eq!(
            guest.out,
            host.out.repeat(RUNS),
            "{NO_CPUID_FAULT}={no_fault}: {}",
            guest.errors
        );
        if guest.errors.contains("all programs are translated") {
            return skip("native-execution", &guest.errors);
        }
        assert!(counter(&guest, "programs switched") > 0);
    }
}

#[test]
#[ignore = "long test"]
fn long_javac_output_matches_host() {
    let source = TempFile::new("A.java", b"class A { int square(int n) { return n * n; } }");
    assert_output_of_host("javac", &source, "javac A.java; cksum A.class; rm A.class");
}

#[test]
#[ignore = "long test"]
fn long_rustc_output_matches_host() {
    let source = TempFile::new("a.rs", b"fn main() { dbg!(std::env::args().count()); }");
    assert_output_of_host(
        "rustc",
        &source,
        "rustc -O --emit=obj a.rs; cksum a.o; rm a.o",
    );
}

#[test]
#[ignore = "long test"]
fn long_node_output_matches_host() {
    let source = TempFile::new(
        "a.js",
        b"let sum = 0;
        for (let i = 0; i < 1e7; i++) sum = Math.imul(sum, 31) + i ^ 0xa20f;
        console.log(sum, /(\\d)\\1/.test(sum));",
    );
    assert_output_of_host("node", &source, "node a.js");
}
