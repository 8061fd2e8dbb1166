//! An executor within this process, with one thread per worker while a job runs. If jobs share
//! workers, a thread only runs tasks while its job has that worker.

mod driver;
mod job_selection;
mod worker;

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::channel;
use std::sync::{Arc, PoisonError, RwLock};

use crate::block::Block;
use crate::context::{Context, Runner};
use crate::data::{RddId, ShuffleId};
use crate::executor::{ExecutorStats, Faults, NotDeterministic, RunCounters};
use crate::job::{Job, JobError};
use crate::scheduler::{Limits, Sharing, WorkerId};
use crate::store::{BlockStore, StoredBlock};
use driver::Driver;
use job_selection::{JobScheduling, SharedPool};
use worker::Worker;

/// Options of [`Threads`].
#[derive(Clone, Debug)]
pub struct ThreadOptions {
    /// Number of threads; each runs one task at a time.
    pub workers: u32,
    /// Memory budget in bytes for shuffle blocks, persisted partitions and the buffers of tasks,
    /// with the heap data of their elements; the rest goes to disk.
    pub memory_bytes: usize,
    /// Size limit in bytes of each table, sort buffer and shuffle buffer of a task. A third of the
    /// worker's share of `memory_bytes` applies if that is less.
    pub table_bytes: usize,
    /// Directory for temporary files; by default the system's.
    pub folder: Option<PathBuf>,
    /// Whether recomputed outputs are compared with the first ones. This requires encoding all
    /// outputs.
    pub check_determinism: bool,
    /// Retry limits, and thresholds for speculative tasks.
    pub limits: Limits,
    /// Seed for the choice between equally suitable workers.
    pub seed: u64,
    /// Faults to inject.
    pub faults: Faults,
}

impl Default for ThreadOptions {
    /// 2 workers, a budget of 1 GiB, 256 MiB for a table, no faults.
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
#[derive(Debug)]
pub struct Threads {
    options: ThreadOptions,
    // Declared before the directory, so that its files are deleted first.
    shared: Shared,
    stats: ExecutorStats,
    last_worker: AtomicU64,
    /// Set if jobs share workers.
    pool: Option<SharedPool>,
    folder: tempfile::TempDir,
}

#[derive(Debug)]
struct Shared {
    shuffles: RwLock<HashMap<(ShuffleId, usize), MapOutput>>,
    store: BlockStore,
}

#[derive(Debug)]
struct MapOutput {
    worker: WorkerId,
    blocks: Arc<Vec<StoredBlock>>,
}

impl Context {
    /// Creates a context that runs its jobs on this many threads, with the default
    /// [`ThreadOptions`].
    ///
    /// # Errors
    ///
    /// If the directory for temporary files cannot be created.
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
        let mut builder = tempfile::Builder::new();
        let builder = builder.prefix("rdd-");
        let folder = match &options.folder {
            Some(folder) => builder.tempdir_in(folder),
            None => builder.tempdir(),
        }?;
        let store = BlockStore::new(folder.path(), options.memory_bytes);
        let last_worker = AtomicU64::new(u64::from(options.workers));
        let shared = Shared {
            shuffles: RwLock::default(),
            store,
        };
        Ok(Self {
            options,
            shared,
            stats: ExecutorStats::default(),
            last_worker,
            pool: None,
            folder,
        })
    }

    /// Like [`new`](Self::new), but jobs that several threads of the program run at the same time
    /// share the workers: there are never more running tasks than workers, and `sharing` determines
    /// which job is next. Slow tasks get no backups. All jobs must be of one [`Context`] and its
    /// clones, since each context numbers its shuffles from 0.
    ///
    /// # Errors
    ///
    /// The same as for [`new`](Self::new).
    ///
    /// # Panics
    ///
    /// If `workers` is 0.
    pub fn shared(options: ThreadOptions, sharing: Sharing) -> io::Result<Self> {
        let pool = Some(SharedPool::new(sharing, options.workers));
        Ok(Self {
            pool,
            ..Self::new(options)?
        })
    }

    /// Number of jobs that currently [share](Self::shared) the workers.
    pub fn jobs_sharing(&self) -> usize {
        self.pool.as_ref().map_or(0, SharedPool::jobs)
    }

    /// The counters since the start.
    pub fn counts(&self) -> RunCounters {
        self.stats.counts()
    }

    /// Size of the blocks in memory, in bytes.
    pub fn memory_used(&self) -> usize {
        self.shared.store.used()
    }

    /// The directory for temporary files.
    pub fn folder(&self) -> &std::path::Path {
        self.folder.path()
    }

    /// Outputs that differed when they were recomputed. Everything derived from the first version
    /// was recomputed too.
    pub fn not_deterministic(&self) -> Vec<NotDeterministic> {
        self.stats.not_deterministic()
    }
}

impl Runner for Threads {
    fn run(&self, job: &Job) -> Result<Vec<Block>, JobError> {
        let (reports, reported) = channel();
        let scheduler = driver::scheduler(self, job);
        let seat;
        let scheduling = if let Some(pool) = &self.pool {
            seat = pool.submit(scheduler, reports.clone());
            JobScheduling::Shared(&seat)
        } else {
            JobScheduling::alone(scheduler)
        };
        std::thread::scope(|scope| {
            let mut driver = Driver::new(self, job, scheduling);
            for thread in 0..self.options.workers as usize {
                let (tasks, given) = channel();
                let reports = reports.clone();
                let slow = if thread == 0 {
                    self.options.faults.slow_first_worker
                } else {
                    0
                };
                let worker = Worker {
                    threads: self,
                    job,
                    thread,
                    slow,
                };
                job.spawn(scope, move || worker.work(&given, &reports))?;
                driver.threads.push(tasks);
            }
            // Returning drops the senders, which ends the workers.
            driver.drive(&reported)
        })
    }

    fn forget_shuffle(&self, shuffle: ShuffleId) {
        self.shared
            .shuffles
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|(id, _), _| *id != shuffle);
    }

    fn unpersist(&self, rdd: RddId) {
        self.shared.store.unpersist(rdd);
    }
}
