//! The DAG scheduler, as a state machine without I/O: it consumes [`Event`]s and produces
//! [`Action`]s. Only authors of executors need it.
//!
//! ```
//! use rdd::internal::scheduler::{Action, Event, Limits, Scheduler, StagePlan, WorkerId};
//!
//! let mut scheduler = Scheduler::new(vec![StagePlan::new(1, vec![])], Limits::default(), 0);
//! let mut actions = Vec::new();
//! let joined = Event::WorkerJoined { worker: WorkerId(0), slots: 1, memory_bytes: 0 };
//! scheduler.handle(joined, 0, &mut actions);
//! let Some(Action::Launch { attempt, .. }) = actions.pop() else { unreachable!() };
//!
//! scheduler.handle(Event::Done { attempt, records: 10, digest: None }, 5, &mut actions);
//! assert_eq!(actions.last(), Some(&Action::JobDone));
//! ```

mod backup;
mod pool;
mod state;

use std::collections::BTreeMap;

pub use pool::{JobId, Pool, SchedulingMode};
use state::{Attempt, Stage, Worker};

/// Index of a stage within its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StageId(pub usize);

/// ID of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WorkerId(pub u32);

/// Identifies an attempt to run a task. IDs start at 1 and increase in launch order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct AttemptId(pub u64);

/// The scheduler's view of a stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagePlan {
    /// The number of tasks.
    pub tasks: usize,
    /// The stages whose outputs every task reads. Their IDs must be lower than this stage's ID.
    pub parents: Vec<StageId>,
    /// For each task, the worker that already holds its output from an earlier job.
    pub available: Vec<Option<WorkerId>>,
    /// For each task, workers that hold its input.
    pub preferred: Vec<Vec<WorkerId>>,
    /// The amount of a worker's memory that one task may use.
    pub memory_bytes: u64,
}

impl StagePlan {
    /// Creates a stage with no available outputs, locality preferences or memory requirement.
    pub fn new(tasks: usize, parents: Vec<StageId>) -> Self {
        Self {
            tasks,
            parents,
            available: vec![None; tasks],
            preferred: vec![Vec::new(); tasks],
            memory_bytes: 0,
        }
    }
}

/// An input to the scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A worker has joined.
    WorkerJoined {
        /// The worker's ID, which must be new.
        worker: WorkerId,
        /// Number of tasks that the worker runs at a time.
        slots: usize,
        /// The memory that the worker's tasks share.
        memory_bytes: u64,
    },
    /// A worker was lost, along with all outputs that it held.
    WorkerLost {
        /// The lost worker.
        worker: WorkerId,
    },
    /// An attempt has made progress.
    Progress {
        /// The reporting attempt.
        attempt: AttemptId,
        /// Number of records read since the attempt started.
        records: u64,
    },
    /// An attempt has finished.
    Done {
        /// The attempt that finished.
        attempt: AttemptId,
        /// Number of records read.
        records: u64,
        /// Digest of the attempt's outputs, if the executor computes one.
        digest: Option<u64>,
    },
    /// An attempt failed, or has stopped after [`Action::Cancel`].
    Failed {
        /// The attempt that failed.
        attempt: AttemptId,
        /// The attempt's error message.
        message: String,
    },
    /// An attempt could not read another stage's output, which is lost or damaged.
    FetchFailed {
        /// The attempt whose fetch failed.
        attempt: AttemptId,
        /// The stage that produced the output.
        stage: StageId,
        /// The task that produced the output.
        partition: usize,
    },
    /// Time has passed.
    Tick,
}

/// An action for the executor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Run a task.
    Launch {
        /// The ID of the new attempt.
        attempt: AttemptId,
        /// The task's stage.
        stage: StageId,
        /// The partition that the task computes.
        partition: usize,
        /// The worker to run the task on.
        worker: WorkerId,
        /// Whether this is a speculative copy of a slow attempt.
        backup: bool,
    },
    /// Stop an attempt. Its slot stays occupied until the executor reports [`Event::Failed`] or
    /// [`Event::Done`] for the attempt.
    Cancel {
        /// The attempt to cancel.
        attempt: AttemptId,
        /// The worker that runs the attempt.
        worker: WorkerId,
    },
    /// Use this attempt's output as the output of its task, until a later `Use` for the same task
    /// replaces it.
    Use {
        /// The stage of the output.
        stage: StageId,
        /// The partition of the task that produced the output.
        partition: usize,
        /// The attempt that produced the output.
        attempt: AttemptId,
        /// The worker that holds the output.
        worker: WorkerId,
    },
    /// A recomputed output differs from the original, so the stage's operators are not
    /// deterministic. Everything derived from the original output is recomputed.
    NotDeterministic {
        /// The nondeterministic stage.
        stage: StageId,
        /// The partition whose output differs.
        partition: usize,
    },
    /// Accept this attempt's output as the final result of a partition. Issued once per partition,
    /// after all results are available.
    Commit {
        /// The partition of the result.
        partition: usize,
        /// The attempt that produced the result.
        attempt: AttemptId,
    },
    /// The job is complete.
    JobDone,
    /// The job has failed.
    JobFailed(Failure),
}

/// Why a job failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// A task reached the maximum number of failures.
    Task {
        /// The failed task's stage.
        stage: StageId,
        /// The failed task's partition.
        partition: usize,
        /// Number of failures.
        failures: u32,
        /// The last error.
        message: String,
    },
    /// A task's inputs were missing too often.
    Fetch {
        /// The stage that could not fetch its inputs.
        stage: StageId,
        /// How often the inputs were missing.
        times: u32,
    },
    /// A stage's outputs changed on recomputation too many times.
    Indeterminate {
        /// The nondeterministic stage.
        stage: StageId,
        /// The partition whose output differs.
        partition: usize,
    },
    /// There was no worker for longer than [`Limits::no_workers_for`].
    NoWorkers,
}

/// Retry limits, and thresholds for speculative (backup) tasks. Times are in the same unit as
/// `now`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// Maximum number of failures of one task. Lost workers and missing inputs do not count.
    pub failures_max: u32,
    /// Maximum number of times that a task's inputs may be missing.
    pub fetch_failures_max: u32,
    /// Maximum number of rollbacks that a stage may cause by producing different outputs when
    /// recomputed. Outputs that are recomputed together count as one rollback.
    pub rollbacks_max: u32,
    /// How long a job may be without any worker before it fails.
    pub no_workers_for: u64,
    /// A task gets a backup if its estimated remaining time exceeds this percentage of the stage's
    /// median task duration. 0 disables backups.
    pub backup_percent: u64,
    /// Interval between checks for slow tasks.
    pub backup_interval: u64,
}

impl Default for Limits {
    /// Returns limits of 4 failures, 16 fetch failures and 4 rollbacks. A job waits 10 s for a
    /// worker, and checks for slow tasks every 20 ms with a threshold of 150 %. Times are in
    /// microseconds.
    fn default() -> Self {
        Self {
            failures_max: 4,
            fetch_failures_max: 16,
            rollbacks_max: 4,
            no_workers_for: 10_000_000,
            backup_percent: 150,
            backup_interval: 20_000,
        }
    }
}

/// The scheduler of one job. It is deterministic: the same events, times and seed give the same
/// actions.
#[derive(Clone, Debug)]
pub struct Scheduler {
    limits: Limits,
    seed: u64,
    stages: Vec<Stage>,
    workers: BTreeMap<WorkerId, Worker>,
    attempts: BTreeMap<AttemptId, Attempt>,
    last_attempt: u64,
    no_workers_since: Option<u64>,
    checked_at: u64,
    is_finished: bool,
}

impl Scheduler {
    /// Creates a scheduler for a job whose last stage produces the result.
    ///
    /// # Panics
    ///
    /// If the plan is empty, a parent stage does not precede its child, or `available` or
    /// `preferred` does not have one entry per task.
    pub fn new(plan: Vec<StagePlan>, limits: Limits, seed: u64) -> Self {
        assert!(!plan.is_empty(), "a job has a stage");
        for (i, stage) in plan.iter().enumerate() {
            assert!(
                stage.parents.iter().all(|parent| parent.0 < i),
                "parents come first"
            );
            assert!(
                stage.available.len() == stage.tasks && stage.preferred.len() == stage.tasks,
                "one for each task"
            );
        }
        Self {
            limits,
            seed,
            stages: plan.into_iter().map(Stage::new).collect(),
            workers: BTreeMap::new(),
            attempts: BTreeMap::new(),
            last_attempt: 0,
            no_workers_since: None,
            checked_at: 0,
            is_finished: false,
        }
    }

    /// Processes an event and appends the resulting actions to `out`. Duplicate events, late events
    /// and events for unknown attempts are ignored.
    pub fn handle(&mut self, event: Event, now: u64, out: &mut Vec<Action>) {
        self.record(event, now, out);
        if !self.is_finished {
            self.wait_for_workers(now, out);
            self.finish(out);
        }
        if !self.is_finished {
            self.launch(now, out);
            self.launch_backups(now, out);
        }
    }

    /// Like [`Self::handle`], but neither launches tasks nor completes the job. An executor that
    /// receives several events at once records them, and then handles [`Event::Tick`].
    pub(crate) fn record(&mut self, event: Event, now: u64, out: &mut Vec<Action>) {
        if self.is_finished {
            return;
        }
        match event {
            Event::WorkerJoined {
                worker,
                slots,
                memory_bytes,
            } => {
                self.workers.entry(worker).or_insert(Worker {
                    slots,
                    memory_bytes,
                    running: 0,
                    memory_used: 0,
                });
            }
            Event::WorkerLost { worker } => self.handle_worker_lost(worker),
            Event::Progress { attempt, records } => {
                if let Some(attempt) = self.attempts.get_mut(&attempt) {
                    attempt.records = attempt.records.max(records);
                }
            }
            Event::Done {
                attempt,
                records,
                digest,
            } => self.handle_done(attempt, records, digest, now, out),
            Event::Failed { attempt, message } => self.handle_failure(attempt, message, out),
            Event::FetchFailed {
                attempt,
                stage,
                partition,
            } => self.handle_fetch_failure(attempt, stage, partition, out),
            Event::Tick => {}
        }
    }

    /// Records the digest that a task's output had in an earlier job. If this job recomputes the
    /// output and gets a different digest, it rolls back the dependent stages.
    ///
    /// # Panics
    ///
    /// If the job has no such task.
    pub(crate) fn set_digest(&mut self, stage: StageId, partition: usize, digest: u64) {
        self.stages[stage.0].tasks[partition].digest = Some(digest);
    }

    /// Marks one output as lost without removing its worker. If the output is still needed, the
    /// next call of [`Self::handle`] relaunches its task.
    ///
    /// # Panics
    ///
    /// If the job has no such task.
    #[cfg(all(unix, feature = "cluster"))]
    pub(crate) fn lose_output(&mut self, stage: StageId, partition: usize) {
        self.stages[stage.0].remove_output(partition);
    }

    /// Returns when to send [`Event::Tick`] if nothing else happens.
    pub fn next_deadline(&self) -> Option<u64> {
        if self.is_finished {
            return None;
        }
        let workers = self
            .no_workers_since
            .map(|since| since.saturating_add(self.limits.no_workers_for));
        let speculation = (!self.attempts.is_empty() && self.limits.backup_percent > 0)
            .then(|| self.checked_at.saturating_add(self.limits.backup_interval));
        [workers, speculation].into_iter().flatten().min()
    }

    /// Returns whether the job is complete or has failed.
    pub(crate) fn is_over(&self) -> bool {
        self.is_finished
    }

    /// Returns the number of attempts launched so far.
    pub fn launched(&self) -> u64 {
        self.last_attempt
    }

    fn result_stage(&self) -> StageId {
        StageId(self.stages.len() - 1)
    }

    fn abort_job(&mut self, failure: Failure, out: &mut Vec<Action>) {
        self.cancel_all(out);
        out.push(Action::JobFailed(failure));
        self.is_finished = true;
    }

    fn cancel_all(&mut self, out: &mut Vec<Action>) {
        for (id, attempt) in self
            .attempts
            .iter_mut()
            .filter(|(_, attempt)| !attempt.cancelled)
        {
            attempt.cancelled = true;
            out.push(Action::Cancel {
                attempt: *id,
                worker: attempt.worker,
            });
        }
    }

    fn wait_for_workers(&mut self, now: u64, out: &mut Vec<Action>) {
        if !self.workers.is_empty() {
            self.no_workers_since = None;
            return;
        }
        let since = *self.no_workers_since.get_or_insert(now);
        if now.saturating_sub(since) >= self.limits.no_workers_for {
            self.abort_job(Failure::NoWorkers, out);
        }
    }

    fn finish(&mut self, out: &mut Vec<Action>) {
        let StageId(result) = self.result_stage();
        if self.stages[result].missing > 0 {
            return;
        }
        self.cancel_all(out);
        // Results are committed only now, because a rollback could replace them until the end.
        for (partition, task) in self.stages[result].tasks.iter().enumerate() {
            let output = task.output.expect("none is missing");
            out.push(Action::Commit {
                partition,
                attempt: output.attempt,
            });
        }
        out.push(Action::JobDone);
        self.is_finished = true;
    }
}
