//! A thread that runs tasks.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Instant;

use super::driver::{AttemptSignals, DriverMessage, TaskAssignment};
use super::{MapBlocks, Threads};
use crate::data::{RddId, ShuffleId};
use crate::executor::{
    AccumulatorUpdates, Completion, Task, TaskOutput, buffer_bytes, digest_outputs,
    simulate_straggler,
};
use crate::plan::job::Job;
use crate::storage::block::Block;
use crate::storage::output::Output;
use crate::storage::task::{FetchError, StorageLevel, TaskEnv, TaskError};

pub(super) struct Worker<'a> {
    pub(super) threads: &'a Threads,
    pub(super) job: &'a Job,
    pub(super) thread: usize,
    pub(super) slowdown: u32,
}

impl Worker<'_> {
    pub(super) fn work(&self, tasks: &Receiver<TaskAssignment>, reports: &Sender<DriverMessage>) {
        while let Ok((task, signals)) = tasks.recv() {
            let outcome = self.run(&task, &signals).map_err(Into::into);
            // After a failed job the driver is gone, and the result is not needed.
            let _ = reports.send(DriverMessage::Report(task.attempt, outcome));
        }
    }

    fn run(
        &self,
        task: &Task<MapBlocks>,
        signals: &AttemptSignals,
    ) -> Result<Completion<MapBlocks>, TaskError> {
        let env = Env {
            worker: self,
            task,
            signals,
            batch_start: Cell::new(Instant::now()),
        };
        if env.cancelled() {
            return Err(TaskError::Cancelled);
        }
        let version = Some(task.inputs.version);
        let (outputs, counts) = self
            .job
            .run_task_on(task.stage, task.partition, version, &env)?;
        let Threads { options, store, .. } = self.threads;
        let output = if self.job.shuffle(task.stage).is_some() {
            let needs_digest = options.check_determinism || options.faults.lose_worker_at.is_some();
            TaskOutput::Shuffle {
                digest: needs_digest.then(|| digest_outputs(&outputs)).transpose()?,
                blocks: store
                    .put_map_outputs(&outputs)
                    .map_err(TaskError::spill(self.threads.directory.path()))?,
            }
        } else {
            TaskOutput::Result(outputs[0].block())
        };
        Ok(Completion {
            output,
            records: signals.records.load(Ordering::Relaxed),
            updates: AccumulatorUpdates::Local(counts),
        })
    }
}

struct Env<'a> {
    worker: &'a Worker<'a>,
    task: &'a Task<MapBlocks>,
    signals: &'a AttemptSignals,
    batch_start: Cell<Instant>,
}

impl TaskEnv for Env<'_> {
    fn fetch(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Result<Block, FetchError> {
        self.task
            .inputs
            .map_output(shuffle, map)
            .map(|blocks| blocks[reduce].block())
            .ok_or(FetchError {
                shuffle,
                map,
                reduce,
                source: None,
            })
    }

    fn cached(&self, rdd: RddId, partition: usize) -> Option<Block> {
        let key = self.task.inputs.cache_keys.get(&rdd)?;
        self.worker.threads.store.cached(*key, partition)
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
        let Some(&key) = self.task.inputs.cache_keys.get(&rdd) else {
            return;
        };
        let Threads {
            store,
            persisted,
            options,
            ..
        } = self.worker.threads;
        let threads = usize::try_from(options.workers).unwrap_or(1);
        let holders = (self.worker.thread..)
            .map(|thread| thread % threads)
            .take(threads.min(copies.into()));
        store.cache((key, partition), level, &values, holders.collect());
        persisted
            .lock()
            .insert((self.worker.job.context(), rdd, key));
    }

    fn cancelled(&self) -> bool {
        self.signals.cancelled.load(Ordering::Relaxed)
    }

    fn progress(&self, records: u64) {
        self.signals.records.store(records, Ordering::Relaxed);
        if self.worker.slowdown > 1 {
            simulate_straggler(self.batch_start.get(), self.worker.slowdown, || {
                self.cancelled()
            });
            self.batch_start.set(Instant::now());
        }
    }

    fn table_bytes(&self) -> usize {
        let options = &self.worker.threads.options;
        buffer_bytes(options.memory_bytes, options.workers).min(options.table_bytes)
    }

    fn spill_folder(&self) -> Option<PathBuf> {
        Some(self.worker.threads.directory.path().to_owned())
    }
}
