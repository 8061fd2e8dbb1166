//! A runtime with stateless workers. Each step of a task is persisted before its output becomes
//! visible, so any worker can run the next step, at the cost of one storage write per step.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread;
use std::time::{Duration, Instant};

use chandy_lamport::Storage;

use super::activity::Activity;
use super::any_storage::AnyStorage;
use super::durable_savepoint::write_savepoint;
use super::durable_task::{DurableTask, Link};
use super::steps;
use super::stopper::{Ended, Stopper};
use super::storage_link::StorageLink;
use super::watchdog::{call_limit, watch, watch_all};
use crate::error::restore_error::RestoreError;
use crate::restore::recovery;
use crate::{Job, TaskError, Time};

/// A runtime with stateless workers. Every state change is persisted before its results are passed
/// downstream. It illustrates a design. For production, use [`Continuous`](crate::Continuous).
#[derive(Clone, Debug)]
pub struct Durable {
    workers: usize,
}

/// The result of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DurableReport {
    /// How the run ended.
    pub ended: Ended,
    /// Whether the run resumed from data of an earlier run.
    pub restored: bool,
    /// Number of steps written.
    pub steps: u64,
    /// The total size of the written steps in bytes.
    pub bytes: u64,
}

impl Durable {
    /// Creates a runtime with `workers` worker threads. A value of 0 is treated as 1.
    #[must_use]
    pub fn new(workers: usize) -> Self {
        let workers = workers.max(1);
        Self { workers }
    }

    /// Runs a job until it finishes or is stopped, resuming from any steps in `storage`. Each
    /// worker uses a clone of `storage`, so all clones must access the same data.
    ///
    /// # Errors
    ///
    /// Fails if a task or the storage fails, or a function hangs. Also fails if the storage does
    /// not outlive the process, or if it holds steps or snapshots of a different job. No data is
    /// lost, because the next run resumes from the last persisted steps.
    ///
    /// # Panics
    ///
    /// Panics if the job has a cycle.
    pub fn run<S>(
        &self,
        job: &Job,
        mut storage: S,
        stopper: &Stopper,
    ) -> Result<DurableReport, TaskError>
    where
        S: Storage + Clone + Send,
        S::Error: std::fmt::Display,
    {
        let mut storages = vec![storage.clone(); self.workers];
        let storages = storages.iter_mut().map(AnyStorage::new).collect();
        self.run_erased(job, AnyStorage::new(&mut storage), storages, stopper)
    }

    /// The non-generic part of `run`. `storages` holds one storage handle per worker.
    fn run_erased(
        &self,
        job: &Job,
        mut storage: AnyStorage<'_>,
        mut storages: Vec<AnyStorage<'_>>,
        stopper: &Stopper,
    ) -> Result<DurableReport, TaskError> {
        assert!(!job.has_cycle(), "Durable does not support cycles");
        if !storage.is_lasting() {
            return Err(RestoreError::Fleeting.into());
        }
        let job = &Arc::new(job.for_run());
        let _lock = storage.lock_for_job().map_err(recovery::storage_error)?;
        let (found, unneeded) = steps::find(job, &storage)?;
        let restored = found.iter().any(|steps| !steps.is_empty());
        let links = Link::rebuild_all(job, &found)?;
        let tasks = found.iter().enumerate();
        let tasks: Vec<_> = tasks
            .map(|(task, steps)| Ok(Mutex::new(DurableTask::new(job, task, steps)?)))
            .collect::<Result<_, TaskError>>()?;
        // The storage and the outputs are modified only after every task has accepted its state.
        for name in unneeded {
            storage.delete(&name).map_err(recovery::storage_error)?;
        }
        for task in &tasks {
            lock(task).restore_outputs()?;
        }
        let run = Arc::new(Run {
            job: job.clone(),
            tasks,
            links,
            stopper: stopper.clone(),
            failed: AtomicBool::new(false),
            started_at: Instant::now(),
        });
        let results = run.run_workers(&mut storages);
        let mut report = DurableReport {
            ended: Ended::Finished,
            restored,
            steps: 0,
            bytes: 0,
        };
        for result in results {
            if result? == Ended::Stopped {
                report.ended = Ended::Stopped;
            }
        }
        if let Some(name) = stopper.savepoint().filter(|_| !stopper.is_stopped()) {
            run.watch_drain(&mut storage)?;
            write_savepoint(job, &run.tasks, &mut storage, name)?;
        }
        for durable_task in &run.tasks {
            let written = lock(durable_task).written_steps_and_bytes();
            report.steps += written.0;
            report.bytes += written.1;
        }
        Ok(report)
    }
}

struct Run {
    job: Arc<Job>,
    tasks: Vec<Mutex<DurableTask>>,
    links: Vec<Mutex<Link>>,
    stopper: Stopper,
    failed: AtomicBool,
    started_at: Instant,
}

impl Run {
    /// Runs a worker for each storage. When one fails or hangs, the others stop.
    fn run_workers(
        self: &Arc<Self>,
        storages: &mut [AnyStorage<'_>],
    ) -> Vec<Result<Ended, TaskError>> {
        let results = thread::scope(|scope| {
            let mut guards = Vec::new();
            let mut works = Vec::new();
            for (index, storage) in storages.iter_mut().enumerate() {
                let (storage, guard) = StorageLink::open(scope, storage);
                guards.push(guard);
                let run = self.clone();
                works.push(move |activity: &Activity| {
                    run.work(index, &storage, activity)
                        .inspect_err(|_| run.fail())
                });
            }
            watch_all(
                "worker",
                works,
                |_| call_limit(&self.stopper),
                |_| self.fail(),
            )
        });
        let results = results.into_iter();
        Vec::from_iter(results.map(|result| result.map_err(|lost| lost.into_error(&self.job))?))
    }

    fn fail(&self) {
        self.failed.store(true, Ordering::Release);
    }

    /// Runs steps of any task that no other worker has locked, until the job ends.
    fn work(
        &self,
        worker_index: usize,
        storage: &StorageLink,
        activity: &Activity,
    ) -> Result<Ended, TaskError> {
        let mut next = worker_index;
        loop {
            let (mut progressed, mut finished) = (false, true);
            for _ in 0..self.tasks.len() {
                let must_stop = self.stopper.is_stopped() || self.stopper.savepoint().is_some();
                if must_stop || self.failed.load(Ordering::Acquire) {
                    return Ok(Ended::Stopped);
                }
                next = (next + 1) % self.tasks.len();
                let mut durable_task = match self.tasks[next].try_lock() {
                    Ok(durable_task) => durable_task,
                    Err(TryLockError::WouldBlock) => {
                        finished = false;
                        continue;
                    }
                    Err(TryLockError::Poisoned(_)) => return Err(TaskError::Panicked),
                };
                // A failed step may have consumed records, and a further one would store their
                // loss. So the flag is set and checked while the task is locked.
                if self.failed.load(Ordering::Acquire) {
                    return Ok(Ended::Stopped);
                }
                let step = durable_task.step(self.now(), &self.links, storage, activity);
                progressed |= step.inspect_err(|_| self.fail())?;
                finished &= durable_task.is_finished();
            }
            if finished {
                return Ok(Ended::Finished);
            }
            if !progressed {
                thread::sleep(IDLE_SLEEP);
            }
        }
    }

    fn watch_drain(self: &Arc<Self>, storage: &mut AnyStorage<'_>) -> Result<(), TaskError> {
        let result = thread::scope(|scope| {
            let (storage, _guard) = StorageLink::open(scope, storage);
            let run = self.clone();
            let drain = move |activity: &Activity| run.drain(&storage, activity);
            watch("worker", || call_limit(&self.stopper), drain)
        });
        result.map_err(|lost| lost.into_error(&self.job))?
    }

    /// Empties all channels, once the workers have ended.
    fn drain(&self, storage: &StorageLink, activity: &Activity) -> Result<(), TaskError> {
        loop {
            let mut progressed = false;
            for task in &self.tasks {
                progressed |= lock(task).drain(self.now(), &self.links, storage, activity)?;
            }
            if !progressed {
                return Ok(());
            }
        }
    }

    fn now(&self) -> Time {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning can be ignored, because a panic ends the job.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const IDLE_SLEEP: Duration = Duration::from_micros(100);
