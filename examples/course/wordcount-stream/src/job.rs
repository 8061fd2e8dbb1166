//! The job: words that arrive at a constant rate are counted, and every update is recorded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use chandy_lamport::KeyGroups;
use dataflow::{Job, MemoryOutput, Poll, Program, Source, TaskError};

/// A word, and its position in the stream.
pub(crate) type Word = (u32, u64);

/// When each word was counted for the first time, and how long after its arrival.
#[derive(Clone)]
pub(crate) struct Meter {
    began: Instant,
    rate: u64,
    /// Nanoseconds since the start, for each word; 0 if it has not been counted yet.
    counted: Arc<Vec<AtomicU64>>,
}

impl Meter {
    pub(crate) fn new(words: u64, rate: u64) -> Self {
        Self {
            began: Instant::now(),
            rate,
            counted: Arc::new((0..words).map(|_| AtomicU64::new(0)).collect()),
        }
    }

    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// The time at which a word arrives.
    pub(crate) fn due(&self, number: u64) -> u64 {
        number.saturating_mul(1_000_000_000 / self.rate)
    }

    fn count(&self, number: u64, now: u64) {
        if let Some(counted) = usize::try_from(number)
            .ok()
            .and_then(|n| self.counted.get(n))
        {
            // Another replica, or a run before a crash, may have counted the word before.
            _ = counted.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// For each word: its arrival time, and the time until it was counted, in nanoseconds.
    pub(crate) fn latencies(&self) -> Vec<(u64, u64)> {
        let counted = (0..).zip(self.counted.iter());
        let latency = |(number, counted): (u64, &AtomicU64)| {
            let due = self.due(number);
            (due, counted.load(Ordering::Relaxed).saturating_sub(due))
        };
        counted.map(latency).collect()
    }

    /// The time from this moment until the next word was counted for the first time.
    pub(crate) fn back_after(&self, moment: u64) -> u64 {
        let counted = self
            .counted
            .iter()
            .map(|counted| counted.load(Ordering::Relaxed));
        let after = counted.filter(|counted| *counted > moment).min();
        after.map_or(0, |first| first - moment)
    }

    /// Total duration.
    pub(crate) fn last(&self) -> u64 {
        let counted = self
            .counted
            .iter()
            .map(|counted| counted.load(Ordering::Relaxed));
        counted.max().unwrap_or(0)
    }
}

/// Words that arrive regardless of whether the job is ready for them. The source can be read again
/// from any position.
struct Paced {
    meter: Meter,
    next: u64,
    step: u64,
    end: u64,
    vocabulary: u32,
}

impl Source for Paced {
    type Item = Word;

    fn read(&mut self, words: &mut Vec<Word>, max: usize) -> Result<Poll, TaskError> {
        if self.next >= self.end {
            return Ok(Poll::Ended);
        }
        let now = self.meter.now();
        while words.len() < max && self.next < self.end && self.meter.due(self.next) <= now {
            words.push((word(self.next, self.vocabulary), self.next));
            self.next += self.step;
        }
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

/// Word frequencies are similar to those in real texts: the logarithm of the rank is uniformly
/// distributed.
pub(crate) fn word(number: u64, vocabulary: u32) -> u32 {
    let spread = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let fraction = f64::from(u32::try_from(spread).unwrap_or(0)) / f64::from(u32::MAX);
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rank from 1 to the size of the vocabulary"
    )]
    let rank = f64::from(vocabulary).powf(fraction) as u32;
    rank.min(vocabulary) - 1
}

/// Two tasks read, two route, and two count and write.
pub(crate) fn job(meter: &Meter, words: u64, vocabulary: u32, outputs: &[MemoryOutput; 2]) -> Job {
    let groups = KeyGroups::new(128).unwrap_or_else(|| unreachable!("128 is allowed"));
    let program = Program::new(groups);
    let (read, counted, outputs) = (meter.clone(), meter.clone(), outputs.clone());
    program
        .source("words", 2, 256, move |task| Paced {
            meter: read.clone(),
            next: task.into(),
            step: 2,
            end: words,
            vocabulary,
        })
        .rebalance("router", 2)
        .key_by(|(word, _)| *word)
        .stateful(
            "count",
            2,
            || 0u64,
            move |word, count, (_, number), out| {
                *count += 1;
                counted.count(number, counted.now());
                out.push((*word, *count));
            },
        )
        .sink(
            move |task| outputs[usize::from(task > 0)].clone(),
            |(word, count), bytes| {
                bytes.extend(word.to_le_bytes());
                bytes.extend(count.to_le_bytes());
            },
        );
    program.job()
}

/// Number of missing or wrong updates: for a word that occurs n times, there must be the counts 1
/// to n, once each.
pub(crate) fn wrong(words: u64, vocabulary: u32, outputs: &[MemoryOutput; 2]) -> u64 {
    let mut expected: BTreeMap<u32, u64> = BTreeMap::new();
    for number in 0..words {
        *expected.entry(word(number, vocabulary)).or_default() += 1;
    }
    let mut updates: BTreeMap<(u32, u64), u64> = BTreeMap::new();
    for output in outputs {
        let bytes = output.bytes();
        for update in bytes.as_chunks::<12>().0 {
            let (word, count) = update.split_at(4);
            let word = u32::from_le_bytes(word.try_into().unwrap_or_default());
            let count = u64::from_le_bytes(count.try_into().unwrap_or_default());
            *updates.entry((word, count)).or_default() += 1;
        }
    }
    let mut wrong = 0;
    for (word, count) in expected {
        for update in 1..=count {
            wrong += u64::from(updates.remove(&(word, update)) != Some(1));
        }
    }
    wrong + u64::try_from(updates.len()).unwrap_or(u64::MAX)
}
