//! Plans the stages that an action needs, and defines the work of each task. Scheduling the tasks
//! is left to executors.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, Location, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Scope, ScopedJoinHandle};

use crate::Row;
use crate::data::{RddId, ShuffleId};
use crate::plan::accumulator::{TaskUpdates, capture_updates};
use crate::plan::context::{Context, ContextId};
use crate::plan::lineage::{Dependency, Lineage, Shuffle};
use crate::plan::persisted_updates::PersistedUpdates;
use crate::plan::rdd::Rdd;
use crate::scheduler::{Failure, StageId, StagePlan};
use crate::storage::block::Block;
use crate::storage::output::Output;
use crate::storage::shared::SharedValues;
use crate::storage::task::{Halt, TaskContext, TaskEnv, TaskError};

/// The stages of one action. There is a map stage for each shuffle in the lineage, followed by the
/// result stage.
pub struct Job {
    stages: Vec<Stage>,
    last: Arc<Lineage>,
    fingerprint: u64,
    context: Context,
    /// Identifies the action. This is the source location that created the job or, for
    /// [`Rdd::job`], the name of the result type.
    action: String,
    /// The version of the shuffles that the result stage reads, shared by the jobs of one action.
    input_version: Option<Arc<OnceLock<u64>>>,
    persisted_updates: PersistedUpdates,
    shared: SharedValues,
    /// For a job of [`Context::drive`], the encoded argument from which a worker builds it.
    argument: Option<Vec<u8>>,
}

struct Stage {
    name: String,
    tasks: usize,
    parents: Vec<StageId>,
    work: Work,
}

enum Work {
    Shuffle(Arc<Shuffle>),
    Result(Box<ResultWork>),
}

pub(crate) type ResultWork = dyn Fn(usize, &TaskContext<'_>) -> Result<Output, Halt> + Send + Sync;

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let stages = self.stages.iter().map(|s| (&s.name, s.tasks, &s.parents));
        f.debug_list().entries(stages).finish()
    }
}

/// Why a job failed.
#[derive(
    Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, crate::Row, thiserror::Error,
)]
pub enum JobError {
    /// A task reached the maximum number of failures.
    #[error("stage {stage} ({name}), partition {partition}, attempt {attempt}: {message}")]
    Task {
        /// The stage's number in the job.
        stage: usize,
        /// The name of the stage's last operator.
        name: String,
        /// The task's partition.
        partition: usize,
        /// Number of failures of this task, including this one.
        attempt: u32,
        /// The task's error.
        message: String,
    },
    /// A recomputed block differs from the original, and results based on the original were already
    /// returned.
    #[error(
        "stage {stage} ({name}), partition {partition} returned a different result when recomputed"
    )]
    Indeterminate {
        /// The stage's number in the job.
        stage: usize,
        /// The name of the stage's last operator.
        name: String,
        /// The partition whose block differs.
        partition: usize,
    },
    /// All workers are lost.
    #[error("no worker is left")]
    NoWorkers,
    /// A stage lost its inputs too often.
    #[error("stage {stage} ({name}) lost its inputs {times} times")]
    FetchFailures {
        /// The stage's number in the job.
        stage: usize,
        /// The name of the stage's last operator.
        name: String,
        /// How often the stage's inputs were lost.
        times: u32,
    },
    /// A checkpoint cannot be written or read.
    #[error("checkpoint {name}: {message}")]
    Checkpoint {
        /// The checkpoint's name.
        name: String,
        /// Why the checkpoint failed.
        message: String,
    },
    /// The executor itself failed.
    #[error("the executor failed: {message}")]
    Executor {
        /// The executor's error message.
        message: String,
    },
    /// Tasks run in other processes, and the program has passed a closure that captures a value.
    #[error(
        "the closure at {location} captures a value or is a function pointer, which would be \
         another in each worker process: pass values by Rdd::with, as in \
         rdd.with(&limit).filter(|limit, row| ..)"
    )]
    Capture {
        /// The file, line and column of the operator's call.
        location: String,
    },
    /// All tasks have succeeded, but the input has too many bad rows.
    #[error("{name}: {message}")]
    Input {
        /// The name of the operator that reads the input.
        name: String,
        /// What is wrong with it.
        message: String,
    },
}

impl Job {
    /// Creates a job that calls `result` for each partition of `rdd`.
    #[track_caller]
    pub(crate) fn new<T: Row>(rdd: &Rdd<T>, result: Box<ResultWork>) -> Self {
        Self::of_lineage(rdd.lineage(), rdd.context(), result)
    }

    #[track_caller]
    fn of_lineage(last: &Arc<Lineage>, context: &Context, result: Box<ResultWork>) -> Self {
        let mut stages: Vec<Stage> = Vec::new();
        let mut numbers: BTreeMap<ShuffleId, StageId> = BTreeMap::new();
        // `ancestry` lists parents first, so a shuffle's parent stages are numbered before its own
        // stage.
        for rdd in last.ancestry() {
            for dependency in &rdd.dependencies {
                // Narrow dependencies are pipelined within a stage. Only a shuffle ends a stage.
                let Dependency::Wide(shuffle) = dependency else {
                    continue;
                };
                if numbers.contains_key(&shuffle.id) {
                    continue;
                }
                let parents = parent_shuffles(&shuffle.parent)
                    .iter()
                    .map(|id| numbers[id])
                    .collect();
                numbers.insert(shuffle.id, StageId(stages.len()));
                let (name, tasks) = (shuffle.parent.label(), shuffle.maps());
                stages.push(Stage {
                    name,
                    tasks,
                    parents,
                    work: Work::Shuffle(shuffle.clone()),
                });
            }
        }
        let parents = parent_shuffles(last).iter().map(|id| numbers[id]).collect();
        stages.push(Stage {
            name: last.label(),
            tasks: last.partitions,
            parents,
            work: Work::Result(result),
        });
        Self {
            stages,
            last: last.clone(),
            fingerprint: last.fingerprint(),
            context: context.clone(),
            action: Location::caller().to_string(),
            input_version: None,
            persisted_updates: PersistedUpdates::default(),
            shared: SharedValues::default(),
            argument: None,
        }
    }

    pub(crate) fn with_argument(mut self, argument: Vec<u8>) -> Self {
        self.argument = Some(argument);
        self
    }

    pub(crate) fn argument(&self) -> Option<&[u8]> {
        self.argument.as_deref()
    }

    /// Names the closure of the action. Its type is the same in all processes of one binary.
    pub(crate) fn with_action(mut self, closure: std::any::TypeId) -> Self {
        self.action = format!("{closure:?}");
        self
    }

    /// Makes the job fail if it reads different shuffle contents than an earlier job that shares
    /// `version`. This is needed because the earlier job's results cannot be rolled back.
    pub(crate) fn with_input_version(mut self, version: &Arc<OnceLock<u64>>) -> Self {
        self.input_version = Some(version.clone());
        self
    }

    /// Returns the context of the job's datasets and shuffles.
    pub(crate) fn context(&self) -> ContextId {
        self.context.id()
    }

    /// Returns the stage plans for the scheduler. No outputs are marked as available yet.
    pub fn plan(&self) -> Vec<StagePlan> {
        self.stages
            .iter()
            .map(|stage| StagePlan::new(stage.tasks, stage.parents.clone()))
            .collect()
    }

    /// Returns the lineage's fingerprint. A worker that rebuilt the lineage must get the same one.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Returns the shuffle that a stage writes, or `None` for the result stage.
    ///
    /// # Panics
    ///
    /// If the job has no such stage.
    pub fn shuffle(&self, stage: StageId) -> Option<ShuffleId> {
        match &self.stages[stage.0].work {
            Work::Shuffle(shuffle) => Some(shuffle.id),
            Work::Result(_) => None,
        }
    }

    /// Returns the number of partitions that a shuffle of this job produces.
    pub fn reduces(&self, shuffle: ShuffleId) -> Option<usize> {
        self.stages.iter().find_map(|stage| match &stage.work {
            Work::Shuffle(other) if other.id == shuffle => Some(other.reduces),
            _ => None,
        })
    }

    /// Returns the stage that writes a shuffle.
    pub fn stage_of(&self, shuffle: ShuffleId) -> Option<StageId> {
        (0..self.stages.len())
            .map(StageId)
            .find(|stage| self.shuffle(*stage) == Some(shuffle))
    }

    /// Returns the name of a stage's last operator.
    ///
    /// # Panics
    ///
    /// If the job has no such stage.
    pub(crate) fn name(&self, stage: StageId) -> &str {
        &self.stages[stage.0].name
    }

    /// Returns whether each task `p` of the stage reads only partition `p` of its input shuffles.
    /// This is not the case after `union` or `coalesce`, for example.
    ///
    /// # Panics
    ///
    /// If the job has no such stage.
    pub fn reads_own_partition(&self, stage: StageId) -> bool {
        let stage = &self.stages[stage.0];
        let datasets = datasets_of_stage(self.last_dataset(stage));
        let mut dependencies = datasets.iter().flat_map(|rdd| &rdd.dependencies);
        let has_other_blocks = dependencies.any(
            |dependency| matches!(dependency, Dependency::Wide(it) if it.reduces != stage.tasks),
        );
        datasets.iter().all(|rdd| rdd.partitions == stage.tasks) && !has_other_blocks
    }

    fn last_dataset<'a>(&'a self, stage: &'a Stage) -> &'a Arc<Lineage> {
        match &stage.work {
            Work::Shuffle(shuffle) => &shuffle.parent,
            Work::Result(_) => &self.last,
        }
    }

    /// Applies the accumulator updates of a task that ran in another process. `counts` is the
    /// output of [`TaskUpdates::encode`]. Executors must call this once per task.
    /// It fails if the bytes are damaged, or the other process created different accumulators.
    #[cfg(any(feature = "processes", all(unix, feature = "cluster")))]
    pub(crate) fn apply_updates(
        &self,
        counts: &[u8],
    ) -> Result<(), crate::storage::block::BlockError> {
        let totals = self.context.accumulators();
        let updates = self.persisted_updates.decode(counts, totals)?;
        updates.apply();
        Ok(())
    }

    /// Runs `f` on a thread whose stack is large enough for [`Self::run_task`], regardless of the
    /// number of operators in a stage.
    ///
    /// # Errors
    ///
    /// [`JobError::Executor`] if the thread cannot be started.
    #[cfg(any(feature = "processes", all(unix, feature = "cluster")))]
    pub(crate) fn with_stack<R: Send>(&self, f: impl FnOnce() -> R + Send) -> Result<R, JobError> {
        let result = thread::scope(|scope| self.spawn(scope, f).map(ScopedJoinHandle::join))?;
        Ok(result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }

    pub(crate) fn spawn<'scope, R: Send + 'scope>(
        &self,
        scope: &'scope Scope<'scope, '_>,
        f: impl FnOnce() -> R + Send + 'scope,
    ) -> Result<ScopedJoinHandle<'scope, R>, JobError> {
        // On top of what the operators need, reserve stack for user closures. The size is
        // `RUST_MIN_STACK` if set, and otherwise 8 MiB, as on a main thread.
        let configured = std::env::var("RUST_MIN_STACK")
            .ok()
            .and_then(|text| text.parse().ok());
        let stages = self
            .stages
            .iter()
            .map(|stage| self.last_dataset(stage).stack_bytes);
        let bytes = stages
            .max()
            .unwrap_or(0)
            .saturating_add(configured.unwrap_or(8 << 20));
        let spawned = thread::Builder::new()
            .stack_size(bytes)
            .spawn_scoped(scope, f);
        spawned.map_err(|error| JobError::Executor {
            message: format!(
                "cannot start a thread with a stack of {bytes} bytes ({error}): use fewer \
                 workers, or shorten the lineage with checkpoint or Context::union"
            ),
        })
    }

    /// Converts a scheduler's failure to an error of this job.
    pub fn error(&self, failure: Failure) -> JobError {
        match failure {
            Failure::Task {
                stage,
                partition,
                failures,
                message,
            } => JobError::Task {
                stage: stage.0,
                name: self.name(stage).to_owned(),
                partition,
                attempt: failures,
                message,
            },
            Failure::Fetch { stage, times } => JobError::FetchFailures {
                stage: stage.0,
                name: self.name(stage).to_owned(),
                times,
            },
            Failure::Indeterminate { stage, partition } => JobError::Indeterminate {
                stage: stage.0,
                name: self.name(stage).to_owned(),
                partition,
            },
            Failure::NoWorkers => JobError::NoWorkers,
        }
    }

    /// Runs one task. A map task returns one output per reduce partition, and a result task returns
    /// a single output. A panic in a closure is returned as an error.
    ///
    /// # Errors
    ///
    /// The [`TaskError`] that stopped the task.
    ///
    /// # Panics
    ///
    /// If the job has no such task.
    pub fn run_task(
        &self,
        stage: StageId,
        partition: usize,
        env: &dyn TaskEnv,
    ) -> Result<(Vec<Output>, TaskUpdates), TaskError> {
        self.run_task_on(stage, partition, None, env)
    }

    /// Like [`Self::run_task`]. Tasks with the same `input_version` share their broadcast tables.
    pub(crate) fn run_task_on(
        &self,
        stage: StageId,
        partition: usize,
        input_version: Option<u64>,
        env: &dyn TaskEnv,
    ) -> Result<(Vec<Output>, TaskUpdates), TaskError> {
        let (id, stage) = ((stage, partition), &self.stages[stage.0]);
        assert!(
            partition < stage.tasks,
            "the stage has {} tasks",
            stage.tasks
        );
        let shared = input_version.map(|version| (&self.shared, version));
        let task = TaskContext::new(env, partition).sharing(shared);
        let run = || match &stage.work {
            Work::Shuffle(shuffle) => (shuffle.map)(partition, &task),
            Work::Result(result) => result(partition, &task).map(|output| vec![output]),
        };
        let run = || self.persisted_updates.run_attempt(id, run);
        let (result, counts) = capture_updates(|| catch_unwind(AssertUnwindSafe(run)));
        match result {
            Ok(Ok(outputs)) => Ok((outputs, counts)),
            Ok(Err(Halt::Failed(error))) => Err(error),
            Ok(Err(Halt::LimitReached)) => {
                unreachable!("the operator that stops early handles this")
            }
            Err(panic) => Err(TaskError::Panicked {
                message: panic_text(&*panic),
            }),
        }
    }
}

#[cfg_attr(
    not(feature = "processes"),
    expect(dead_code, reason = "only executors use these")
)]
impl Job {
    /// Returns a string that distinguishes this action from other actions on the same lineage.
    pub(crate) fn action(&self) -> &str {
        &self.action
    }

    pub(crate) fn shows_progress(&self) -> bool {
        self.context.shows_progress()
    }

    /// Returns the datasets that a task of this stage computes, parents first.
    pub(crate) fn datasets(&self, stage: StageId) -> Vec<&Lineage> {
        datasets_of_stage(self.last_dataset(&self.stages[stage.0]))
    }

    /// Records `version` if this is the action's first job. Returns `false` if an earlier job of
    /// the action read a different version.
    pub(crate) fn pin_input_version(&self, version: u64) -> bool {
        let pinned = self.input_version.as_ref();
        pinned.is_none_or(|pinned| *pinned.get_or_init(|| version) == version)
    }

    /// Runs this job on the executor of its context.
    pub(crate) fn submit(&self) -> Result<Vec<Block>, JobError> {
        let outputs = self.context.runner().run(self);
        let outputs = outputs.inspect_err(|_| self.end_earlier_run())?;
        for rdd in self.last.ancestry() {
            let verdict = rdd.verdict.get().map(|judge| self.context.on_driver(judge));
            if let Some(message) = verdict.flatten() {
                let name = rdd.label();
                return Err(JobError::Input { name, message });
            }
        }
        Ok(outputs)
    }

    /// Counts what an earlier run of this job has persisted, so that a rerun neither misses nor
    /// repeats its updates.
    pub(crate) fn end_earlier_run(&self) {
        self.persisted_updates.end_run();
    }

    /// Returns the updates that a replica of `partition` must carry.
    pub(crate) fn export_persisted_updates(&self, partition: (RddId, usize)) -> Vec<u8> {
        self.persisted_updates.export(partition)
    }

    /// Takes over the updates that a replica carries. Returns `None` if they are damaged.
    pub(crate) fn import_persisted_updates(
        &self,
        partition: (RddId, usize),
        bytes: &[u8],
    ) -> Option<()> {
        let totals = self.context.accumulators();
        self.persisted_updates.import(partition, bytes, totals)
    }

    pub(crate) fn has_accumulators_of(&self, updates: &TaskUpdates) -> bool {
        self.context.accumulators().contains_all(updates)
    }

    pub(crate) fn take_direct_updates(&self) -> bool {
        self.context.accumulators().take_direct_updates()
    }

    pub(crate) fn closures(&self) -> &crate::plan::closures::Closures {
        self.context.closures()
    }

    pub(crate) fn replay_log(&self) -> Option<&dyn crate::plan::replay::ReplayLog> {
        self.context.replay_log()
    }
}

/// Returns the shuffles that a task of `last` reads directly, that is, the nearest shuffle on each
/// path through its ancestors.
fn parent_shuffles(last: &Arc<Lineage>) -> Vec<ShuffleId> {
    let mut found = Vec::new();
    for rdd in datasets_of_stage(last) {
        for dependency in &rdd.dependencies {
            if let Dependency::Wide(shuffle) = dependency {
                found.push(shuffle.id);
            }
        }
    }
    found.sort();
    found.dedup();
    found
}

/// Returns `last` and the ancestors that are computed in the same task.
pub(crate) fn datasets_of_stage(last: &Lineage) -> Vec<&Lineage> {
    let mut found = BTreeMap::new();
    let mut stack = vec![last];
    while let Some(rdd) = stack.pop() {
        if found.insert(rdd.id, rdd).is_some() {
            continue;
        }
        for dependency in &rdd.dependencies {
            if let Dependency::Narrow(parent) = dependency {
                stack.push(parent);
            }
        }
    }
    found.into_values().collect()
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "(no text)".to_owned())
}
