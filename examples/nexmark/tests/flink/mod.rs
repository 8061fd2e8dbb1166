//! Compares the results with those of Flink, which runs the queries in `benches/peers/flink`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use test_support::require;

use crate::{QUERIES, generate, results, run_with_a_kill_and_a_rescale};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../benches/peers/flink");

/// Finds the jars of the Python package `apache-flink-libraries`.
fn find_jars() -> Option<PathBuf> {
    let script = "import sysconfig; print(sysconfig.get_path('purelib'))";
    let output = Command::new("python3").args(["-c", script]).output().ok()?;
    let jars = Path::new(str::from_utf8(&output.stdout).ok()?.trim()).join("pyflink/lib");
    jars.is_dir().then_some(jars)
}

/// Returns the sorted lines that remain when all changes in Flink's output are applied.
fn final_results(output: &Path) -> Vec<String> {
    let mut counts = BTreeMap::<String, isize>::new();
    for file in fs::read_dir(output.join("results")).unwrap() {
        for line in fs::read_to_string(file.unwrap().path()).unwrap().lines() {
            if !line.starts_with('{') {
                *counts.entry(line.into()).or_default() += 1;
                continue;
            }
            let change: Value = serde_json::from_str(line).unwrap();
            for (row, difference) in [("before", -1), ("after", 1)] {
                if let Some(line) = change[row]["line"].as_str() {
                    *counts.entry(line.into()).or_default() += difference;
                }
            }
        }
    }
    let repeat = |(line, count): (String, isize)| vec![line; count.try_into().unwrap()];
    counts.into_iter().flat_map(repeat).collect()
}

#[test]
#[ignore = "long test"]
fn long_queries_match_flink_after_a_kill_and_a_rescale() {
    let (javac, java) = (require!(program "javac"), require!(program "java"));
    let jars = require!("apache-flink-libraries", find_jars());
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    fs::write(
        directory.join("all.json"),
        generate(directory, "input", 4, 100_000),
    )
    .unwrap();
    run_with_a_kill_and_a_rescale(directory);

    let class_path = format!(".:{}/*", jars.display());
    let mut compile = Command::new(javac);
    compile.args(["--release", "25", "-proc:none"]);
    compile.args(["-cp", &class_path, "-d", "."]);
    compile.arg(format!("{SOURCES}/Nexmark.java"));
    let mut run = Command::new(java);
    // The jobs are too short for the optimizing compiler to pay off.
    run.args(["-cp", &class_path, "-XX:TieredStopAtLevel=1", "Nexmark"]);
    run.arg(format!("{SOURCES}/nexmark.sql"));
    for query in QUERIES {
        run.args([query, "all.json", &format!("flink-{query}")]);
    }
    for mut command in [compile, run] {
        assert!(command.current_dir(directory).status().unwrap().success());
    }

    for query in QUERIES {
        let expected = final_results(&directory.join(format!("flink-{query}")));
        assert!(expected.len() >= 10, "{query} has too few results");
        assert_eq!(results(directory, query), expected, "{query}");
    }
}
