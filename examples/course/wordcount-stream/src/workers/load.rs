//! Generates words at a given rate, and simulates their processing time.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dataflow::{Poll, Source, TaskError};

/// The processing time of a word.
#[derive(Clone)]
pub(super) struct Work {
    pub(super) nanos: i64,
    /// How many times slower the first worker is that counts a word.
    pub(super) slower: i64,
    pub(super) slow_taken: Arc<AtomicBool>,
}

thread_local! {
    /// How many times slower this thread is, and how long it must still wait for the words that it
    /// has counted.
    static OWES: Cell<(i64, i64)> = const { Cell::new((0, 0)) };
}

impl Work {
    pub(super) fn wait(&self) {
        let (mut times, mut owes) = OWES.get();
        if times == 0 {
            let slow = !self.slow_taken.swap(true, Ordering::AcqRel);
            times = if slow { self.slower } else { 1 };
        }
        owes += self.nanos * times;
        if owes > SLEEP {
            let began = Instant::now();
            thread::sleep(Duration::from_nanos(owes.unsigned_abs()));
            // A sleep takes longer than requested.
            owes -= i64::try_from(began.elapsed().as_nanos()).unwrap_or(0);
        }
        OWES.set((times, owes));
    }
}

/// Records when words were counted.
#[derive(Clone)]
pub(super) struct Clock {
    pub(super) began: Instant,
    /// Words per second; `None` for as fast as they are processed.
    pub(super) rate: Option<u64>,
    pub(super) length: Duration,
    pub(super) counted: Arc<Vec<AtomicU64>>,
    /// For each source, the last word that any replica has read. All replicas read the same words,
    /// even if they get there after the end of the run.
    pub(super) read: Arc<Vec<AtomicU64>>,
}

impl Clock {
    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    pub(super) fn count(&self, number: u64) {
        let place = usize::try_from(number).unwrap_or(usize::MAX);
        if let Some(counted) = self.counted.get(place) {
            // Another replica may have counted the word before.
            let now = self.now();
            _ = counted.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    pub(super) fn due(&self, number: u64) -> u64 {
        self.rate.map_or(0, |rate| number * 1_000_000_000 / rate)
    }
}

/// Returns words until the end of the run.
pub(super) struct Words {
    pub(super) clock: Clock,
    pub(super) next: u64,
}

impl Source for Words {
    type Item = u64;

    fn read(&mut self, words: &mut Vec<u64>, max: usize) -> Result<Poll, TaskError> {
        let now = self.clock.now();
        let read = &self.clock.read[usize::try_from(self.next % SOURCES).unwrap_or(0)];
        let known = read.load(Ordering::Acquire);
        let is_over = u128::from(now) >= self.clock.length.as_nanos();
        if is_over && self.next >= known {
            return Ok(Poll::Ended);
        }
        let is_there = |word| word < known || (!is_over && self.clock.due(word) <= now);
        while words.len() < max && is_there(self.next) {
            words.push(self.next);
            self.next += SOURCES;
        }
        read.fetch_max(self.next, Ordering::AcqRel);
        Ok(if words.is_empty() {
            Poll::Idle
        } else {
            Poll::Emitted
        })
    }

    fn cursor(&self) -> Vec<u8> {
        self.next.to_le_bytes().to_vec()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        let next = cursor.try_into().map_err(|_| TaskError::Snapshot)?;
        self.next = u64::from_le_bytes(next);
        Ok(())
    }
}

pub(super) const SOURCES: u64 = 2;
/// Shorter sleeps are not worthwhile.
const SLEEP: i64 = 1_000_000;
