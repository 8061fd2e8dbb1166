//! No record of ordered input is late, for any number of tasks, any stall and any runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::{io, thread};

use chandy_lamport::{Protocol, Storage};
use dataflow::{Job, Local, MemoryOutput, Output, Time, Timing, Windows};

use crate::oracle::{crashing_runtime, lines, program, pseudo_random, write_debug_line};
use crate::ordered_input::{Input, KILLED};
use crate::outputs::sorted;
use crate::runtimes::Runtime;
use crate::shared_storage::SharedStorage;

/// The time of the last record of each input, which closes the windows of all others.
const END: Time = 10_000;
const WINDOW: Time = 10;
const KEYS: u64 = 3;
/// A job that has not written its results after this many listings has stalled.
const LISTINGS_MAX: u64 = 30_000;

/// One input and its output, which several runs may share.
#[derive(Clone)]
struct Deployment {
    input: Input,
    output: MemoryOutput,
    storage: SharedStorage,
    expected: Arc<Vec<String>>,
    has_idleness: bool,
}

impl Deployment {
    /// Computes the expected windows in one loop over the input.
    fn new(input: Input, has_idleness: bool) -> Self {
        let mut counts = BTreeMap::<_, u64>::new();
        for time in input.world().splits.concat() {
            if time < END {
                let start = time - time % WINDOW;
                *counts.entry((time % KEYS, start)).or_default() += 1;
            }
        }
        let line = |((key, start), count)| format!("Ok(({key}, {start}, {count}))");
        Self {
            input,
            output: MemoryOutput::default(),
            storage: SharedStorage::default(),
            expected: Arc::new(sorted(counts.into_iter().map(line))),
            has_idleness,
        }
    }

    /// Builds a job that writes late records among its windows. `shape` adds a stage before them.
    fn job(&self, tasks: u32, shape: u64) -> Job {
        let mut timing = Timing::new(0).clock(self.input.clock(), 0);
        if self.has_idleness {
            timing = timing.idle_after(1);
        }
        let program = program();
        let times = program.split_source("input", tasks, 2, self.input.clone());
        let mut times = times.timed(|time| *time, timing);
        if shape == 1 {
            times = times.rebalance("spread", 2);
        } else if shape == 2 {
            let (original, copy) = times.fork("copy");
            original.for_each(|_| drop);
            times = copy;
        }
        let keyed = times.key_by(|time| time % KEYS);
        let (windows, count) = (Windows::tumbling(WINDOW), |count: &mut u64, _| *count += 1);
        let counts = keyed.window_or_late("count", 2, windows, |time| *time, || 0, count);
        let output = self.clone();
        let counts = counts.rebalance("write", 1);
        counts.sink(move |_| output.clone(), write_debug_line);
        program.job()
    }

    fn lines(&self) -> Vec<String> {
        lines(std::slice::from_ref(&self.output))
    }

    fn is_complete(&self) -> bool {
        self.lines().len() >= self.expected.len()
    }

    /// Runs a job, and kills it after `listings` listings or once its output is complete.
    fn run(&self, job: &Job, runtime: &Runtime, listings: u64) {
        if self.is_complete() {
            return;
        }
        let kill_at = self.input.world().listings + listings;
        self.input.world().kill_at = kill_at;
        runtime.assert_fails(job, &self.storage, KILLED);
    }

    #[track_caller]
    fn assert_complete(&self, context: impl std::fmt::Debug) {
        assert_eq!(self.lines(), *self.expected, "{context:?}");
    }
}

/// Each commit stalls its task. The last one kills the job, whose input never ends.
impl Output for Deployment {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.output.write_at(offset, bytes)?;
        self.input.world().stall();
        if self.is_complete() {
            self.input.world().kill_at = 0;
        }
        Ok(())
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.output.truncate(length)
    }
}

/// Returns files of up to eight records, each of which is no older than the files before it.
fn directory(seed: u64, files: u64) -> Input {
    let mut time = 0;
    let mut splits = Vec::new();
    for file in 0..files {
        let mut times = Vec::new();
        for record in 0..pseudo_random(seed, file) % 9 {
            time += pseudo_random(seed, 100 * file + record) % 6;
            times.push(time);
        }
        splits.push(times);
    }
    splits.extend([vec![time], vec![END]]);
    let input = Input::new(splits, false, seed);
    input.world().arrival_percent = 5 + pseudo_random(seed, 1_001) % 60;
    input
}

/// Returns partitions whose times advance at different speeds, and perhaps an empty one.
fn topic(seed: u64, partitions: u64, has_empty_partition: bool) -> Input {
    let partition = |index| {
        let step = 1 + pseudo_random(seed, index) % 7;
        (0..30).map(|n| n * step).chain([END]).collect()
    };
    let mut splits = Vec::from_iter((0..partitions).map(partition));
    splits.extend(has_empty_partition.then(Vec::new));
    Input::new(splits, true, seed)
}

/// Runs one seeded job through three kills. Most change their runtime and their tasks at each.
fn check_seed(seed: u64) {
    let random = |n: u64, end| pseudo_random(seed, 2_000 + n) % end;
    let has_idleness = random(0, 2) == 0;
    let is_topic = random(1, 3) == 0;
    let input = if is_topic {
        topic(
            seed,
            2 + random(2, 4),
            has_idleness && seed.is_multiple_of(2),
        )
    } else {
        directory(seed, 10 + random(2, 20))
    };
    input.world().delay_percent = 20 * random(3, 4);
    let deployment = Deployment::new(input, has_idleness);
    let mut history = Vec::new();
    for run in 1..=4 {
        let random = |n: u64, end| random(10 * run + n, end);
        let aligned = Local {
            protocol: Protocol::AlignedCyclic,
            ..crashing_runtime(seed)
        };
        // Records in flight and the steps of `Durable` allow no change of the job.
        let (runtime, tasks) = match (seed % 8, random(0, 5)) {
            (0, _) => (Runtime::Durable, 3),
            (1 | 2, _) => (Runtime::Local(crashing_runtime(seed / 8)), 3),
            (_, 0) => (Runtime::Continuous, 1 + random(1, 4)),
            (_, 1) => (Runtime::Processes, 2 + random(1, 3)),
            (_, 2) => (Runtime::MicroBatch(1 << random(2, 4)), 1 + random(1, 4)),
            _ => (Runtime::Local(aligned), 1 + random(1, 4)),
        };
        let job = deployment.job(tasks.try_into().unwrap(), seed % 3);
        let listings = match (run, &runtime) {
            (4, _) => LISTINGS_MAX,
            (_, Runtime::Local(_)) => 5 + random(3, 100),
            _ => 5 + random(3, 20),
        };
        deployment.run(&job, &runtime, listings);
        history.push((runtime, tasks));
    }
    deployment.assert_complete((seed, history));
}

#[test]
fn seeded_jobs_equal_their_model() {
    (0..test_support::sized(24, 500)).for_each(check_seed);
}

#[test]
#[ignore = "long test"]
fn long_seeded_jobs_equal_their_model() {
    // The runtimes with threads mostly wait for their next listing.
    thread::scope(|scope| {
        for first in 0..7 {
            scope.spawn(move || (first..10_000).step_by(7).for_each(check_seed));
        }
    });
}

/// Runs a job with a simulated schedule and without crashes.
fn check_local(input: Input, has_idleness: bool, tasks: u32, seed: u64) {
    let deployment = Deployment::new(input, has_idleness);
    let local = Runtime::Local(Local::new(Protocol::AlignedCyclic, seed));
    deployment.run(&deployment.job(tasks, seed % 3), &local, LISTINGS_MAX);
    deployment.assert_complete(seed);
}

#[test]
fn listing_that_misses_an_earlier_file_loses_nothing() {
    for seed in 0..5 {
        check_local(directory(seed, 40), false, 1, seed);
    }
}

#[test]
fn idle_tasks_lose_no_files() {
    for seed in 0..6 {
        let input = directory(seed, 20);
        input.world().arrival_percent = 4;
        check_local(input, true, 3, seed);
    }
}

#[test]
fn stall_makes_no_busy_partition_idle() {
    for seed in 0..5 {
        check_local(topic(seed, 3, true), true, 1, seed);
    }
}

#[test]
fn empty_partition_becomes_idle_in_each_runtime() {
    for runtime in Runtime::with_storage() {
        let deployment = Deployment::new(topic(0, 2, true), true);
        deployment.run(&deployment.job(2, 1), &runtime, LISTINGS_MAX);
        deployment.assert_complete(runtime);
    }
}

#[test]
fn fast_side_of_a_fork_sends_its_watermark_again_after_a_rescale() {
    let slow = Vec::from_iter((0..30).chain([END]));
    let deployment = Deployment::new(Input::new(vec![slow, vec![END]], true, 0), false);
    deployment.run(&deployment.job(2, 2), &Runtime::MicroBatch(1), 10);
    deployment.run(&deployment.job(4, 2), &Runtime::MicroBatch(8), 500);
    deployment.assert_complete("rescaled");
}

#[test]
fn tasks_without_files_follow_after_one_listing() {
    let input = Input::new(vec![vec![0, 5, END]], false, 0);
    input.world().arrived = 1;
    let deployment = Deployment::new(input, false);
    let job = deployment.job(4, 0);
    deployment.run(&job, &Runtime::MicroBatch(8), LISTINGS_MAX);
    deployment.assert_complete("batches");
    // Each batch lists once. The first has read the file, and the second has closed its window.
    let names = deployment.storage.names().unwrap();
    let id = names
        .iter()
        .find_map(|it| chandy_lamport::Manifest::id_of(it));
    assert_eq!(id.unwrap().0, 2);
}

#[test]
fn splits_are_spread_evenly() {
    for (tasks, is_topic) in [(2, true), (6, true), (4, false)] {
        let input = Input::new(Vec::from_iter((0..tasks).map(|n| vec![n])), is_topic, 0);
        input.world().arrived = 10;
        input.world().kill_at = 100;
        let (program, readers) = (program(), Arc::new(Mutex::new(BTreeSet::new())));
        let noted = readers.clone();
        let times = program.split_source("input", tasks.try_into().unwrap(), 2, input);
        times.for_each(move |task| {
            let readers = noted.clone();
            move |_| _ = readers.lock().unwrap().insert(u64::from(task))
        });
        let local = Local::new(Protocol::AlignedCyclic, 1);
        local.run(&program.job()).unwrap_err();
        assert_eq!(*readers.lock().unwrap(), BTreeSet::from_iter(0..tasks));
    }
}
