//! Tests compatibility with a snapshot that an early 0.1.0 release took in the middle of a run. The
//! snapshot contains in-flight records, prepared output and incremental state. Resuming from it
//! must give the same output as an uninterrupted run.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use chandy_lamport::{Directory, KeyGroups, MemoryStorage, Protocol, Storage};
use dataflow::{
    Generator, Job, Local, MemoryOutput, Output, Poll, Program, RestoreError, Source, TaskError,
    Windows,
};

use crate::oracle::lines;

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/df08319");
const NUMBERS: u64 = 300;

fn local() -> Local {
    Local::new(Protocol::Unaligned, 1)
}

/// Loads the snapshot that an early 0.1.0 release wrote, and the outputs as they were when that run
/// crashed.
fn load_old_snapshot() -> (MemoryStorage, [MemoryOutput; 2]) {
    let directory = Path::new(DATA);
    let stored = Directory::open(&directory.join("snapshots")).unwrap();
    let mut storage = MemoryStorage::default();
    for name in stored.names().unwrap() {
        let bytes = stored.read(&name).unwrap().expect("a file");
        let Ok(()) = storage.put(&name, &bytes);
    }
    let written = |task| {
        let mut output = MemoryOutput::default();
        let bytes = fs::read(directory.join(format!("output-{task}"))).unwrap();
        output.write_at(0, &bytes).unwrap();
        output
    };
    (storage, [written(0), written(1)])
}

#[test]
fn job_resumes_from_snapshot_of_earlier_release() {
    let reference = [MemoryOutput::default(), MemoryOutput::default()];
    local().run(&job(&reference, NUMBERS, NUMBERS)).unwrap();
    let (mut storage, outputs) = load_old_snapshot();
    let before = lines(&outputs).len();
    local()
        .run_on(&job(&outputs, NUMBERS, NUMBERS), &mut storage)
        .unwrap();
    assert_eq!(lines(&outputs), lines(&reference));
    assert!(
        before > 10 && before < lines(&reference).len() / 2,
        "{before}"
    );
    // Resume again, this time from a new snapshot that contains operator names.
    local()
        .run_on(&job(&outputs, NUMBERS, NUMBERS), &mut storage)
        .unwrap();
    assert_eq!(lines(&outputs), lines(&reference));
}

/// The old snapshot has no operator names, so its state cannot be matched to a changed job.
#[test]
fn changed_job_rejects_snapshot_of_earlier_release() {
    let (mut storage, [output, _]) = load_old_snapshot();
    let program = Program::new(KeyGroups::new(8).expect("8 is allowed"));
    program
        .source("numbers", 2, 4, |task| {
            Generator::new(task.into(), 2, NUMBERS, |n| n)
        })
        .rebalance("write", 1)
        .sink(move |_| output.clone(), |_, _| ());
    let error = local()
        .run_on(&program.job(), &mut storage)
        .expect_err("it is another job's");
    let TaskError::Io { source, .. } = error else {
        panic!("{error:?}");
    };
    let cause = source.get_ref().and_then(|cause| cause.downcast_ref());
    assert_eq!(cause, Some(&RestoreError::Unnamed));
}

/// Builds a job that computes per-window sums and running totals for each word, with one output for
/// each of its two sink tasks.
fn job(outputs: &[MemoryOutput; 2], numbers: u64, left: u64) -> Job {
    let outputs = outputs.clone();
    let program = Program::new(KeyGroups::new(8).expect("8 is allowed"));
    program
        .source("numbers", 2, 4, move |task| Numbers {
            generator: Generator::new(task.into(), 2, numbers, |n| n),
            left,
        })
        .event_time(|n| *n, 8)
        .key_by(|n| format!("word {}", n * n % 7))
        .window(
            "by window",
            2,
            Windows::sliding(20, 10),
            |n| *n,
            || 0u64,
            |sum, n| *sum += n,
        )
        .key_by(|(word, _, _)| word.clone())
        .stateful(
            "in all",
            2,
            || 0u64,
            |word, all, (_, start, sum), out| {
                *all += sum;
                out.push((word.clone(), start, sum, *all));
            },
        )
        .sink(
            move |task| outputs[task as usize].clone(),
            |record: &(String, u64, u64, u64), bytes| {
                bytes.extend(format!("{record:?}\n").into_bytes());
            },
        );
    program.job()
}

/// A source of numbers that fails after `left` records.
struct Numbers {
    generator: Generator<fn(u64) -> u64>,
    left: u64,
}

impl Source for Numbers {
    type Item = u64;

    fn read(&mut self, records: &mut Vec<u64>, max: usize) -> Result<Poll, TaskError> {
        let poll = self.generator.read(records, max)?;
        let left = self.left.checked_sub(records.len() as u64);
        self.left = left.ok_or_else(|| TaskError::io("reading")(ErrorKind::NotFound.into()))?;
        Ok(poll)
    }

    fn cursor(&self) -> Vec<u8> {
        self.generator.cursor()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.generator.seek(cursor)
    }
}
