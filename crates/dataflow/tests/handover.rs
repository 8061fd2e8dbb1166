//! A slow worker hands tasks to another one while records flow, and nothing is lost or counted
//! twice.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use chandy_lamport::{KeyGroups, MemoryStorage, Protocol};
use dataflow::{Continuous, MemoryOutput, Poll, Program, Source, Stopper, TaskError};

use crate::oracle::{lines, write_debug_line};

/// The last worker that counted each key, and whether any key has moved.
#[derive(Clone, Default)]
struct MigrationTracker {
    worker_of: Arc<Mutex<HashMap<u64, ThreadId>>>,
    moved: Arc<AtomicBool>,
    numbers: Arc<AtomicU64>,
}

/// A source of numbers that ends shortly after a key has moved to another worker.
struct Numbers {
    watch: MigrationTracker,
    next: u64,
    more: u64,
}

impl Source for Numbers {
    type Item = u64;

    fn read(&mut self, numbers: &mut Vec<u64>, max: usize) -> Result<Poll, TaskError> {
        let moved = self.watch.moved.load(Ordering::Acquire);
        if self.next >= NUMBERS_MAX || (moved && self.more == 0) {
            self.watch.numbers.store(self.next, Ordering::Release);
            return Ok(Poll::Ended);
        }
        self.more -= u64::from(moved);
        numbers.extend(self.next..self.next + max as u64);
        self.next += max as u64;
        Ok(Poll::Emitted)
    }

    fn cursor(&self) -> Vec<u8> {
        self.next.to_le_bytes().to_vec()
    }

    fn seek(&mut self, _: &[u8]) -> Result<(), TaskError> {
        Err(TaskError::Snapshot)
    }
}

#[test]
fn task_handover_is_exactly_once() {
    for protocol in [
        Protocol::Aligned,
        Protocol::Unaligned,
        Protocol::StopTheWorld,
    ] {
        let (watch, output) = (MigrationTracker::default(), MemoryOutput::default());
        let (seen, read, sink) = (watch.clone(), watch.clone(), output.clone());
        let slow = Arc::new(Mutex::new(None));
        let program = Program::new(KeyGroups::new(64).expect("allowed"));
        program
            .source("numbers", 1, 16, move |_| Numbers {
                watch: read.clone(),
                next: 0,
                more: 200,
            })
            .key_by(|n| n % 100)
            .stateful(
                "count",
                8,
                || 0u64,
                move |key, count, _, out| {
                    let own = thread::current().id();
                    // Slow down the first worker that processes a record.
                    if *slow.lock().unwrap().get_or_insert(own) == own {
                        let began = Instant::now();
                        while began.elapsed() < Duration::from_micros(50) {}
                    }
                    let before = seen.worker_of.lock().unwrap().insert(*key, own);
                    if before.is_some_and(|before| before != own) {
                        seen.moved.store(true, Ordering::Release);
                    }
                    *count += 1;
                    out.push((*key, *count));
                },
            )
            .rebalance("write", 1)
            .sink(move |_| sink.clone(), write_debug_line);
        let continuous = Continuous {
            protocol,
            interval: Duration::from_millis(5),
            ..Continuous::new()
        };
        let run = continuous.run(
            &program.job(),
            MemoryStorage::default(),
            &Stopper::default(),
        );
        run.unwrap();
        let numbers = watch.numbers.load(Ordering::Acquire);
        assert!(
            numbers < NUMBERS_MAX,
            "{protocol:?}: no key has changed hands"
        );
        let expected = (0..numbers).map(|n| format!("{:?}", (n % 100, n / 100 + 1)));
        let mut expected: Vec<_> = expected.collect();
        expected.sort();
        assert!(
            lines(&[output]) == expected,
            "{protocol:?}: {numbers} numbers"
        );
    }
}

const NUMBERS_MAX: u64 = 1_000_000;
