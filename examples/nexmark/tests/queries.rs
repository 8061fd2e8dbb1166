//! Runs the program as a user would, and compares its results with a sequential model.

mod flink;
mod model;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::{fs, thread};

use model::Tables;

const QUERIES: [&str; 10] = ["q1", "q2", "q3", "q4", "q5", "q7", "q8", "q9", "q11", "q20"];

fn nexmark(directory: &Path, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nexmark"));
    command.current_dir(directory).args(arguments.split(' '));
    command
}

fn succeed(directory: &Path, arguments: &str) {
    let status = nexmark(directory, arguments).status().unwrap();
    assert!(status.success(), "{arguments}");
}

/// Returns the name of each of the 40 input files.
fn files() -> impl DoubleEndedIterator<Item = PathBuf> {
    (0..40).map(|index| format!("{index:05}.json").into())
}

/// Writes 100 seconds of events to `input`, and returns them. The last ones are bids that are a
/// session's gap apart, and a millisecond more.
fn generate(directory: &Path, input: &str, seed: u64, events: u32) -> String {
    let rate = events / 100;
    let options = format!("--events {events} --files 39 --rate {rate} --seed {seed}");
    succeed(directory, &format!("generate {input} {options}"));
    let bid = |time: u64| {
        let time = 1_700_000_200_000 + time;
        format!(r#"{{"bid":{{"auction":1,"bidder":1,"price":1,"time":{time}}}}}"#) + "\n"
    };
    let last = directory.join(input).join(files().next_back().unwrap());
    fs::write(last, [0, 10_000, 20_001].map(bid).concat()).unwrap();
    let read = |name| fs::read_to_string(directory.join(input).join(name)).unwrap();
    files().map(read).collect()
}

fn results(directory: &Path, query: &str) -> Vec<String> {
    let text = fs::read_to_string(directory.join(query).join("results.csv")).unwrap();
    let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn seed_determines_the_events() {
    let directory = tempfile::tempdir().unwrap();
    let events = |input, seed| generate(directory.path(), input, seed, 10_000);
    let first = events("a", 1);
    assert!(first == events("b", 1) && first != events("c", 2));
    let count = |kind| first.lines().filter(|line| line.starts_with(kind)).count();
    let counts = [r#"{"person""#, r#"{"auction""#, r#"{"bid""#].map(count);
    assert_eq!(counts, [200, 600, 9_203]);
}

#[test]
fn queries_match_the_model() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tables = Tables::parse(&generate(directory, "input", 1, 10_000));
    for query in QUERIES {
        succeed(directory, &format!("run {query} input {query}"));
        let expected = tables.answer(query);
        assert!(expected.len() >= 10, "{query} has too few results");
        assert_eq!(results(directory, query), expected, "{query}");
    }
}

/// Makes `half` a directory with the first half of `input`.
fn link_first_half(directory: &Path) {
    let (input, half) = (directory.join("input"), directory.join("half"));
    fs::create_dir(&half).unwrap();
    for name in files().take(20) {
        fs::hard_link(input.join(&name), half.join(&name)).unwrap();
    }
}

fn wait_until(running: &mut Child, is_reached: impl Fn() -> bool) {
    while !is_reached() {
        assert_eq!(running.try_wait().unwrap(), None);
        thread::yield_now();
    }
}

/// Runs each query on `half` until it is killed, and then on `input` with other tasks.
fn run_with_a_kill_and_a_rescale(directory: &Path) {
    link_first_half(directory);
    for (query, (before, after)) in QUERIES.into_iter().zip([(2, 3), (3, 1)].iter().cycle()) {
        let arguments = format!("run {query} half {query} --tasks {before} --follow --interval 5");
        let mut first = nexmark(directory, &arguments).spawn().unwrap();
        // Results are written only when a snapshot is complete, so the next run has one to resume.
        let path = directory.join(query).join("results.csv");
        wait_until(&mut first, || {
            fs::metadata(&path).is_ok_and(|file| file.len() > 0)
        });
        first.kill().unwrap();
        first.wait().unwrap();
        let arguments = format!("run {query} input {query} --tasks {after}");
        succeed(directory, &arguments);
    }
}

#[test]
fn queries_match_the_model_after_a_kill_and_a_rescale() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tables = Tables::parse(&generate(directory, "input", 2, 10_000));
    run_with_a_kill_and_a_rescale(directory);
    for query in QUERIES {
        assert_eq!(results(directory, query), tables.answer(query), "{query}");
    }
}

#[test]
fn metrics_are_live_and_a_signal_stops_with_a_savepoint() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let tables = Tables::parse(&generate(directory, "input", 3, 10_000));
    link_first_half(directory);
    let lines = |name| fs::read_to_string(directory.join("half").join(name)).unwrap();
    let events = files().take(20).map(|name| lines(name).lines().count());
    let all_read = format!(
        "dataflow_records_in_total{{operator=\"events\",task=\"0\"}} {}\n",
        events.sum::<usize>()
    );
    let metrics = || fs::read_to_string(directory.join("metrics")).unwrap_or_default();

    let arguments = "run q5 half q5 --tasks 1 --follow --interval 1000000 --metrics metrics";
    let mut first = nexmark(directory, arguments);
    let mut first = first.stdout(Stdio::piped()).spawn().unwrap();
    wait_until(&mut first, || metrics().contains(&all_read));
    // Windows close with the listing that follows the read.
    let has_results = |line: &str| {
        line.starts_with("dataflow_records_out_total{operator=\"hottest\"") && !line.ends_with(" 0")
    };
    wait_until(&mut first, || metrics().lines().any(has_results));
    let signal = format!("kill -TERM {}", first.id());
    assert!(
        Command::new("sh")
            .args(["-c", &signal])
            .status()
            .unwrap()
            .success()
    );
    let output = first.wait_with_output().unwrap();
    assert!(output.status.success());
    assert!(metrics().contains("dataflow_snapshots_total 1\n"));
    assert!(metrics().contains("dataflow_watermark_lag{operator=\"hottest\""));
    let at_savepoint = results(directory, "q5");
    assert!(!at_savepoint.is_empty());

    // The first run ends the input too early, and the second one takes its results back.
    let name = String::from_utf8(output.stdout).unwrap();
    let name = name.trim().strip_prefix("savepoint ").unwrap();
    succeed(directory, "run q5 half q5");
    assert!(results(directory, "q5").len() > at_savepoint.len());
    succeed(
        directory,
        &format!("run q5 input q5 --tasks 3 --restore {name}"),
    );
    assert_eq!(results(directory, "q5"), tables.answer("q5"));
}

#[test]
fn empty_lines_are_skipped_and_a_malformed_event_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("input")).unwrap();
    fs::write(directory.path().join("input/events"), "\n \n{\"bid\":7}\n").unwrap();
    let output = nexmark(directory.path(), "run q1 input q1").output();
    let output = output.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("parsing {\"bid\":7}"), "{error}");
}
