//! Event time that is assigned behind an exchange gives the right result, or an error.

use std::fs;

use dataflow::lines::DirectoryLines;
use dataflow::{Generator, Job, MemoryOutput, Program, Stream, Windows};
use tempfile::TempDir;

use crate::oracle::{lines, program, write_debug_line};
use crate::runtimes::Runtime;
use crate::shared_storage::SharedStorage;

const REFUSAL: &str = "Call Stream::event_time before the first split";

/// Returns four files, each with 100 consecutive times.
fn hourly_files() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for hour in 0..4 {
        let text = String::from_iter((0..100).map(|n| format!("{}\n", 100 * hour + n)));
        fs::write(directory.path().join(hour.to_string()), text).unwrap();
    }
    directory
}

fn times(program: &Program, directory: &TempDir) -> Stream<u64> {
    let lines = program.split_source("files", 1, 8, DirectoryLines::of(directory.path()));
    lines.map(|line| line.parse().unwrap())
}

/// Assigns event time, and writes the number of records in each window of 200.
fn count(times: Stream<u64>, name: &str, output: &MemoryOutput) {
    let keyed = times.event_time(|time| *time, 0).key_by(|_| ());
    let counts = keyed.window(
        name,
        1,
        Windows::tumbling(200),
        |t| *t,
        || 0,
        |n, _| *n += 1,
    );
    let (counts, output) = (counts.map(|((), _, count)| count), output.clone());
    counts.sink(move |_| output.clone(), write_debug_line);
}

fn both_sides_of_a_split(directory: &TempDir, outputs: &[MemoryOutput; 2]) -> Job {
    let program = program();
    let by_parity = |time: u64| {
        if time.is_multiple_of(2) {
            Ok(time)
        } else {
            Err(time)
        }
    };
    let (even, odd) = times(&program, directory).split("odd", by_parity);
    count(even, "even count", &outputs[0]);
    count(odd, "odd count", &outputs[1]);
    program.job()
}

#[test]
fn both_sides_of_a_split_count_all_records() {
    let directory = hourly_files();
    for runtime in Runtime::with_storage() {
        let outputs = Default::default();
        let job = both_sides_of_a_split(&directory, &outputs);
        assert!(runtime.run(&job, &SharedStorage::default()).is_empty());
        assert_eq!(lines(&outputs), ["100"; 4], "{runtime:?}");
    }
}

#[test]
fn job_that_cannot_wait_for_the_end_fails_at_a_late_record() {
    let directory = hourly_files();
    for runtime in Runtime::with_storage() {
        let job = both_sides_of_a_split(&directory, &Default::default()).pause_at_end();
        runtime.assert_fails(&job, &SharedStorage::default(), REFUSAL);
    }
}

#[test]
fn sessions_and_joins_fail_at_a_late_record_of_merged_tasks() {
    let [local, ..] = Runtime::with_storage();
    for is_join in [false, true] {
        let program = program();
        let times = program.source("times", 2, 1, |task| {
            Generator::new(0, 1, 100, move |n| 1_000 * u64::from(task) + 5 * n)
        });
        let times = times.rebalance("merge", 1).event_time(|time| *time, 0);
        let time = |time: &u64| *time;
        if is_join {
            let (left, right) = times.fork("right");
            let (left, right) = (left.key_by(time), right.key_by(time));
            let pairs = left.outer_join("join", 1, right, 0..=0, (time, time));
            pairs.for_each(|_| drop);
        } else {
            let keyed = times.key_by(time);
            let sessions = keyed.sessions("s", 1, (time, 2), || (), |(), _| {}, |(), ()| {});
            sessions.for_each(|_| drop);
        }
        local.assert_fails(&program.job(), &SharedStorage::default(), REFUSAL);
    }
}

#[test]
fn late_record_of_a_single_sequence_is_only_dropped() {
    let (program, output) = (program(), MemoryOutput::default());
    let time = |n: u64| [0, 300, 1, 301][usize::try_from(n).unwrap()];
    let times = program.source("times", 1, 1, move |_| Generator::new(0, 1, 4, time));
    count(times.rebalance("stage", 1), "count", &output);
    let [local, ..] = Runtime::with_storage();
    assert!(
        local
            .run(&program.job(), &SharedStorage::default())
            .is_empty()
    );
    assert_eq!(lines(&[output]), ["1", "2"]);
}
