//! Jobs with state on disk, under every runtime.
use std::time::Duration;

use chandy_lamport::{Directory, KeyGroups, MemoryStorage, Protocol, Trees};
use dataflow::{
    Backend, Continuous, Durable, Generator, Job, Local, MemoryOutput, MicroBatch, Program,
    Replicated, Stopper, Windows,
};

use crate::oracle::{count_by_key, lines, write_debug_line};

const NUMBERS: u64 = 2_000;

fn disk(directory: &tempfile::TempDir) -> Backend {
    Backend::Disk(Trees::open(directory.path(), 1 << 20).expect("a directory"))
}

/// Builds a job that computes running sums by key, and their maximum per window. The windows cause
/// keys to be added to and removed from the state.
fn job(backend: &Backend, end: u64, output: &MemoryOutput) -> Job {
    let output = output.clone();
    let program = Program::new(KeyGroups::new(16).expect("allowed")).with_state(backend.clone());
    program
        .source("numbers", 1, 16, move |_| Generator::new(0, 1, end, |n| n))
        .key_by(|n| n % 37)
        .stateful(
            "sum",
            2,
            || 0u64,
            |key, sum, n, out| {
                *sum += n;
                out.push((n, *key, *sum));
            },
        )
        .event_time(|(n, _, _)| *n, 0)
        .key_by(|(_, key, _)| *key)
        .window(
            "latest",
            2,
            Windows::tumbling(500),
            |(n, _, _)| *n,
            || 0u64,
            |latest, (_, _, sum)| {
                *latest = sum.max(*latest);
            },
        )
        .rebalance("write", 1)
        .sink(move |_| output.clone(), write_debug_line);
    program.job()
}

/// Returns the output of the same job with state in memory, without crashes.
fn expected_lines(end: u64) -> Vec<String> {
    let output = MemoryOutput::default();
    let run = Local::new(Protocol::AlignedCyclic, 1).run(&job(&Backend::Memory, end, &output));
    run.expect("runs");
    lines(&[output])
}

#[test]
fn all_runtimes_keep_state_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    let (backend, expected) = (disk(&directory), expected_lines(NUMBERS));
    assert_eq!(expected.len(), 4 * 37);
    let check = |name, run: &dyn Fn(&Job)| {
        let output = MemoryOutput::default();
        run(&job(&backend, NUMBERS, &output));
        assert!(lines(&[output]) == expected, "{name}");
    };
    let local = Local {
        crash_one_in: 500,
        crashes_max: 3,
        ..Local::new(Protocol::Unaligned, 1)
    };
    check("local", &|job| assert!(local.run(job).unwrap().crashes > 0));
    let continuous = Continuous {
        interval: Duration::from_millis(2),
        ..Continuous::new()
    };
    check("continuous", &|job| {
        continuous
            .run(job, MemoryStorage::default(), &Stopper::default())
            .unwrap();
    });
    check("replicated", &|job| {
        Replicated::new().run(job, &[]).unwrap();
    });
    check("stateless workers", &|job| {
        let steps = tempfile::tempdir().unwrap();
        let storage = Directory::open(steps.path()).unwrap();
        Durable::new(2)
            .run(job, storage, &Stopper::default())
            .unwrap();
    });
    let batches = MicroBatch {
        context: rdd::Context::local(2).unwrap(),
        interval: Duration::ZERO,
        reads_max: 70,
    };
    check("small batches", &|job| {
        batches
            .run(job, &mut MemoryStorage::default(), &Stopper::default())
            .unwrap();
    });
}

/// A snapshot from the memory backend can be restored on the disk backend, and vice versa.
#[test]
fn snapshots_are_portable_between_state_backends() {
    let directory = tempfile::tempdir().unwrap();
    let output = MemoryOutput::default();
    let mut storage = MemoryStorage::default();
    let runs = [
        (500, Backend::Memory),
        (1_000, disk(&directory)),
        (1_500, Backend::Memory),
    ];
    for (tasks, (end, backend)) in (1..).zip(runs) {
        let sink = output.clone();
        let program = Program::new(KeyGroups::new(16).expect("allowed")).with_state(backend);
        let keyed = program
            .source("numbers", 1, 16, move |_| Generator::new(0, 1, end, |n| n))
            .key_by(|n| n % 37);
        count_by_key(keyed, tasks)
            .rebalance("write", 1)
            .sink(move |_| sink.clone(), write_debug_line);
        let run = Local::new(Protocol::AlignedCyclic, 1).run_on(&program.job(), &mut storage);
        run.expect("runs");
    }
    let mut expected: Vec<_> = (0..1_500u64)
        .map(|n| format!("{:?}", (n % 37, n / 37 + 1)))
        .collect();
    expected.sort_unstable();
    assert_eq!(lines(&[output]), expected);
}
