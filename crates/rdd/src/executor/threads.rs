//! An in-process executor. Each running job has one thread per worker. If jobs share the workers, a
//! thread runs tasks only while its worker is assigned to the thread's job.

mod driver;
mod job_selection;
mod worker;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::channel;

use crate::data::{RddId, ShuffleId};
use crate::executor::{
    ActiveJob, ExecutorStats, Faults, MapOutputTracker, NotDeterministic, RunCounters,
    SpillDirectory,
};
use crate::plan::context::{Context, ContextId, Runner};
use crate::plan::job::{Job, JobError};
use crate::scheduler::{Limits, SchedulingMode};
use crate::storage::block::Block;
use crate::storage::store::{BlockStore, StoredBlock};
use driver::Driver;
use job_selection::{JobScheduling, SharedPool};
use parking_lot::Mutex;
use worker::Worker;

/// Options of [`Threads`].
#[derive(Clone, Debug)]
pub struct ThreadOptions {
    /// Number of threads; each runs one task at a time.
    pub workers: u32,
    /// Memory budget in bytes for shuffle blocks, persisted partitions and task buffers, including
    /// heap data owned by their elements. Data that does not fit spills to disk.
    pub memory_bytes: usize,
    /// Size limit in bytes of each hash table, sort buffer and shuffle buffer of a task. The limit
    /// is capped at a third of the worker's share of `memory_bytes`.
    pub table_bytes: usize,
    /// Directory for temporary files. Defaults to the system's temporary directory.
    pub folder: Option<PathBuf>,
    /// Whether to compare recomputed outputs with the originals, which requires encoding all
    /// outputs. Without this check, everything derived from a damaged output is recomputed too.
    /// [`Faults::lose_worker_at`] also enables the check.
    pub check_determinism: bool,
    /// Retry limits, and thresholds for speculative tasks.
    pub limits: Limits,
    /// Seed for the choice between equally suitable workers.
    pub seed: u64,
    /// Faults to inject.
    pub faults: Faults,
}

impl Default for ThreadOptions {
    /// Returns options for 2 workers, with a 1 GiB memory budget and a 256 MiB table limit. No
    /// faults are injected.
    fn default() -> Self {
        Self {
            workers: 2,
            memory_bytes: 1 << 30,
            table_bytes: 256 << 20,
            folder: None,
            check_determinism: false,
            limits: Limits::default(),
            seed: 0,
            faults: Faults::default(),
        }
    }
}

/// Runs jobs on threads of this process.
///
/// ```
/// use std::sync::Arc;
///
/// use rdd::{Context, ThreadOptions, Threads};
///
/// let options = ThreadOptions { workers: 4, memory_bytes: 64 << 20, ..ThreadOptions::default() };
/// let threads = Arc::new(Threads::new(options)?);
/// let context = Context::new(threads.clone(), 4);
/// assert_eq!(context.parallelize(0..100u32, 4).count()?, 100);
/// assert_eq!(threads.counters().workers_lost, 0);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Threads {
    options: ThreadOptions,
    // `map_outputs` and `store` are declared before `directory`, so that their files are deleted
    // before the directory is.
    map_outputs: MapOutputTracker<MapBlocks>,
    store: BlockStore,
    /// The context, dataset ID and cache key of each persisted dataset version in `store`.
    persisted: Mutex<BTreeSet<(ContextId, RddId, RddId)>>,
    stats: ExecutorStats,
    last_worker: AtomicU64,
    has_injected_loss: AtomicBool,
    /// Set if jobs share workers.
    pool: Option<SharedPool>,
    directory: SpillDirectory,
}

/// The blocks of a map task, by reduce partition.
type MapBlocks = Vec<StoredBlock>;

impl Context {
    /// Creates a context that runs its jobs on this many threads, with the default
    /// [`ThreadOptions`].
    ///
    /// # Errors
    ///
    /// If the directory for temporary files cannot be created.
    ///
    /// # Panics
    ///
    /// If `workers` is 0.
    pub fn local(workers: u32) -> io::Result<Self> {
        let threads = Threads::new(ThreadOptions {
            workers,
            ..ThreadOptions::default()
        })?;
        Ok(Self::new(Arc::new(threads), workers as usize))
    }
}

impl Threads {
    /// Creates an executor and its directory for temporary files. Threads start with each job.
    ///
    /// # Errors
    ///
    /// If the directory cannot be created.
    ///
    /// # Panics
    ///
    /// If `workers` is 0.
    pub fn new(options: ThreadOptions) -> io::Result<Self> {
        assert!(options.workers > 0, "at least one worker is required");
        let directory =
            SpillDirectory::create(&options.folder.clone().unwrap_or_else(std::env::temp_dir))?;
        let store = BlockStore::new(directory.path(), options.memory_bytes);
        let last_worker = AtomicU64::new(u64::from(options.workers));
        Ok(Self {
            options,
            map_outputs: MapOutputTracker::default(),
            store,
            persisted: Mutex::default(),
            stats: ExecutorStats::default(),
            last_worker,
            has_injected_loss: AtomicBool::new(false),
            pool: None,
            directory,
        })
    }

    /// Like [`new`](Self::new), but concurrent jobs share the workers, so there are never more
    /// running tasks than workers. `sharing` determines which job gets the next free worker.
    /// Speculative execution of slow tasks is disabled.
    ///
    /// # Errors
    ///
    /// The same as for [`new`](Self::new).
    ///
    /// # Panics
    ///
    /// If `workers` is 0.
    pub fn shared(options: ThreadOptions, sharing: SchedulingMode) -> io::Result<Self> {
        let pool = Some(SharedPool::new(sharing, options.workers));
        Ok(Self {
            pool,
            ..Self::new(options)?
        })
    }

    /// Returns the number of jobs that currently [share](Self::shared) the workers.
    pub fn jobs_sharing(&self) -> usize {
        self.pool.as_ref().map_or(0, SharedPool::jobs)
    }

    /// Returns the counters accumulated since the executor was created.
    pub fn counters(&self) -> RunCounters {
        self.stats.counters()
    }

    /// Returns the total size of the blocks in memory, in bytes.
    pub fn memory_used(&self) -> usize {
        self.store.used()
    }

    /// Returns the directory for temporary files.
    pub fn temp_directory(&self) -> &std::path::Path {
        self.directory.path()
    }

    /// Returns the list of outputs that changed when they were recomputed. Everything derived from
    /// the original output was recomputed too.
    pub fn not_deterministic(&self) -> Vec<NotDeterministic> {
        self.stats.not_deterministic()
    }

    /// Drops a persisted dataset from `context`, or from all contexts if `context` is `None`.
    fn remove_persisted(&self, context: Option<ContextId>, rdd: RddId) {
        self.persisted.lock().retain(|(owner, id, key)| {
            let matches = *id == rdd && context.is_none_or(|context| context == *owner);
            if matches {
                self.store.unpersist(*key);
            }
            !matches
        });
    }
}

impl Runner for Threads {
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError> {
        let (reports, reported) = channel();
        let active = ActiveJob::new(job, &self.map_outputs, &self.stats);
        let scheduler = active.scheduler(self.options.limits, self.options.seed);
        let membership;
        let scheduling = if let Some(pool) = &self.pool {
            membership = pool.submit(scheduler, reports.clone());
            JobScheduling::Shared(&membership)
        } else {
            JobScheduling::exclusive(scheduler)
        };
        std::thread::scope(|scope| {
            let mut driver = Driver::new(self, active, scheduling);
            for thread in 0..self.options.workers as usize {
                let (tasks, assigned) = channel();
                let reports = reports.clone();
                let slowdown = if thread == 0 {
                    self.options.faults.slow_first_worker
                } else {
                    0
                };
                let worker = Worker {
                    threads: self,
                    job,
                    thread,
                    slowdown,
                };
                job.spawn(scope, move || worker.work(&assigned, &reports))?;
                driver.threads.push(tasks);
            }
            // Returning drops the senders, which ends the workers.
            driver.drive(&reported)
        })
    }

    fn forget_shuffle(&self, shuffle: ShuffleId) {
        self.map_outputs.remove(None, shuffle);
    }

    fn unpersist(&self, rdd: RddId) {
        self.remove_persisted(None, rdd);
    }

    fn remove_shuffle(&self, context: ContextId, shuffle: ShuffleId) {
        self.map_outputs.remove(Some(context), shuffle);
    }

    fn remove_dataset(&self, context: ContextId, rdd: RddId) {
        self.remove_persisted(Some(context), rdd);
    }
}
