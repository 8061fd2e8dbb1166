//! Simulated inputs whose records arrive in time order. Listings drive them, so they need no timer.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, MutexGuard};

use dataflow::{Poll, Source, SplitSource, TaskError, Time};

/// A directory that gets new files, or a topic whose partitions grow. Clones share their state.
#[derive(Clone)]
pub(crate) struct Input(Arc<Mutex<World>>);

pub(crate) struct World {
    /// The times in each split.
    pub(crate) splits: Vec<Vec<Time>>,
    is_topic: bool,
    /// The number of files that have arrived, or of records in each partition.
    pub(crate) arrived: usize,
    /// The probability in percent that input arrives during a listing.
    pub(crate) arrival_percent: u64,
    /// The probability in percent that a read waits for its server.
    pub(crate) delay_percent: u64,
    pub(crate) listings: u64,
    /// Listings fail from this one on, which kills the job.
    pub(crate) kill_at: u64,
    /// Counts the stalls.
    clock: Time,
    random: u64,
}

pub(crate) const KILLED: &str = "killing the job";

impl World {
    pub(crate) fn random_below(&mut self, end: u64) -> u64 {
        seeded_rng::splitmix64(&mut self.random) % end
    }

    /// Lets time pass. Each partition with records to come gets one meanwhile, so it is not idle.
    pub(crate) fn stall(&mut self) {
        self.clock += 1;
        self.arrived += usize::from(self.is_topic);
    }

    fn list(&mut self) -> Vec<usize> {
        self.stall();
        if self.is_topic {
            return Vec::from_iter(0..self.splits.len());
        }
        let mut listed = Vec::from_iter(0..self.arrived);
        if self.random_below(100) < self.arrival_percent {
            for _ in 0..=self.random_below(5) {
                // A listing may miss a file that arrives during it, and still see a later one.
                if self.random_below(2) == 0 {
                    listed.push(self.arrived);
                }
                self.arrived += 1;
            }
        }
        listed.retain(|file| *file < self.splits.len());
        listed
    }
}

impl Input {
    pub(crate) fn new(splits: Vec<Vec<Time>>, is_topic: bool, seed: u64) -> Self {
        Self(Arc::new(Mutex::new(World {
            splits,
            is_topic,
            arrived: 0,
            arrival_percent: 0,
            delay_percent: 0,
            listings: 0,
            kill_at: u64::MAX,
            clock: 0,
            random: seed,
        })))
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap()
    }

    /// Returns a clock that is far ahead of all records, and advances by 1 in each stall.
    pub(crate) fn clock(&self) -> impl Fn() -> Time + Send + Sync + use<> {
        let input = self.clone();
        move || 1_000_000 + input.world().clock
    }
}

impl SplitSource for Input {
    type Reader = Reader;

    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError> {
        let mut world = self.world();
        world.listings += 1;
        if world.listings >= world.kill_at {
            return Err(TaskError::io(KILLED)(ErrorKind::Other.into()));
        }
        let names = world.list().into_iter().map(|split| split.to_string());
        Ok(names.map(|name| (name, String::new())).collect())
    }

    fn open(&mut self, name: &str) -> Result<Reader, TaskError> {
        Ok(Reader {
            input: self.clone(),
            split: name.parse().unwrap(),
            next: 0,
            is_delayed: false,
        })
    }

    fn listing_interval(&self) -> Option<Time> {
        Some(2)
    }

    fn has_growing_splits(&self) -> bool {
        self.world().is_topic
    }
}

pub(crate) struct Reader {
    input: Input,
    split: usize,
    next: usize,
    is_delayed: bool,
}

impl Source for Reader {
    type Item = Time;

    fn read(&mut self, records: &mut Vec<Time>, max: usize) -> Result<Poll, TaskError> {
        let mut world = self.input.world();
        let length = world.splits[self.split].len();
        self.is_delayed = self.next < length && world.random_below(100) < world.delay_percent;
        if self.is_delayed {
            return Ok(Poll::Idle);
        }
        let end = if world.is_topic {
            length.min(world.arrived)
        } else {
            length
        };
        records.extend(world.splits[self.split][self.next..end].iter().take(max));
        self.next += records.len();
        Ok(match (records.is_empty(), world.is_topic) {
            (false, _) => Poll::Emitted,
            (true, true) => Poll::Idle,
            (true, false) => Poll::Ended,
        })
    }

    fn delayed_splits(&self) -> Vec<u32> {
        Vec::from_iter(self.is_delayed.then_some(0))
    }

    fn cursor(&self) -> Vec<u8> {
        self.next.to_le_bytes().into()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.next = usize::from_le_bytes(cursor.try_into().unwrap());
        Ok(())
    }
}
