//! The context: creates datasets and runs their jobs.

use std::any::type_name;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::Row;
use crate::data::{RddId, ShuffleId};
use crate::plan::accumulator::Accumulators;
use crate::plan::closures::Closures;
use crate::plan::deep_drop::DeepDrop;
use crate::plan::job::{Job, JobError};
use crate::plan::lineage::{Dependency, Lineage, MapWork, Shuffle};
use crate::plan::partitioner::PartitionerId;
use crate::plan::rdd::{ComputeFn, Rdd};
use crate::plan::replay::ReplayLog;
use crate::storage::batch::{CowSink, Sink, Target, in_batches, in_slices};
use crate::storage::block::Block;
use crate::storage::task::{Halt, TaskContext};

/// Runs jobs. Implemented by executors.
pub trait Runner: Send + Sync {
    /// Runs a job, and returns the output of each partition of its last stage, in order.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError>;

    /// Drops a shuffle that can no longer be read.
    fn forget_shuffle(&self, shuffle: ShuffleId);

    /// Drops the partitions of a dataset that is no longer persisted.
    fn unpersist(&self, rdd: RddId);

    /// Like [`Self::forget_shuffle`], for executors that serve several contexts.
    fn remove_shuffle(&self, _context: ContextId, shuffle: ShuffleId) {
        self.forget_shuffle(shuffle);
    }

    /// Like [`Self::unpersist`], for executors that serve several contexts.
    fn remove_dataset(&self, _context: ContextId, rdd: RddId) {
        self.unpersist(rdd);
    }

    /// Returns whether jobs run on `Processes`. If so, the context records the values that the
    /// driver must send to its workers. A runner that wraps another runner must forward this call.
    fn uses_worker_processes(&self) -> bool {
        false
    }
}

/// Identifies a context within its process. Dataset and shuffle IDs start at 0 in each context, so
/// executors include the context ID in the keys of stored blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ContextId(pub(crate) u64);

/// The entry point for creating datasets and running their jobs, like Spark's `SparkContext`.
/// Datasets of different contexts cannot be combined.
///
/// ```
/// let context = rdd::Context::local(2)?;
/// # let directory = tempfile::tempdir()?;
/// # let (log, output) = (directory.path().join("app.log"), directory.path().join("errors"));
/// std::fs::write(&log, "INFO started\nERROR disk full\n")?;
///
/// let errors = context.text_file(&log, 2).filter(|line| line.starts_with("ERROR"));
/// errors.save_as_text_file(&output)?;
/// assert_eq!(context.text_file(&output, 1).collect()?, ["ERROR disk full"]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Context(Arc<Inner>);

struct Inner {
    id: ContextId,
    closures: Closures,
    runner: Arc<dyn Runner>,
    replay_log: Option<Arc<dyn ReplayLog>>,
    accumulators: Accumulators,
    parallelism: usize,
    rdds: AtomicU64,
    shuffles: AtomicU64,
    shows_progress: AtomicBool,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("parallelism", &self.0.parallelism)
            .finish_non_exhaustive()
    }
}

impl Context {
    /// Creates a context whose jobs are run by `runner`; `parallelism` is the default number of
    /// partitions.
    ///
    /// # Panics
    ///
    /// If `parallelism` is 0.
    pub fn new(runner: Arc<dyn Runner>, parallelism: usize) -> Self {
        #[cfg(feature = "processes")]
        if runner.uses_worker_processes() {
            let log = Arc::new(crate::plan::value_log::RecordedValues::default());
            return Self::with_replay_log(runner, parallelism, Some(log));
        }
        Self::with_replay_log(runner, parallelism, None)
    }

    /// Sets whether later jobs show their stage and its tasks in a line on standard error, such as
    /// `stage 1/2 map [1]: 5/16 tasks, 2 running`. Nothing is shown unless that is a terminal.
    pub fn show_progress(&self, shows: bool) {
        self.0.shows_progress.store(shows, Ordering::Relaxed);
    }

    pub(crate) fn shows_progress(&self) -> bool {
        self.0.shows_progress.load(Ordering::Relaxed)
    }

    /// Fails on `Processes`, whose workers build only one job and learn no results.
    pub(crate) fn check_runs_any_job(&self, operation: &str) -> Result<(), JobError> {
        if !self.runner().uses_worker_processes() {
            return Ok(());
        }
        Err(JobError::Executor {
            message: format!(
                "Processes runs only the job of serve_if_worker, and {operation} needs another: \
                 use threads or a cluster, or collect the rows first"
            ),
        })
    }

    pub(crate) fn with_replay_log(
        runner: Arc<dyn Runner>,
        parallelism: usize,
        replay_log: Option<Arc<dyn ReplayLog>>,
    ) -> Self {
        static NEXT_CONTEXT_ID: AtomicU64 = AtomicU64::new(0);
        assert!(parallelism > 0, "a dataset has at least one partition");
        Self(Arc::new(Inner {
            id: ContextId(NEXT_CONTEXT_ID.fetch_add(1, Ordering::Relaxed)),
            closures: Closures::default(),
            runner,
            replay_log,
            accumulators: Accumulators::default(),
            parallelism,
            rdds: AtomicU64::new(0),
            shuffles: AtomicU64::new(0),
            shows_progress: AtomicBool::new(false),
        }))
    }

    /// Returns the default number of partitions.
    pub fn parallelism(&self) -> usize {
        self.0.parallelism
    }

    /// Creates a dataset of these values, split into `partitions` parts of about the same size.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    #[track_caller]
    pub fn parallelize<T: Row>(
        &self,
        values: impl IntoIterator<Item = T>,
        partitions: usize,
    ) -> Rdd<T> {
        assert!(partitions > 0, "a dataset has at least one partition");
        // Consume the iterator in workers too, because the rest of the program may depend on its
        // side effects.
        let values: Vec<T> = values.into_iter().collect();
        let values = self.send_all(values);
        self.stored_rdd(
            "parallelize",
            partitions,
            vec![],
            None,
            move |partition, task, sink| {
                let bound = |i: usize| i * values.len() / partitions;
                let values = &values[bound(partition)..bound(partition + 1)];
                in_slices(values, task, &mut |batch| sink(batch.into()))
            },
        )
    }

    /// Creates a dataset whose partition `p` contains the items of `make(p)`. `make` may run
    /// several times, so it must return the same values each time.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    #[track_caller]
    pub fn generate<T: Row, I: IntoIterator<Item = T>>(
        &self,
        partitions: usize,
        make: impl Fn(usize) -> I + Send + Sync + 'static,
    ) -> Rdd<T> {
        self.admit(&make);
        assert!(partitions > 0, "a dataset has at least one partition");
        self.rdd(
            "generate",
            partitions,
            vec![],
            None,
            move |partition, task, sink| in_batches(make(partition), task, sink),
        )
    }

    /// Concatenates the partitions of all `datasets`, in order. If `datasets` is empty, the result
    /// has one empty partition.
    ///
    /// # Panics
    ///
    /// If a dataset belongs to a different context.
    pub fn union<T: Row>(&self, datasets: impl IntoIterator<Item = Rdd<T>>) -> Rdd<T> {
        let (mut parents, mut dependencies, mut count) = (Vec::new(), Vec::new(), 0usize);
        let mut ends = Vec::new();
        for parent in datasets {
            assert!(
                self.is_same(&parent.context),
                "datasets of two contexts cannot be combined"
            );
            dependencies.push(Dependency::Narrow(parent.lineage.clone()));
            count += parent.num_partitions();
            ends.push(count);
            parents.push(parent);
        }
        self.rdd(
            "union",
            count.max(1),
            dependencies,
            None,
            move |p, task, sink| match parents.as_slice() {
                [] => Ok(()),
                // Fast path for chained unions, where most partitions belong to the first parent.
                [first, ..] if p < first.num_partitions() => first.partition(p, task, sink),
                _ => {
                    let i = ends.partition_point(|end| *end <= p);
                    parents[i].partition(p - ends[i - 1], task, sink)
                }
            },
        )
    }

    pub(crate) fn id(&self) -> ContextId {
        self.0.id
    }

    /// Returns the number of datasets created so far, which is also the next dataset's ID.
    pub(crate) fn dataset_count(&self) -> u64 {
        self.0.rdds.load(Ordering::Relaxed)
    }

    pub(crate) fn closures(&self) -> &Closures {
        &self.0.closures
    }

    pub(crate) fn runner(&self) -> &Arc<dyn Runner> {
        &self.0.runner
    }

    pub(crate) fn replay_log(&self) -> Option<&dyn ReplayLog> {
        self.0.replay_log.as_deref()
    }

    pub(crate) fn accumulators(&self) -> &Accumulators {
        &self.0.accumulators
    }

    pub(crate) fn rdd<T: Row>(
        &self,
        operator: &'static str,
        partitions: usize,
        dependencies: Vec<Dependency>,
        partitioner: Option<PartitionerId>,
        compute: impl Fn(usize, &TaskContext<'_>, Sink<'_, T>) -> Result<(), Halt>
        + Send
        + Sync
        + 'static,
    ) -> Rdd<T> {
        self.boxed_rdd(
            operator,
            partitions,
            dependencies,
            partitioner,
            Box::new(compute),
        )
    }

    /// Like [`Self::rdd`], but for elements that are already stored. They are cloned only if the
    /// next operator needs to own them.
    pub(crate) fn stored_rdd<T: Row>(
        &self,
        operator: &'static str,
        partitions: usize,
        dependencies: Vec<Dependency>,
        partitioner: Option<PartitionerId>,
        read: impl Fn(usize, &TaskContext<'_>, CowSink<'_, T>) -> Result<(), Halt>
        + Send
        + Sync
        + 'static,
    ) -> Rdd<T> {
        let read = Arc::new(DeepDrop::new(read));
        let shared = read.clone();
        let mut rdd = self.rdd(
            operator,
            partitions,
            dependencies,
            partitioner,
            move |p, task, sink| read.get()(p, task, &mut |batch| sink(batch.into_owned())),
        );
        rdd.compute_ref = Some(Arc::new(move |p, task, sink| shared.get()(p, task, sink)));
        rdd
    }

    /// Like [`Self::rdd`], for an operator that can also pass its elements one by one.
    pub(crate) fn unbatched_rdd<T: Row>(
        &self,
        operator: &'static str,
        partitions: usize,
        dependencies: Vec<Dependency>,
        partitioner: Option<PartitionerId>,
        compute: impl Fn(usize, &TaskContext<'_>, Target<'_, T>) -> Result<(), Halt>
        + Send
        + Sync
        + 'static,
    ) -> Rdd<T> {
        let compute = Arc::new(DeepDrop::new(compute));
        let shared = compute.clone();
        let mut rdd = self.rdd(
            operator,
            partitions,
            dependencies,
            partitioner,
            move |p, task, sink| compute.get()(p, task, Target::Batches(sink)),
        );
        if T::ALLOCATES {
            rdd.compute_each = Some(Arc::new(move |p, task, sink| {
                shared.get()(p, task, Target::Elements(sink))
            }));
        }
        rdd
    }

    /// The part of [`Self::rdd`] that is compiled once per element type instead of per closure.
    fn boxed_rdd<T: Row>(
        &self,
        operator: &'static str,
        partitions: usize,
        dependencies: Vec<Dependency>,
        partitioner: Option<PartitionerId>,
        compute: Box<ComputeFn<T>>,
    ) -> Rdd<T> {
        let compute = DeepDrop::new(compute);
        let lineage = Arc::new(Lineage {
            stack_bytes: stack_bytes(&dependencies, size_of::<T>()),
            read_persisted: OnceLock::new(),
            verdict: OnceLock::new(),
            id: RddId(self.0.rdds.fetch_add(1, Ordering::Relaxed)),
            operator,
            element: type_name::<T>(),
            partitions,
            dependencies,
            partitioner,
            level: AtomicU8::new(0),
            copies: AtomicU8::new(1),
            name: Mutex::new(None),
        });
        Rdd {
            context: self.clone(),
            lineage,
            compute: Arc::new(move |p, task, sink| compute.get()(p, task, sink)),
            compute_ref: None,
            compute_each: None,
            unpartitioned: None,
            trusts_closures: false,
        }
    }

    pub(crate) fn shuffle(
        &self,
        parent: Arc<Lineage>,
        reduces: usize,
        map: MapWork,
    ) -> Arc<Shuffle> {
        let id = ShuffleId(self.0.shuffles.fetch_add(1, Ordering::Relaxed));
        Arc::new(Shuffle {
            id,
            parent,
            reduces,
            map,
            context: self.id(),
            runner: Arc::downgrade(&self.0.runner),
        })
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Estimates the stack needed by a chain of narrow operators, which call each other. The constants
/// allow for unoptimized builds.
fn stack_bytes(dependencies: &[Dependency], element_bytes: usize) -> usize {
    let parents = dependencies.iter().map(|dependency| match dependency {
        Dependency::Narrow(parent) => parent.stack_bytes,
        Dependency::Wide(_) => 0,
    });
    parents
        .max()
        .unwrap_or(0)
        .saturating_add((8 << 10) + 32 * element_bytes)
}
