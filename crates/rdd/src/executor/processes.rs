//! An executor that runs workers as local processes, for testing fault tolerance. Each worker is an
//! instance of the same binary. It rebuilds the lineage using values that the driver sends, so a
//! task can be identified by its stage and partition numbers.
//!
//! Shuffle blocks are files in the directory of the worker that wrote them. Other workers read
//! these files directly.

mod copies;
mod driver;
mod map_file;
mod reports;
mod wire;
mod worker;

use std::io;

use crate::data::{RddId, ShuffleId};
use crate::executor::{ExecutorStats, Faults, NotDeterministic, RunCounters, SpillDirectory};
use crate::plan::context::Runner;
use crate::plan::job::{Job, JobError};
use crate::scheduler::Limits;
use crate::storage::block::Block;
pub use worker::serve_if_worker;

/// Options of [`Processes`].
#[derive(Clone, Debug)]
pub struct ProcessOptions {
    /// Number of processes; each runs one task at a time.
    pub workers: u32,
    /// Retry limits, and thresholds for speculative tasks.
    pub limits: Limits,
    /// Each worker's memory budget for persisted partitions and task buffers, in bytes.
    pub memory_bytes: usize,
    /// The size in bytes at which a task's hash table for combining values spills to disk.
    pub table_bytes: usize,
    /// Seed for the choice between equally suitable workers.
    pub seed: u64,
    /// Faults to inject.
    pub faults: Faults,
}

impl Default for ProcessOptions {
    /// Returns options for 2 workers, each with a 1 GiB memory budget and a 256 MiB table limit. No
    /// faults are injected.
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
/// single job; any other job is rejected. A save or a sort across partitions therefore fails at
/// once.
///
/// ```standalone_crate
/// use std::sync::Arc;
///
/// use rdd::executor::{ProcessOptions, Processes, serve_if_worker};
/// use rdd::internal::runner::collect_job;
/// use rdd::{Context, Rdd};
///
/// fn squares(context: &Context) -> Rdd<u64> {
///     context.parallelize(1..=3u64, 2).map(|n| n * n)
/// }
///
/// // In a worker process, this runs tasks and never returns.
/// serve_if_worker(|context| collect_job(&squares(context)));
///
/// let context = Context::new(Arc::new(Processes::new(ProcessOptions::default())?), 2);
/// assert_eq!(squares(&context).collect()?, [1, 4, 9]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Processes {
    options: ProcessOptions,
    stats: ExecutorStats,
    directory: SpillDirectory,
}

impl Processes {
    /// Creates an executor and its directory for blocks.
    ///
    /// # Errors
    ///
    /// If the directory cannot be created.
    pub fn new(options: ProcessOptions) -> io::Result<Self> {
        Ok(Self {
            options,
            stats: ExecutorStats::default(),
            directory: SpillDirectory::create(&std::env::temp_dir())?,
        })
    }

    /// Returns the counters accumulated since the executor was created.
    pub fn counters(&self) -> RunCounters {
        self.stats.counters()
    }

    /// Returns the list of outputs that changed when they were recomputed. Everything derived from
    /// the original output was recomputed too.
    pub fn not_deterministic(&self) -> Vec<NotDeterministic> {
        self.stats.not_deterministic()
    }
}

impl Runner for Processes {
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError> {
        driver::run(self, job)
    }

    fn forget_shuffle(&self, _: ShuffleId) {}

    fn unpersist(&self, _: RddId) {}

    fn uses_worker_processes(&self) -> bool {
        true
    }
}
