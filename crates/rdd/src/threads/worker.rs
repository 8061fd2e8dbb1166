//! A thread that runs tasks.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::Threads;
use super::driver::{DriverMessage, Report, Signals, TaskAssignment};
use crate::block::Block;
use crate::data::{RddId, ShuffleId};
use crate::executor::{buffer_bytes, digest_of};
use crate::job::Job;
use crate::output::Output;
use crate::store::StoredBlock;
use crate::task::{FetchError, StorageLevel, TaskEnv, TaskError};

pub(super) struct Worker<'a> {
    pub(super) threads: &'a Threads,
    pub(super) job: &'a Job,
    pub(super) thread: usize,
    pub(super) slow: u32,
}

impl Worker<'_> {
    pub(super) fn work(&self, given: &Receiver<TaskAssignment>, reports: &Sender<DriverMessage>) {
        while let Ok(task) = given.recv() {
            let env = Env {
                worker: self,
                signals: &task.signals,
                last: Mutex::new(Instant::now()),
            };
            let mut digest = None;
            let result = if task.signals.cancelled.load(Ordering::Relaxed) {
                Err(TaskError::Cancelled)
            } else {
                self.job
                    .run_task(task.stage, task.partition, &env)
                    .and_then(|(outputs, counts)| {
                        if self.threads.options.check_determinism {
                            digest = Some(digest_of(&outputs)?);
                        }
                        if self.job.shuffle(task.stage).is_none() {
                            return Ok((vec![StoredBlock::Uncounted(outputs[0].block())], counts));
                        }
                        let kept = self.threads.shared.store.keep(&outputs);
                        Ok((
                            kept.map_err(TaskError::spill(self.threads.folder()))?,
                            counts,
                        ))
                    })
            };
            let records = task.signals.records.load(Ordering::Relaxed);
            // After a failed job the driver is gone, and the result is not needed.
            let _ = reports.send(DriverMessage::Report(Report {
                attempt: task.attempt,
                result,
                records,
                digest,
            }));
        }
    }
}

struct Env<'a> {
    worker: &'a Worker<'a>,
    signals: &'a Signals,
    last: Mutex<Instant>,
}

impl TaskEnv for Env<'_> {
    fn fetch(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Result<Block, FetchError> {
        let shuffles = self
            .worker
            .threads
            .shared
            .shuffles
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        let blocks = shuffles
            .get(&(shuffle, map))
            .map(|output| output.blocks.clone());
        drop(shuffles);
        blocks
            .map(|blocks| blocks[reduce].block())
            .ok_or(FetchError {
                shuffle,
                map,
                reduce,
                source: None,
            })
    }

    fn cached(&self, rdd: RddId, partition: usize) -> Option<Block> {
        self.worker.threads.shared.store.cached(rdd, partition)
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
        let Threads {
            shared, options, ..
        } = self.worker.threads;
        let threads = usize::try_from(options.workers).unwrap_or(1);
        let keepers = (self.worker.thread..)
            .map(|thread| thread % threads)
            .take(threads.min(copies.into()));
        let keepers = keepers.collect();
        shared
            .store
            .cache((rdd, partition), level, &values, keepers);
    }

    fn cancelled(&self) -> bool {
        self.signals.cancelled.load(Ordering::Relaxed)
    }

    fn progress(&self, records: u64) {
        self.signals.records.store(records, Ordering::Relaxed);
        if self.worker.slow > 1 {
            self.straggle();
        }
    }

    fn table_bytes(&self) -> usize {
        let options = &self.worker.threads.options;
        buffer_bytes(options.memory_bytes, options.workers).min(options.table_bytes)
    }

    fn spill_folder(&self) -> Option<PathBuf> {
        Some(self.worker.threads.folder.path().to_owned())
    }
}

impl Env<'_> {
    /// Waits for a multiple of the last batch's duration, in short steps so that it can be
    /// cancelled.
    fn straggle(&self) {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let until = Instant::now() + last.elapsed() * (self.worker.slow - 1);
        while Instant::now() < until && !self.cancelled() {
            std::thread::sleep(
                Duration::from_millis(1).min(until.saturating_duration_since(Instant::now())),
            );
        }
        *last = Instant::now();
    }
}
