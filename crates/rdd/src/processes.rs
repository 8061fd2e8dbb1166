//! An executor that uses processes of this host, to test faults: each worker is another instance of
//! the same binary, which builds the same lineage and gets tasks by number. Closures are never
//! sent.
//!
//! Frames on the pipes: a 32-bit little-endian length, then a postcard value. Shuffle blocks are
//! files in their worker's directory, so that readers do not need that worker.

mod copies;
mod map_file;
mod wire;
mod worker;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};

use crate::block::Block;
use crate::context::Runner;
use crate::data::{RddId, ShuffleId};
use crate::executor::{Clock, ExecutorStats, Faults, NotDeterministic, RunCounters, input_lost};
use crate::job::{Job, JobError};
use crate::scheduler::{Action, AttemptId, Event, Limits, Scheduler, StageId, WorkerId};
use wire::{FromWorker, MapOutputLocation, Settings, ToWorker};
pub use worker::serve_if_worker;

/// Options of [`Processes`].
#[derive(Clone, Debug)]
pub struct ProcessOptions {
    /// Number of processes; each runs one task at a time.
    pub workers: u32,
    /// Retry limits, and thresholds for speculative tasks.
    pub limits: Limits,
    /// Memory budget of each worker for persisted partitions and the buffers of tasks, in bytes.
    pub memory_bytes: usize,
    /// Size limit in bytes of the table in which one task combines values, before it is written to
    /// disk.
    pub table_bytes: usize,
    /// Seed for the choice between equally suitable workers.
    pub seed: u64,
    /// Faults to inject.
    pub faults: Faults,
}

impl Default for ProcessOptions {
    /// 2 workers, each with a budget of 1 GiB and 256 MiB for a table, no faults.
    fn default() -> Self {
        Self {
            workers: 2,
            limits: Limits::default(),
            memory_bytes: 1 << 30,
            table_bytes: 256 << 20,
            seed: 0,
            faults: Faults::default(),
        }
    }
}

/// Runs jobs on processes of this host. Workers are started for each job and keep no data between
/// jobs.
///
/// The program must first call [`serve_if_worker`] with a function that builds the lineage of its
/// single job; any other job is rejected.
#[derive(Debug)]
pub struct Processes {
    options: ProcessOptions,
    stats: ExecutorStats,
    folder: tempfile::TempDir,
}

impl Processes {
    /// Creates an executor and its directory for blocks.
    ///
    /// # Errors
    ///
    /// If the directory cannot be created.
    pub fn new(options: ProcessOptions) -> io::Result<Self> {
        let folder = tempfile::Builder::new().prefix("rdd-").tempdir()?;
        Ok(Self {
            options,
            stats: ExecutorStats::default(),
            folder,
        })
    }

    /// The counters since the start.
    pub fn counts(&self) -> RunCounters {
        self.stats.counts()
    }

    /// Outputs that differed when they were recomputed. Everything derived from the first version
    /// was recomputed too.
    pub fn not_deterministic(&self) -> Vec<NotDeterministic> {
        self.stats.not_deterministic()
    }
}

impl Runner for Processes {
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError> {
        let (reports, reported) = channel();
        let mut driver = Driver {
            executor: self,
            job,
            scheduler: Scheduler::new(job.plan(), self.options.limits, self.options.seed),
            reports,
            workers: BTreeMap::new(),
            started: 0,
            places: HashMap::new(),
            counted: HashSet::new(),
            results: HashMap::new(),
            committed: Vec::new(),
            outcome: None,
            clock: Clock::start(),
        };
        driver.drive(&reported)
    }

    fn forget_shuffle(&self, _: ShuffleId) {}

    fn unpersist(&self, _: RddId) {}
}

type Report = (WorkerId, Option<FromWorker>);

/// The result of a task without its blocks, which are in a file.
struct Finished {
    counts: Vec<u8>,
    result: Vec<u8>,
}

struct Driver<'a> {
    executor: &'a Processes,
    job: &'a Job,
    scheduler: Scheduler,
    reports: Sender<Report>,
    workers: BTreeMap<WorkerId, Child>,
    started: u32,
    places: HashMap<(ShuffleId, usize), MapOutputLocation>,
    counted: HashSet<(StageId, usize)>,
    results: HashMap<AttemptId, Vec<u8>>,
    committed: Vec<Block>,
    outcome: Option<Result<(), JobError>>,
    clock: Clock,
}

impl Driver<'_> {
    fn drive(&mut self, reported: &Receiver<Report>) -> Result<Vec<Block>, JobError> {
        (0..self.executor.options.workers).for_each(|_| self.start());
        while self.outcome.is_none() {
            match reported.recv_timeout(self.clock.tick_timeout(&self.scheduler)) {
                Ok((worker, Some(report))) => self.report(worker, report),
                Ok((worker, None)) => self.lost(worker),
                Err(RecvTimeoutError::Timeout) => self.handle(Event::Tick, None),
                Err(RecvTimeoutError::Disconnected) => unreachable!("the driver holds a sender"),
            }
        }
        self.outcome
            .take()
            .unwrap_or(Ok(()))
            .map(|()| std::mem::take(&mut self.committed))
    }

    /// Starts a worker. It joins when it reports that it has built the same lineage.
    fn start(&mut self) {
        let worker = WorkerId(self.started);
        self.started += 1;
        if let Err(error) = self.try_start(worker) {
            self.give_up(format!("cannot start a worker process: {error}"));
        }
    }

    fn try_start(&mut self, worker: WorkerId) -> io::Result<()> {
        let folder = self.folder(worker);
        std::fs::create_dir_all(&folder)?;
        let options = &self.executor.options;
        let slow = match worker.0 {
            0 => options.faults.slow_first_worker,
            _ => 0,
        };
        let mut child = Command::new(std::env::current_exe()?)
            .args(std::env::args_os().skip(1))
            .env(worker::DIR_VARIABLE, &folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut from = io::BufReader::new(child.stdout.take().expect("piped"));
        let reports = self.reports.clone();
        std::thread::spawn(move || {
            while let Ok(Some(report)) = wire::receive(&mut from) {
                if reports.send((worker, Some(report))).is_err() {
                    return;
                }
            }
            // The receiver is gone once the job has ended.
            let _ = reports.send((worker, None));
        });
        self.workers.insert(worker, child);
        let settings = Settings {
            slow,
            memory_bytes: options.memory_bytes,
            table_bytes: options.table_bytes,
        };
        self.send(worker, &ToWorker::Begin(settings));
        Ok(())
    }

    fn folder(&self, worker: WorkerId) -> PathBuf {
        self.executor
            .folder
            .path()
            .join(format!("worker-{}", worker.0))
    }

    fn lost(&mut self, worker: WorkerId) {
        let Some(mut child) = self.workers.remove(&worker) else {
            return;
        };
        // The process may be dead already.
        let _ = child.kill();
        let _ = child.wait();
        let _ = std::fs::remove_dir_all(self.folder(worker));
        self.executor.stats.count(|counts| counts.workers_lost += 1);
        self.handle(Event::WorkerLost { worker }, None);
        if self.outcome.is_none() {
            if self.started > LOST_FACTOR * self.executor.options.workers {
                self.give_up("worker processes keep exiting".to_owned());
            } else {
                self.start();
            }
        }
    }

    fn report(&mut self, worker: WorkerId, report: FromWorker) {
        match report {
            FromWorker::Ready { fingerprint } if fingerprint == self.job.fingerprint() => {
                self.handle(
                    Event::WorkerJoined {
                        worker,
                        slots: 1,
                        memory_bytes: u64::MAX,
                    },
                    None,
                );
                return;
            }
            FromWorker::Ready { .. } => {
                self.give_up(
                    "a worker process built a different lineage than the program".to_owned(),
                );
                return;
            }
            FromWorker::Progress { attempt, records } => {
                self.handle(
                    Event::Progress {
                        attempt: AttemptId(attempt),
                        records,
                    },
                    None,
                );
                return;
            }
            FromWorker::Done {
                attempt,
                records,
                digest,
                counts,
                result,
            } => {
                let attempt = AttemptId(attempt);
                self.handle(
                    Event::Done {
                        attempt,
                        records,
                        digest: Some(digest),
                    },
                    Some(Finished { counts, result }),
                );
            }
            FromWorker::Lost {
                attempt,
                shuffle,
                map,
            } => {
                let lost = input_lost(self.job, AttemptId(attempt), ShuffleId(shuffle), map);
                self.handle(lost, None);
            }
            FromWorker::Failed { attempt, message } => {
                self.handle(
                    Event::Failed {
                        attempt: AttemptId(attempt),
                        message,
                    },
                    None,
                );
            }
        }
        self.executor.stats.count(|counts| counts.finished += 1);
        if self.executor.options.faults.lose_worker_at == Some(self.executor.counts().finished) {
            self.lost(worker);
        }
    }

    fn handle(&mut self, event: Event, mut done: Option<Finished>) {
        let mut actions = Vec::new();
        self.scheduler.handle(event, self.clock.now(), &mut actions);
        for action in actions {
            self.act(action, &mut done);
        }
    }

    fn act(&mut self, action: Action, done: &mut Option<Finished>) {
        match action {
            Action::Launch {
                attempt,
                stage,
                partition,
                worker,
                backup,
            } => {
                self.executor.stats.count(|counts| {
                    counts.attempts += 1;
                    counts.backups += u64::from(backup);
                });
                let places = self.places.values().cloned().collect();
                self.send(
                    worker,
                    &ToWorker::Run {
                        attempt: attempt.0,
                        stage: stage.0,
                        partition,
                        places,
                    },
                );
            }
            Action::Cancel { attempt, worker } => {
                self.send(worker, &ToWorker::Cancel { attempt: attempt.0 });
            }
            Action::Use {
                stage,
                partition,
                attempt,
                worker,
            } => {
                let done = done.take().expect("only what is done is used");
                if self.counted.insert((stage, partition)) && self.job.count(&done.counts).is_err()
                {
                    self.give_up(
                        "a worker process created different accumulators than the program"
                            .to_owned(),
                    );
                }
                let Some(shuffle) = self.job.shuffle(stage) else {
                    self.results.insert(attempt, done.result);
                    return;
                };
                let place = MapOutputLocation {
                    shuffle: shuffle.0,
                    map: partition,
                    path: map_file::path(&self.folder(worker), shuffle, partition, attempt),
                };
                self.places.insert((shuffle, partition), place);
            }
            Action::NotDeterministic { stage, partition } => {
                let operator = self.job.name(stage);
                self.executor.stats.differed(operator, partition);
            }
            Action::Commit { attempt, .. } => {
                let bytes = self.results.remove(&attempt).expect("used before");
                self.committed.push(Block::Bytes(bytes.into()));
            }
            Action::JobDone => drop(self.outcome.get_or_insert(Ok(()))),
            Action::JobFailed(failure) => self.outcome = Some(Err(self.job.error(failure))),
        }
    }

    fn send(&mut self, worker: WorkerId, what: &ToWorker) {
        let stdin = self
            .workers
            .get_mut(&worker)
            .and_then(|child| child.stdin.as_mut());
        // If a worker cannot be written to it is dead, and its reader reports that.
        let _ = stdin.map(|stdin| wire::send(stdin, what));
    }

    fn give_up(&mut self, message: String) {
        self.outcome = Some(Err(JobError::Executor { message }));
    }
}

impl Drop for Driver<'_> {
    fn drop(&mut self) {
        for child in self.workers.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Maximum number of worker processes started per requested worker before the job fails.
const LOST_FACTOR: u32 = 8;

impl std::fmt::Debug for Driver<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver")
            .field("stages", &self.job)
            .finish_non_exhaustive()
    }
}
