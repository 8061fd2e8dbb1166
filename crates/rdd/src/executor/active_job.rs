//! The driver-side state of a running job, shared by all executor types.
//!
//! This module turns the outcomes of task attempts into scheduler events, and scheduler actions
//! into tasks with their inputs. Its only I/O is the line of progress.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use super::map_outputs::{IsLost, MapOutput, MapOutputTracker, MapOutputs, combine_digests};
use super::progress::{ProgressLine, StageProgress};
use super::{ExecutorStats, format_error_chain};
use crate::data::{RddId, ShuffleId};
use crate::plan::accumulator::TaskUpdates;
use crate::plan::job::{Job, JobError};
use crate::plan::lineage::Dependency;
use crate::scheduler::{
    Action, AttemptId, Event, Failure, Limits, Scheduler, StageId, StagePlan, WorkerId,
};
use crate::storage::block::Block;
use crate::storage::task::{StorageLevel, TaskError};

/// The inputs of a task. They are fixed at launch, so a rollback cannot change them while the task
/// is running.
pub(crate) struct TaskInputs<B> {
    /// The blocks of each map task.
    shuffles: BTreeMap<ShuffleId, Vec<Option<Arc<B>>>>,
    /// Maps each persisted dataset to the key under which its partitions are cached. The key
    /// depends on the context and on the versions of the shuffles that the dataset reads.
    pub(crate) cache_keys: BTreeMap<RddId, RddId>,
    pub(crate) version: u64,
}

impl<B> TaskInputs<B> {
    pub(crate) fn map_output(&self, shuffle: ShuffleId, map: usize) -> Option<&B> {
        self.shuffles.get(&shuffle)?.get(map)?.as_deref()
    }

    pub(crate) fn map_outputs(&self) -> impl Iterator<Item = (ShuffleId, usize, &B)> {
        self.shuffles.iter().flat_map(|(shuffle, outputs)| {
            let outputs = outputs.iter().enumerate();
            outputs.filter_map(|(map, blocks)| Some((*shuffle, map, blocks.as_deref()?)))
        })
    }
}

/// An attempt that the executor must run.
pub(crate) struct Task<B> {
    pub(crate) attempt: AttemptId,
    pub(crate) stage: StageId,
    pub(crate) partition: usize,
    pub(crate) worker: WorkerId,
    pub(crate) inputs: Arc<TaskInputs<B>>,
}

/// A scheduler action that the executor must carry out.
pub(crate) enum Command<B> {
    Launch(Arc<Task<B>>),
    Cancel(Arc<Task<B>>),
}

/// A successful attempt.
pub(crate) struct Completion<B> {
    pub(crate) output: TaskOutput<B>,
    pub(crate) records: u64,
    pub(crate) updates: AccumulatorUpdates,
}

pub(crate) enum TaskOutput<B> {
    /// The blocks of a map task. Without a digest, a recomputed output is assumed to differ.
    Shuffle {
        blocks: B,
        digest: Option<u64>,
    },
    Result(Block),
}

pub(crate) enum AccumulatorUpdates {
    Local(TaskUpdates),
    Encoded(Vec<u8>),
}

/// A failed attempt.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TaskFailure {
    Fetch {
        shuffle: u64,
        map: usize,
    },
    Other(String),
    /// See [`TaskError::is_permanent`].
    Permanent(String),
}

impl From<TaskError> for TaskFailure {
    fn from(error: TaskError) -> Self {
        match error {
            TaskError::Fetch(lost) => Self::Fetch {
                shuffle: lost.shuffle.0,
                map: lost.map,
            },
            error if error.is_permanent() => Self::Permanent(format_error_chain(&error)),
            error => Self::Other(format_error_chain(&error)),
        }
    }
}

struct Stage<B> {
    /// The stage's map outputs, as this job sees them. Empty for the result stage.
    outputs: MapOutputs<B>,
    children: Vec<usize>,
    /// The cached inputs of the stage's tasks. Cleared when an output of a parent stage changes.
    inputs: Option<Arc<TaskInputs<B>>>,
}

/// An output that the scheduler has not yet accepted with [`Action::Use`].
enum PendingOutput<B> {
    Shuffle(MapOutput<B>),
    Result(Block),
}

pub(crate) struct ActiveJob<'a, B> {
    job: &'a Job,
    tracker: &'a MapOutputTracker<B>,
    stats: &'a ExecutorStats,
    plan: Vec<StagePlan>,
    stages: Vec<Stage<B>>,
    /// Attempts that are neither finished, cancelled, nor on a lost worker.
    running: HashMap<AttemptId, Arc<Task<B>>>,
    pending: HashMap<AttemptId, (PendingOutput<B>, u64, AccumulatorUpdates)>,
    /// For each task, its input version and any accumulator updates not yet applied.
    updates: BTreeMap<(StageId, usize), (u64, Option<AccumulatorUpdates>)>,
    results: BTreeMap<usize, Block>,
    /// The number of failed attempts of each task, for the message of a permanent failure.
    failures: HashMap<(StageId, usize), u32>,
    has_digests: bool,
    outcome: Option<Result<(), JobError>>,
    progress: Option<ProgressLine>,
}

impl<'a, B> ActiveJob<'a, B> {
    pub(crate) fn new(
        job: &'a Job,
        tracker: &'a MapOutputTracker<B>,
        stats: &'a ExecutorStats,
    ) -> Self {
        job.end_earlier_run();
        let mut active = Self {
            job,
            tracker,
            stats,
            plan: job.plan(),
            stages: Vec::new(),
            running: HashMap::new(),
            pending: HashMap::new(),
            updates: BTreeMap::new(),
            results: BTreeMap::new(),
            failures: HashMap::new(),
            has_digests: true,
            progress: job
                .shows_progress()
                .then(ProgressLine::if_terminal)
                .flatten(),
            outcome: job.closures().check().err().map(Err),
        };
        // Parent stages come first in the plan, so a stale output also invalidates the outputs
        // derived from it.
        for (s, plan) in active.plan.iter().enumerate() {
            let outputs = job.shuffle(StageId(s)).map(|shuffle| {
                let version = active.input_version(StageId(s));
                tracker.outputs((job.context(), shuffle), plan.tasks, version)
            });
            for parent in &plan.parents {
                active.stages[parent.0].children.push(s);
            }
            active.stages.push(Stage {
                outputs: outputs.unwrap_or_default(),
                children: Vec::new(),
                inputs: None,
            });
        }
        active
    }

    /// Creates the job's scheduler, and tells it about the outputs and digests left by earlier
    /// jobs.
    pub(crate) fn scheduler(&self, limits: Limits, seed: u64) -> Scheduler {
        let outputs = self.stages.iter().enumerate().flat_map(|(s, stage)| {
            let outputs = stage.outputs.iter().enumerate();
            outputs.filter_map(move |(map, output)| Some((s, map, output.as_ref()?)))
        });
        let mut plan = self.plan.clone();
        for (s, map, output) in outputs.clone() {
            plan[s].available[map] = output.blocks.as_ref().map(|_| output.worker);
        }
        let mut scheduler = Scheduler::new(plan, limits, seed);
        for (s, map, output) in outputs {
            scheduler.set_digest(StageId(s), map, output.digest);
        }
        scheduler
    }

    /// Records the outcome of an attempt, and returns the event to pass to the scheduler.
    pub(crate) fn attempt_ended(
        &mut self,
        attempt: AttemptId,
        outcome: Result<Completion<B>, TaskFailure>,
    ) -> Event {
        self.stats.count(|counts| counts.finished += 1);
        let failed = |message| Event::Failed { attempt, message };
        // An attempt that is not in `running` was cancelled or ran on a lost worker. Its output
        // must not be used, but the scheduler still has to free its slot.
        let Some(task) = self.running.remove(&attempt) else {
            return failed(TaskError::Cancelled.to_string());
        };
        match outcome {
            Ok(completion) => self.complete(&task, completion),
            Err(TaskFailure::Other(message)) => {
                self.count_failure(&task);
                failed(message)
            }
            Err(TaskFailure::Permanent(message)) => {
                let failure = Failure::Task {
                    stage: task.stage,
                    partition: task.partition,
                    failures: self.count_failure(&task),
                    message: message.clone(),
                };
                self.fail(self.job.error(failure));
                failed(message)
            }
            Err(TaskFailure::Fetch { shuffle, map }) => match self.job.stage_of(ShuffleId(shuffle))
            {
                Some(stage) => Event::FetchFailed {
                    attempt,
                    stage,
                    partition: map,
                },
                None => failed(format!("no stage of this job writes shuffle {shuffle}")),
            },
        }
    }

    fn count_failure(&mut self, task: &Task<B>) -> u32 {
        let count = self
            .failures
            .entry((task.stage, task.partition))
            .or_default();
        *count += 1;
        *count
    }

    fn complete(&mut self, task: &Task<B>, completion: Completion<B>) -> Event {
        static UNIQUE_DIGEST: AtomicU64 = AtomicU64::new(1);
        let (attempt, input_version) = (task.attempt, task.inputs.version);
        let (digest, output) = match (completion.output, self.job.shuffle(task.stage)) {
            (TaskOutput::Result(block), None) => (None, PendingOutput::Result(block)),
            (TaskOutput::Shuffle { blocks, digest }, Some(shuffle)) => {
                self.has_digests &= digest.is_some();
                let output = MapOutput {
                    input_version,
                    digest: digest.unwrap_or_else(|| UNIQUE_DIGEST.fetch_add(1, Ordering::Relaxed)),
                    worker: task.worker,
                    blocks: Some(Arc::new(blocks)),
                };
                let previous = self.stages[task.stage.0].outputs[task.partition].as_ref();
                let shuffle = (self.job.context(), shuffle);
                let output = self
                    .tracker
                    .register(shuffle, task.partition, previous, output);
                (Some(output.digest), PendingOutput::Shuffle(output))
            }
            _ => {
                let message = "the worker sent the output of another stage".to_owned();
                return Event::Failed { attempt, message };
            }
        };
        self.pending
            .insert(attempt, (output, input_version, completion.updates));
        Event::Done {
            attempt,
            records: completion.records,
            digest,
        }
    }

    /// Drops the attempts and outputs of a lost worker, and returns the event to pass to the
    /// scheduler.
    pub(crate) fn worker_lost(&mut self, worker: WorkerId) -> Event {
        self.stats.count(|counts| counts.workers_lost += 1);
        self.running.retain(|_, task| task.worker != worker);
        self.remove_lost_outputs(&|holder, _| holder == worker);
        Event::WorkerLost { worker }
    }

    /// Drops the map outputs that match `is_lost`, in all jobs. Returns the tasks of this job that
    /// lost their output.
    pub(crate) fn remove_lost_outputs(&mut self, is_lost: IsLost<'_, B>) -> Vec<(StageId, usize)> {
        self.tracker.remove_lost(is_lost);
        let mut lost = Vec::new();
        for (s, stage) in self.stages.iter_mut().enumerate() {
            stage.inputs = None;
            for (map, output) in stage.outputs.iter_mut().enumerate() {
                if output
                    .as_mut()
                    .is_some_and(|output| output.drop_blocks_if(is_lost))
                {
                    lost.push((StageId(s), map));
                }
            }
        }
        lost
    }

    /// Returns whether the output of map task `map` that `task` reads is still the current one.
    pub(crate) fn reads_current_output(
        &mut self,
        task: &Task<B>,
        shuffle: ShuffleId,
        map: usize,
    ) -> bool {
        let address =
            |inputs: &TaskInputs<B>| inputs.map_output(shuffle, map).map(std::ptr::from_ref);
        address(&task.inputs) == address(&self.inputs(task.stage))
    }

    /// Carries out an action, or returns it as a command for the executor.
    pub(crate) fn apply(&mut self, action: Action) -> Option<Command<B>> {
        match action {
            // The scheduler does not know of a call of `fail`.
            Action::Launch { .. } if self.is_over() => {}
            Action::Launch {
                attempt,
                stage,
                partition,
                worker,
                backup,
            } => {
                self.stats.count(|counts| {
                    counts.attempts += 1;
                    counts.backups += u64::from(backup);
                });
                let task = Arc::new(Task {
                    attempt,
                    stage,
                    partition,
                    worker,
                    inputs: self.inputs(stage),
                });
                self.running.insert(attempt, task.clone());
                self.show_progress(stage);
                return Some(Command::Launch(task));
            }
            Action::Cancel { attempt, .. } => {
                return self.running.remove(&attempt).map(Command::Cancel);
            }
            Action::Use {
                stage,
                partition,
                attempt,
                ..
            } => {
                self.use_output(stage, partition, attempt);
                self.show_progress(stage);
            }
            Action::NotDeterministic { stage, partition } if self.has_digests => {
                self.stats
                    .record_nondeterministic(self.job.name(stage), partition);
            }
            // `Commit` needs no work: `Use` has already stored the partition's latest result.
            Action::NotDeterministic { .. } | Action::Commit { .. } => {}
            Action::JobDone => {
                let (stage, partition) = (StageId(self.stages.len() - 1), 0);
                // An action such as `take` runs several jobs and cannot roll back the results of
                // the earlier ones, so all of its jobs must see the same input version.
                if !self.job.pin_input_version(self.input_version(stage)) {
                    self.fail(self.job.error(Failure::Indeterminate { stage, partition }));
                }
                self.outcome.get_or_insert(Ok(()));
            }
            Action::JobFailed(failure) => self.fail(self.job.error(failure)),
        }
        None
    }

    fn show_progress(&self, stage: StageId) {
        let Some(line) = &self.progress else {
            return;
        };
        let outputs = self.stages[stage.0].outputs.iter().flatten();
        let done = match self.job.shuffle(stage) {
            Some(_) => outputs.filter(|output| output.blocks.is_some()).count(),
            None => self.results.len(),
        };
        line.draw(&StageProgress {
            number: stage.0,
            stages: self.stages.len(),
            name: self.job.name(stage),
            done,
            tasks: self.plan[stage.0].tasks,
            running: self.running.len(),
        });
    }

    fn use_output(&mut self, stage: StageId, partition: usize, attempt: AttemptId) {
        let (output, version, updates) = self.pending.remove(&attempt).expect("it has finished");
        match output {
            PendingOutput::Result(block) => drop(self.results.insert(partition, block)),
            PendingOutput::Shuffle(output) => {
                self.stages[stage.0].outputs[partition] = Some(output);
                for child in self.stages[stage.0].children.clone() {
                    self.stages[child].inputs = None;
                }
            }
        }
        // Count accumulator updates once per task, from its first successful attempt. After a
        // rollback the task has read different rows, so the new updates replace the old ones.
        let counted = self.updates.get(&(stage, partition));
        if counted.is_some_and(|(counted, _)| *counted == version) {
            return;
        }
        let deferred = match updates {
            // A stage without parents is never rolled back.
            AccumulatorUpdates::Local(counts) if self.plan[stage.0].parents.is_empty() => {
                counts.apply();
                None
            }
            updates => Some(updates),
        };
        self.updates.insert((stage, partition), (version, deferred));
    }

    /// Fails the job with `error`, unless the job has already ended.
    pub(crate) fn fail(&mut self, error: JobError) {
        self.outcome.get_or_insert(Err(error));
    }

    /// Returns whether the job is still waiting for the outcome of this attempt.
    #[cfg(all(unix, feature = "cluster"))]
    pub(crate) fn is_running(&self, attempt: AttemptId) -> bool {
        self.running.contains_key(&attempt)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.outcome.is_some()
    }

    /// Applies the remaining local accumulator updates. Returns the results, and the encoded
    /// updates for [`Job::apply_updates`].
    pub(crate) fn finish(self) -> (Result<Vec<Block>, JobError>, Vec<Vec<u8>>) {
        let mut encoded = Vec::new();
        for updates in self
            .updates
            .into_values()
            .filter_map(|(_, updates)| updates)
        {
            match updates {
                AccumulatorUpdates::Local(counts) => counts.apply(),
                AccumulatorUpdates::Encoded(bytes) => encoded.push(bytes),
            }
        }
        let outcome = self.outcome.expect("the job is over");
        (
            outcome.map(|()| self.results.into_values().collect()),
            encoded,
        )
    }

    fn shuffle_version(&self, stage: StageId) -> u64 {
        let outputs = self.stages[stage.0].outputs.iter();
        combine_digests(outputs.map(|output| output.as_ref().map_or(0, |output| output.digest)))
    }

    fn input_version(&self, stage: StageId) -> u64 {
        let parents = self.plan[stage.0].parents.iter();
        combine_digests(parents.map(|parent| self.shuffle_version(*parent)))
    }

    fn inputs(&mut self, stage: StageId) -> Arc<TaskInputs<B>> {
        if let Some(inputs) = &self.stages[stage.0].inputs {
            return inputs.clone();
        }
        let (mut shuffles, mut shuffle_versions) = (BTreeMap::new(), HashMap::new());
        for parent in &self.plan[stage.0].parents {
            let shuffle = self
                .job
                .shuffle(*parent)
                .expect("a parent writes a shuffle");
            let outputs = self.stages[parent.0].outputs.iter();
            let blocks = outputs.map(|output| output.as_ref()?.blocks.clone());
            shuffles.insert(shuffle, blocks.collect());
            shuffle_versions.insert(shuffle, self.shuffle_version(*parent));
        }
        let (mut cache_keys, mut versions) = (BTreeMap::new(), HashMap::new());
        for rdd in self.job.datasets(stage) {
            let parents = rdd.dependencies.iter().map(|dependency| match dependency {
                Dependency::Narrow(parent) => versions[&parent.id],
                Dependency::Wide(shuffle) => shuffle_versions[&shuffle.id],
            });
            // A changed shuffle changes the cache key of all its descendants, so stale persisted
            // partitions are never read.
            let version = combine_digests(parents.chain([self.job.context().0, rdd.id.0]));
            versions.insert(rdd.id, version);
            if rdd.level() != StorageLevel::None {
                cache_keys.insert(rdd.id, RddId(version));
            }
        }
        let inputs = Arc::new(TaskInputs {
            shuffles,
            cache_keys,
            version: self.input_version(stage),
        });
        self.stages[stage.0].inputs.insert(inputs).clone()
    }
}
