//! The worker process: builds the lineage and runs the tasks that the driver sends.

use std::cell::Cell;
use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::wire::{FromWorker, Settings, TaskDescription, ToWorker, receive};
use super::{copies, map_file, reports};
use crate::data::{RddId, ShuffleId};
use crate::executor::remote::TaskReport;
use crate::executor::{buffer_bytes, simulate_straggler};
use crate::plan::context::{Context, Runner};
use crate::plan::job::{Job, JobError};
use crate::plan::value_log::ReceivedValues;
use crate::scheduler::{AttemptId, StageId};
use crate::storage::block::Block;
use crate::storage::output::Output;
use crate::storage::store::BlockStore;
use crate::storage::task::{FetchError, StorageLevel, TaskEnv, TaskError};

/// If this process was started by [`super::Processes`], builds the job, runs its tasks and exits.
/// Otherwise returns immediately.
///
/// `build` must create the same datasets in the same order as the driver, and must not run an
/// action. Inside `build`, [`Rdd::with`](crate::Rdd::with), [`Context::broadcast_value`],
/// [`Context::parallelize`] and [`Context::on_driver`] use the values from the driver's
/// corresponding calls.
pub fn serve_if_worker(build: impl FnOnce(&Context) -> Job) {
    let Some(directory) = std::env::var_os(DIR_VARIABLE) else {
        return;
    };
    if let Ok(Some(ToWorker::Begin(mut settings))) = receive(&mut io::stdin()) {
        let values = ReceivedValues(std::mem::take(&mut settings.values).into());
        let job = build(&Context::with_replay_log(
            Arc::new(RejectingRunner),
            1,
            Some(Arc::new(values)),
        ));
        // The driver sees this worker exit, and replaces it.
        if let Ok(Err(error)) = job.with_stack(|| serve(&job, Path::new(&directory), &settings))
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            log::error!("a worker cannot write to {}: {error}", directory.display());
        }
    }
    std::process::exit(0);
}

pub(super) const DIR_VARIABLE: &str = "RDD_WORKER_FOLDER";

struct Worker<'a> {
    job: &'a Job,
    directory: &'a Path,
    settings: &'a Settings,
    reports: reports::Writer,
    store: BlockStore,
    cancelled: Arc<Mutex<HashSet<u64>>>,
}

fn serve(job: &Job, directory: &Path, settings: &Settings) -> io::Result<()> {
    let worker = Worker {
        job,
        directory,
        settings,
        reports: reports::Writer::open(&settings.reports)?,
        store: BlockStore::new(directory, settings.memory_bytes),
        cancelled: Arc::default(),
    };
    let (sender, tasks) = channel();
    let cancelled = worker.cancelled.clone();
    std::thread::spawn(move || {
        let mut stdin = io::stdin().lock();
        while let Ok(Some(message)) = receive(&mut stdin) {
            match message {
                ToWorker::Begin(_) => {}
                ToWorker::Run(task) => _ = sender.send(task),
                ToWorker::Cancel(attempt) => _ = cancelled.lock().insert(attempt),
            }
        }
        // The driver is gone: exit even if a task is running.
        std::process::exit(0);
    });
    worker.reports.send(&FromWorker::Ready {
        fingerprint: job.fingerprint(),
        action: job.action().to_owned(),
    })?;
    tasks.iter().try_for_each(|task| worker.run(&task))
}

impl Worker<'_> {
    fn run(&self, task: &TaskDescription) -> io::Result<()> {
        self.ensure_directory()?;
        let env = Env {
            worker: self,
            task,
            records: Cell::new(0),
            reported_at: Cell::new(Instant::now()),
            batch_start: Cell::new(Instant::now()),
        };
        let store = |shuffle, outputs: &[Output]| {
            let path = map_file::path(
                self.directory,
                shuffle,
                task.partition,
                AttemptId(task.attempt),
            );
            match self
                .ensure_directory()
                .and_then(|()| map_file::write(&path, outputs))
            {
                Ok(digest) => Ok((path, digest)),
                Err(source) => Err(TaskError::Spill { path, source }),
            }
        };
        let id = (StageId(task.stage), task.partition);
        let outcome = TaskReport::run(self.job, id, task.input_version, &env, store);
        self.reports.send(&FromWorker::Ended {
            attempt: task.attempt,
            records: env.records.get(),
            outcome,
        })
    }

    /// Recreates the worker's directory if it was deleted. The parent directory is not recreated,
    /// because it must remain private to this user.
    fn ensure_directory(&self) -> io::Result<()> {
        match std::fs::create_dir(self.directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }
}

struct Env<'a> {
    worker: &'a Worker<'a>,
    task: &'a TaskDescription,
    records: Cell<u64>,
    reported_at: Cell<Instant>,
    batch_start: Cell<Instant>,
}

impl TaskEnv for Env<'_> {
    fn fetch(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Result<Block, FetchError> {
        let path = self.task.map_files.get(&(shuffle.0, map));
        path.and_then(|path| map_file::read(path, reduce, self.worker.job.reduces(shuffle)?))
            .ok_or(FetchError {
                shuffle,
                map,
                reduce,
                source: None,
            })
    }

    fn cached(&self, rdd: RddId, partition: usize) -> Option<Block> {
        let key = RddId(*self.task.cache_keys.get(&rdd.0)?);
        self.worker.store.cached(key, partition).or_else(|| {
            let replica = copies::read(self.worker.directory, key, partition)?;
            let job = self.worker.job;
            job.import_persisted_updates((rdd, partition), &replica.updates)?;
            Some(Block::Bytes(replica.block.into()))
        })
    }

    fn cache(&self, rdd: RddId, partition: usize, level: StorageLevel, values: Output) {
        self.cache_copies(rdd, partition, (level, 1), values);
    }

    fn cache_copies(
        &self,
        rdd: RddId,
        partition: usize,
        (level, copies): (StorageLevel, u8),
        values: Output,
    ) {
        let Some(key) = self.task.cache_keys.get(&rdd.0) else {
            return;
        };
        let key = (RddId(*key), partition);
        // Without copies, the partition is recomputed when its worker is lost.
        if copies > 1 {
            let block = values.bytes();
            let updates = self.worker.job.export_persisted_updates((rdd, partition));
            let replica = copies::Replica { updates, block };
            let _ = copies::write(
                self.worker.directory,
                key,
                usize::from(copies) - 1,
                &replica,
            );
        }
        self.worker.store.cache(key, level, &values, vec![0]);
    }

    fn table_bytes(&self) -> usize {
        let settings = self.worker.settings;
        buffer_bytes(settings.memory_bytes, 1).min(settings.table_bytes)
    }

    fn spill_folder(&self) -> Option<PathBuf> {
        Some(self.worker.directory.to_owned())
    }

    fn cancelled(&self) -> bool {
        self.worker.cancelled.lock().contains(&self.task.attempt)
    }

    fn progress(&self, records: u64) {
        self.records.set(records);
        if let slowdown @ 2.. = self.worker.settings.slowdown {
            simulate_straggler(self.batch_start.get(), slowdown, || self.cancelled());
            self.batch_start.set(Instant::now());
        }
        if self.reported_at.get().elapsed() > Duration::from_millis(20) {
            self.reported_at.set(Instant::now());
            let attempt = self.task.attempt;
            // Exit if sending fails, because a partial write would corrupt all later reports.
            if self
                .worker
                .reports
                .send(&FromWorker::Progress { attempt, records })
                .is_err()
            {
                std::process::exit(1);
            }
        }
    }
}

/// The runner of a worker's context, which rejects all actions.
struct RejectingRunner;

impl Runner for RejectingRunner {
    fn run(&self, _: &Job) -> Result<Vec<Block>, JobError> {
        Err(JobError::Executor {
            message: "a worker process cannot run actions".to_owned(),
        })
    }

    fn forget_shuffle(&self, _: ShuffleId) {}

    fn unpersist(&self, _: RddId) {}

    fn uses_worker_processes(&self) -> bool {
        true
    }
}
