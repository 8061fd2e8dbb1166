//! Checks that a job's memory does not grow with its age. This test is a separate program because
//! it counts all allocations.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use chandy_lamport::{KeyGroups, Storage};
use dataflow::{
    Continuous, Durable, Generator, Job, MicroBatch, Output, Poll, Program, Replicated, Source,
    Stopper, TaskError, Windows,
};
use test_support::HeapMeter;

#[global_allocator]
static HEAP: HeapMeter = HeapMeter;

/// A source that reads one batch for each snapshot, so that a job's age does not depend on timing.
struct OneBatchPerSnapshot<S> {
    source: S,
    is_waiting: AtomicBool,
}

impl<S: Source> Source for OneBatchPerSnapshot<S> {
    type Item = S::Item;

    fn read(&mut self, records: &mut Vec<S::Item>, max: usize) -> Result<Poll, TaskError> {
        if self.is_waiting.swap(true, Ordering::Relaxed) {
            return Ok(Poll::Idle);
        }
        self.source.read(records, max)
    }

    fn cursor(&self) -> Vec<u8> {
        self.is_waiting.store(false, Ordering::Relaxed);
        self.source.cursor()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.source.seek(cursor)
    }
}

/// An output and a storage that keep nothing, as if they were on a disk.
#[derive(Clone)]
struct Discard;

impl Output for Discard {
    fn write_at(&mut self, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn truncate(&mut self, _: u64) -> io::Result<()> {
        Ok(())
    }
}

impl Storage for Discard {
    type Error = Infallible;

    fn put(&mut self, _: &str, _: &[u8]) -> Result<(), Infallible> {
        Ok(())
    }

    fn read(&self, _: &str) -> Result<Option<Vec<u8>>, Infallible> {
        Ok(None)
    }

    fn names(&self) -> Result<Vec<String>, Infallible> {
        Ok(Vec::new())
    }

    fn delete(&mut self, _: &str) -> Result<(), Infallible> {
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Case {
    batches: u64,
    batch: usize,
    sink_tasks: u32,
    takes_snapshots: bool,
}

/// Runs a job in which each key lives for a moment, in each kind of operator that has timers.
/// Returns by how much the least allocated memory of its last quarter exceeds that of its second.
fn growth(case: Case, run: impl FnOnce(&Job)) -> usize {
    let records = case.batches * case.batch as u64;
    let least = Arc::new([const { AtomicUsize::new(usize::MAX) }; 4]);
    let samples = least.clone();
    let sample = move |n| {
        let quarter = usize::try_from(4 * n / records).unwrap();
        samples[quarter].fetch_min(HEAP.bytes(), Ordering::Relaxed);
        n
    };
    let numbers = move |_| Generator::new(0, 1, records, sample.clone());
    let program = Program::new(KeyGroups::new(16).expect("allowed"));
    let numbers = if case.takes_snapshots {
        program.source("numbers", 1, case.batch, move |task| OneBatchPerSnapshot {
            source: numbers(task),
            is_waiting: AtomicBool::new(false),
        })
    } else {
        program.source("numbers", 1, case.batch, numbers)
    };
    let (time, windows) = (|n: &u64| *n, Windows::tumbling(4));
    let (numbers, copy) = numbers.event_time(time, 0).fork("copy");
    // Only every second number has a match.
    let copy = copy.filter(|n| n % 2 == 0).key_by(time);
    numbers
        .key_by(time)
        .join("join", 1, copy, 0..=3, (time, time))
        .map(|(n, _)| n)
        .key_by(time)
        .window("window", 1, windows, time, || (), |(), _| {})
        .map(|(n, _, ())| n)
        .key_by(time)
        .sessions("sessions", 1, (time, 3), || (), |(), _| {}, |(), ()| {})
        .map(|(n, ..)| n)
        .key_by(time)
        .stateful_with_expiry("expiry", 1, (time, 3), || (), |_, (), n, out| out.push(n))
        .rebalance("write", case.sink_tasks)
        .sink(|_| Discard, |n, bytes| bytes.extend(n.to_le_bytes()));
    run(&program.job());
    let [_, early, _, late] = least.each_ref().map(|it| it.load(Ordering::Relaxed));
    late.saturating_sub(early)
}

/// It is one test, so that nothing else allocates meanwhile.
#[test]
fn memory_does_not_grow_with_the_age_of_a_job() {
    let stopper = &Stopper::default();
    let case = |batches, batch, sink_tasks, takes_snapshots| Case {
        batches,
        batch,
        sink_tasks,
        takes_snapshots,
    };
    let continuous = Continuous {
        workers: 1,
        interval: Duration::from_millis(1),
        ..Continuous::new()
    };
    let batches = MicroBatch {
        context: rdd::Context::local(1).unwrap(),
        interval: Duration::ZERO,
        reads_max: 1,
    };
    let replicas = Replicated {
        ahead_max: 1,
        ..Replicated::new()
    };
    let growths = [
        // With this many tasks, the report's list of pauses is full after the first quarter.
        growth(case(400, 32, 40, true), |job| {
            _ = continuous.run(job, Discard, stopper).unwrap();
        }),
        growth(case(100, 128, 1, true), |job| {
            _ = batches.run(job, &mut Discard, stopper).unwrap();
        }),
        // Each quarter has a step after which the older ones are deleted.
        growth(case(1_024, 16, 1, true), |job| {
            _ = Durable::new(1).run(job, Discard, stopper).unwrap();
        }),
        growth(case(2_000, 8, 1, false), |job| {
            _ = replicas.run(job, &[]).unwrap();
        }),
    ];
    // The shorter lists of reports are not full yet, and hash tables vary in their sizes.
    assert!(growths.iter().all(|bytes| *bytes < 64 << 10), "{growths:?}");
}
