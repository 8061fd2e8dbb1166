//! Runs a job's scheduler against Ballista.
//!
//! Ballista decides where tasks run, so our scheduler sees the cluster as one worker with unlimited
//! slots. Tasks of one stage that are launched together become one Ballista job, which gets its own
//! connection.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use super::ClusterRunner;
use super::driver::{Session, StoredFiles, submit};
use super::protocol::{ByteBuf, Gateway, from_bytes};
use super::records::{BlockFile, BlockFiles, Outcome, Report, Stage, Stored, Submission, label};
use crate::data::{RddId, ShuffleId};
use crate::executor::{
    ActiveJob, Command, Completion, Task, TaskFailure, buffer_bytes, executor_error,
};
use crate::plan::job::{Job, JobError};
use crate::scheduler::{Action, Event, Limits, Scheduler, StageId, WorkerId};
use crate::storage::block::Block;

/// The maximum number of concurrent submissions. Each needs a driver thread and a connection.
const SUBMISSIONS_MAX: usize = 32;

/// Tasks of one stage, with the same inputs.
type TaskSet = Vec<Arc<Task<BlockFile>>>;
/// A submission's number, its connection, and the report of each task.
type Reply = (u64, Gateway, io::Result<Vec<Option<ByteBuf>>>);

pub(super) fn run(
    runner: &ClusterRunner,
    job: &Job,
    session: &mut Session,
    files: &StoredFiles,
) -> Outcome {
    let active = ActiveJob::new(job, &files.map_outputs, &runner.stats);
    // Speculation is disabled, because Ballista could place the backup task on the slow executor.
    let limits = Limits {
        backup_percent: 0,
        ..Limits::default()
    };
    let (sender, replies) = channel();
    let mut driver = JobDriver {
        runner,
        job,
        scheduler: active.scheduler(limits, 0),
        active,
        session,
        files,
        queued: Vec::new(),
        submitted: BTreeMap::new(),
        sender,
        unreachable: BTreeSet::new(),
        fetch_error: None,
        counted_versions: BTreeMap::new(),
    };
    driver.record(Event::WorkerJoined {
        worker: WorkerId(0),
        slots: usize::MAX,
        memory_bytes: u64::MAX,
    });
    loop {
        if let Err(error) = driver.schedule() {
            driver.active.fail(executor_error(error));
        }
        // Wait for all submitted tasks even if the job has failed, because a worker that has moved
        // on to the next action can no longer run them.
        if driver.submitted.is_empty() {
            break;
        }
        if let Err(error) = driver.handle_reply(replies.recv().expect("the driver holds a sender"))
        {
            driver.active.fail(executor_error(error));
        }
    }
    driver.finish()
}

struct JobDriver<'a> {
    runner: &'a ClusterRunner,
    job: &'a Job,
    active: ActiveJob<'a, BlockFile>,
    scheduler: Scheduler,
    session: &'a mut Session,
    files: &'a StoredFiles,
    queued: Vec<TaskSet>,
    submitted: BTreeMap<u64, TaskSet>,
    sender: Sender<Reply>,
    /// The executors for which the last reply reported a fetch failure.
    unreachable: BTreeSet<String>,
    /// The partition and cause of the last failed fetch.
    fetch_error: Option<(usize, String)>,
    /// For each persisted partition, the input version of the task that counted its accumulator
    /// updates, or `None` if that attempt was cancelled. If the version is not the current one, the
    /// updates were discarded, and the partition is recomputed to reproduce them.
    counted_versions: BTreeMap<(StageId, RddId, usize), Option<u64>>,
}

impl JobDriver<'_> {
    /// Processes an event without launching tasks, because later reports in the same reply could
    /// invalidate those tasks.
    fn record(&mut self, event: Event) {
        let mut actions = Vec::new();
        self.scheduler.record(event, 0, &mut actions);
        self.apply(actions);
    }

    fn apply(&mut self, actions: Vec<Action>) {
        let mut launched = BTreeMap::<StageId, TaskSet>::new();
        for action in actions {
            // Ignore `Cancel`. The task runs to completion, and its report is discarded.
            if let Some(Command::Launch(task)) = self.active.apply(action) {
                launched.entry(task.stage).or_default().push(task);
            }
        }
        self.queued.extend(launched.into_values());
    }

    /// Submits the tasks that can run.
    fn schedule(&mut self) -> io::Result<()> {
        if self.active.is_over() {
            return Ok(());
        }
        self.drop_lost_files()?;
        let mut actions = Vec::new();
        self.scheduler.handle(Event::Tick, 0, &mut actions);
        self.apply(actions);
        while !self.active.is_over()
            && self.submitted.len() < SUBMISSIONS_MAX
            && let Some(next) = self
                .queued
                .iter()
                .position(|tasks| !self.awaits_persisted(&tasks[0]))
        {
            let tasks = self.queued.remove(next);
            let submission = Submission::Stage(self.describe_task(&tasks[0]));
            let partitions = tasks.iter().map(|task| task.partition as u64).collect();
            let (number, mut gateway) = self.session.begin_submission()?;
            let sender = self.sender.clone();
            std::thread::Builder::new().spawn(move || {
                let reports = submit(&mut gateway, number, &submission, partitions);
                // The receiver is only gone if the driver has panicked.
                let _ = sender.send((number, gateway, reports));
            })?;
            self.submitted.insert(number, tasks);
        }
        Ok(())
    }

    /// Returns whether `task` should wait because a running stage is already computing a persisted
    /// dataset that it needs.
    fn awaits_persisted(&self, task: &Task<BlockFile>) -> bool {
        let persisted = self.files.persisted.lock();
        self.job.datasets(task.stage).iter().any(|rdd| {
            task.inputs.cache_keys.get(&rdd.id).is_some_and(|key| {
                let stored = persisted.get(&(self.job.context(), rdd.id, *key));
                let mut running = self
                    .submitted
                    .values()
                    .map(|tasks| &tasks[0].inputs.cache_keys);
                stored.is_none_or(|files| files.len() < rdd.partitions)
                    && running.any(|keys| keys.get(&rdd.id) == Some(key))
            })
        })
    }

    fn drop_lost_files(&mut self) -> io::Result<()> {
        let removed = self.session.update_executors()?;
        self.runner
            .stats
            .count(|counts| counts.workers_lost += removed);
        let is_dead = |file: &BlockFile| !self.session.executors.contains(&file.location.executor);
        // After a failed fetch, treat all map outputs on that executor as lost. They probably are,
        // and discovering them one by one would cost an attempt each.
        let unreachable = std::mem::take(&mut self.unreachable);
        let is_lost =
            |_, file: &BlockFile| is_dead(file) || unreachable.contains(&file.location.executor);
        for (stage, partition) in self.active.remove_lost_outputs(&is_lost) {
            self.scheduler.lose_output(stage, partition);
        }
        for files in self.files.persisted.lock().values_mut() {
            files.retain(|_, file| {
                file.is_lost |= is_dead(file);
                file.has_copy || !file.is_lost
            });
        }
        Ok(())
    }

    fn describe_task(&self, task: &Task<BlockFile>) -> Stage {
        let mut inputs = BlockFiles::new();
        for (shuffle, map, file) in task.inputs.map_outputs() {
            inputs.insert((Stored::Shuffle(shuffle.0), map), file.clone());
        }
        let persisted = self.files.persisted.lock();
        for (rdd, key) in &task.inputs.cache_keys {
            let files = persisted.get(&(self.job.context(), *rdd, *key));
            for (partition, file) in files.into_iter().flatten() {
                let counted = self.counted_versions.get(&(task.stage, *key, *partition));
                if counted.is_none_or(|version| *version == Some(task.inputs.version)) {
                    inputs.insert((Stored::Persisted(rdd.0), *partition), file.clone());
                }
            }
        }
        Stage {
            step: self.session.steps,
            label: label(self.runner, self.job),
            argument: self.job.argument().map(ByteBuf::from),
            number: task.stage.0,
            buffer_bytes: buffer_bytes(self.runner.options.memory_bytes, 1),
            inputs,
            input_version: task.inputs.version,
        }
    }

    fn handle_reply(&mut self, (number, gateway, reports): Reply) -> io::Result<()> {
        let tasks = self.submitted.remove(&number).expect("one reply each");
        self.session.end_submission(gateway);
        let mut reports = reports?.into_iter();
        let before = self.runner.stats.counters().finished;
        for task in tasks {
            let report = match reports.next().flatten() {
                Some(bytes) => from_bytes(&bytes)?,
                None => Err("the executor sent no report: see its output".to_owned()),
            };
            let outcome = report.map_err(TaskFailure::Other);
            let outcome = outcome.and_then(|report| self.read_report(&task, report));
            let event = self.active.attempt_ended(task.attempt, outcome);
            self.record(event);
        }
        let finished = before + 1..=self.runner.stats.counters().finished;
        if self
            .runner
            .options
            .lose_worker_at
            .is_some_and(|at| finished.contains(&at))
        {
            self.runner.stats.count(|counts| counts.workers_lost += 1);
            let (number, mut gateway) = self.session.begin_submission()?;
            let result = submit(&mut gateway, number, &Submission::LoseWorker, vec![0]);
            self.session.end_submission(gateway);
            result?;
        }
        Ok(())
    }

    fn read_report(
        &mut self,
        task: &Task<BlockFile>,
        report: Report,
    ) -> Result<Completion<BlockFile>, TaskFailure> {
        if let Err(TaskFailure::Fetch { shuffle, map }) = report.outcome
            && let Some(file) = task.inputs.map_output(ShuffleId(shuffle), map)
        {
            let executor = &file.location.executor;
            let cause = report
                .fetch_error
                .as_deref()
                .unwrap_or("a block is damaged");
            let message = format!("cannot fetch blocks from {executor}: {cause}");
            self.fetch_error = Some((task.partition, message));
            // A late report must not discard the outputs that have replaced the lost ones.
            if self
                .active
                .reads_current_output(task, ShuffleId(shuffle), map)
            {
                self.unreachable.insert(executor.clone());
            }
        }
        let completion = report.outcome?;
        let mut persisted = self.files.persisted.lock();
        for ((rdd, partition), file) in report.persisted {
            if let Some(key) = task.inputs.cache_keys.get(&RddId(rdd)) {
                let files = persisted.entry((self.job.context(), RddId(rdd), *key));
                files.or_default().insert(partition, file);
                if completion.has_updates() {
                    let is_counted = self.active.is_running(task.attempt);
                    let version = is_counted.then_some(task.inputs.version);
                    self.counted_versions
                        .insert((task.stage, *key, partition), version);
                }
            }
        }
        Ok(completion.into_completion(0))
    }

    fn finish(self) -> Outcome {
        let (results, updates) = self.active.finish();
        let bytes = |block| match block {
            Block::Bytes(bytes) => ByteBuf::from(&*bytes),
            Block::Values(_) => unreachable!("workers encode their results"),
        };
        let results = match (results, self.fetch_error) {
            // Report this as a task error, because `FetchFailures` has no field for the cause (such
            // as a firewall between executors).
            (Err(JobError::FetchFailures { stage, name, times }), Some((partition, message))) => {
                Err(JobError::Task {
                    stage,
                    name,
                    partition,
                    attempt: times,
                    message,
                })
            }
            (results, _) => results.map(|blocks| blocks.into_iter().map(bytes).collect()),
        };
        Outcome {
            results,
            counts: updates.into_iter().map(ByteBuf::from).collect(),
            counters: self.runner.stats.counters(),
        }
    }
}
