//! The context: creates datasets and runs their jobs.

use std::any::type_name;
use std::ops::Deref;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use crate::accumulator::Accumulators;
use crate::batch::{in_batches, in_slices};
use crate::block::Block;
use crate::data::{Data, RddId, ShuffleId};
use crate::deep_drop::DeepDrop;
use crate::job::{Job, JobError};
use crate::lineage::{Dependency, Lineage, MapWork, Shuffle};
use crate::partitioner::PartitionerId;
use crate::rdd::{Compute, CowSink, Rdd, Sink};
use crate::replay::ReplayLog;
use crate::task::{Halt, TaskContext};

/// Runs jobs. Implemented by executors.
pub trait Runner: Send + Sync {
    /// Runs a job; returns the output of each partition of its last stage, in order.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError>;

    /// Drops a shuffle that can no longer be read.
    fn forget_shuffle(&self, shuffle: ShuffleId);

    /// Drops the partitions of a dataset that is no longer persisted.
    fn unpersist(&self, rdd: RddId);
}

/// Creates datasets. Datasets of different contexts cannot be combined.
#[derive(Clone)]
pub struct Context(Arc<Inner>);

struct Inner {
    runner: Arc<dyn Runner>,
    replay_log: Option<Arc<dyn ReplayLog>>,
    accumulators: Accumulators,
    parallelism: usize,
    rdds: AtomicU64,
    shuffles: AtomicU64,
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
        Self::with_replay_log(runner, parallelism, None)
    }

    pub(crate) fn with_replay_log(
        runner: Arc<dyn Runner>,
        parallelism: usize,
        replay_log: Option<Arc<dyn ReplayLog>>,
    ) -> Self {
        assert!(parallelism > 0, "a dataset has at least one partition");
        Self(Arc::new(Inner {
            runner,
            replay_log,
            accumulators: Accumulators::default(),
            parallelism,
            rdds: AtomicU64::new(0),
            shuffles: AtomicU64::new(0),
        }))
    }

    /// The default number of partitions.
    pub fn parallelism(&self) -> usize {
        self.0.parallelism
    }

    /// Creates a dataset of these values, split into `partitions` parts of about the same size.
    ///
    /// # Panics
    ///
    /// If `partitions` is 0.
    pub fn parallelize<T: Data>(
        &self,
        values: impl IntoIterator<Item = T>,
        partitions: usize,
    ) -> Rdd<T> {
        assert!(partitions > 0, "a dataset has at least one partition");
        // Workers consume the iterator too, since the rest of the program may depend on that.
        let values: Vec<T> = values.into_iter().collect();
        let values = self.values_of_driver(Box::new(|| values));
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
    pub fn generate<T: Data, I: IntoIterator<Item = T>>(
        &self,
        partitions: usize,
        make: impl Fn(usize) -> I + Send + Sync + 'static,
    ) -> Rdd<T> {
        assert!(partitions > 0, "a dataset has at least one partition");
        self.rdd(
            "generate",
            partitions,
            vec![],
            None,
            move |partition, task, sink| in_batches(make(partition), task, sink),
        )
    }

    /// The partitions of all `datasets`, in order; one empty partition if there are none.
    ///
    /// # Panics
    ///
    /// If a dataset is of another context.
    pub fn union<T: Data>(&self, datasets: impl IntoIterator<Item = Rdd<T>>) -> Rdd<T> {
        let (mut parents, mut dependencies, mut count) = (Vec::new(), Vec::new(), 0usize);
        let mut ends = Vec::new();
        for parent in datasets {
            assert!(
                self.is(&parent.context),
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
                // The usual case in a chain of unions.
                [first, ..] if p < first.num_partitions() => first.partition(p, task, sink),
                _ => {
                    let i = ends.partition_point(|end| *end <= p);
                    parents[i].partition(p - ends[i - 1], task, sink)
                }
            },
        )
    }

    /// Creates a value that every task can read.
    pub fn broadcast<T>(&self, value: T) -> Broadcast<T> {
        Broadcast(Arc::new(value))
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

    pub(crate) fn rdd<T: Data>(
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

    /// Like [`Self::rdd`], for elements that exist already: they are only cloned for an operator
    /// that needs ownership.
    pub(crate) fn stored_rdd<T: Data>(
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
        let lent = read.clone();
        let mut rdd = self.rdd(
            operator,
            partitions,
            dependencies,
            partitioner,
            move |p, task, sink| read.get()(p, task, &mut |batch| sink(batch.into_owned())),
        );
        rdd.lend = Some(Arc::new(move |p, task, sink| lent.get()(p, task, sink)));
        rdd
    }

    /// The part of [`Self::rdd`] that is compiled once per element type instead of per closure.
    fn boxed_rdd<T: Data>(
        &self,
        operator: &'static str,
        partitions: usize,
        dependencies: Vec<Dependency>,
        partitioner: Option<PartitionerId>,
        compute: Box<Compute<T>>,
    ) -> Rdd<T> {
        let compute = DeepDrop::new(compute);
        let lineage = Arc::new(Lineage {
            stack_bytes: stack_bytes(&dependencies, size_of::<T>()),
            read_persisted: OnceLock::new(),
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
            lend: None,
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
            runner: Arc::downgrade(&self.0.runner),
        })
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Operators of one task call each other. The constants cover their frames without optimization.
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

/// A value shared by all tasks. Threads of one process share one copy.
#[derive(Debug)]
pub struct Broadcast<T>(Arc<T>);

impl<T> Clone for Broadcast<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Deref for Broadcast<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}
