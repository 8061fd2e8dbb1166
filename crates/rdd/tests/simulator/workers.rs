//! Simulated workers that run a job's tasks, and check the scheduler's actions. Their user decides
//! when attempts end, and which faults occur. The fuzz target `rdd_scheduler` uses this file too.

use std::collections::BTreeMap;
use std::path::PathBuf;

use rdd::StorageLevel;
use rdd::internal::block::{Block, Output, digest};
use rdd::internal::lineage::{RddId, ShuffleId};
use rdd::internal::runner::{FetchError, Job, TaskEnv, TaskError};
use rdd::internal::scheduler::{Action, AttemptId, Event, Failure, StageId, WorkerId};

pub(crate) struct Attempt {
    pub(crate) id: AttemptId,
    stage: StageId,
    partition: usize,
    worker: WorkerId,
    is_cancelled: bool,
}

pub(crate) struct Workers<'a> {
    job: &'a Job,
    slots: usize,
    /// Tasks spill to disk beyond this size.
    pub(crate) table_bytes: usize,
    pub(crate) alive: Vec<WorkerId>,
    joined: u32,
    /// In the order of their launch.
    pub(crate) running: Vec<Attempt>,
    pub(crate) outputs: BTreeMap<AttemptId, Vec<Vec<u8>>>,
    /// The attempt whose output stands for each map task.
    pub(crate) shuffles: BTreeMap<(ShuffleId, usize), (AttemptId, WorkerId)>,
    committed: Vec<Block>,
    pub(crate) result: Option<Result<Vec<Block>, Failure>>,
}

impl<'a> Workers<'a> {
    pub(crate) fn new(job: &'a Job, slots: usize) -> Self {
        Self {
            job,
            slots,
            table_bytes: usize::MAX,
            alive: Vec::new(),
            joined: 0,
            running: Vec::new(),
            outputs: BTreeMap::new(),
            shuffles: BTreeMap::new(),
            committed: Vec::new(),
            result: None,
        }
    }

    pub(crate) fn add(&mut self) -> Event {
        let worker = WorkerId(self.joined);
        self.joined += 1;
        self.alive.push(worker);
        Event::WorkerJoined {
            worker,
            slots: self.slots,
            memory_bytes: 0,
        }
    }

    /// Removes `worker` with its outputs, and returns the attempts that it was running.
    pub(crate) fn lose(&mut self, worker: WorkerId) -> Vec<Attempt> {
        self.alive.retain(|&other| other != worker);
        self.shuffles.retain(|_, (_, holder)| *holder != worker);
        let lost = self.running.extract_if(.., |it| it.worker == worker);
        lost.collect()
    }

    /// Runs the task of an attempt that the caller has taken from `running`. Returns its report.
    pub(crate) fn run(&mut self, attempt: &Attempt) -> Event {
        let env = Env {
            workers: self,
            is_cancelled: attempt.is_cancelled,
        };
        match self.job.run_task(attempt.stage, attempt.partition, &env) {
            Ok((outputs, _)) => {
                let blocks: Vec<_> = outputs.iter().map(Output::bytes).collect();
                let digest = Some(digest(&blocks.concat()));
                self.outputs.insert(attempt.id, blocks);
                Event::Done {
                    attempt: attempt.id,
                    records: 10,
                    digest,
                }
            }
            Err(TaskError::Fetch(lost)) => Event::FetchFailed {
                attempt: attempt.id,
                stage: self.job.stage_of(lost.shuffle).expect("the job's shuffle"),
                partition: lost.map,
            },
            Err(error) => {
                assert!(attempt.is_cancelled, "{error}");
                Event::Failed {
                    attempt: attempt.id,
                    message: error.to_string(),
                }
            }
        }
    }

    pub(crate) fn perform(&mut self, action: Action) {
        match action {
            Action::Launch {
                attempt,
                stage,
                partition,
                worker,
                ..
            } => {
                let busy = self.running.iter().filter(|it| it.worker == worker).count();
                assert!(self.alive.contains(&worker), "{action:?}");
                assert!(busy < self.slots, "{action:?}");
                self.running.push(Attempt {
                    id: attempt,
                    stage,
                    partition,
                    worker,
                    is_cancelled: false,
                });
            }
            Action::Cancel { attempt, .. } => {
                if let Some(running) = self.running.iter_mut().find(|it| it.id == attempt) {
                    running.is_cancelled = true;
                }
            }
            Action::Use {
                stage,
                partition,
                attempt,
                worker,
            } => {
                assert!(self.alive.contains(&worker), "{action:?}");
                if let Some(shuffle) = self.job.shuffle(stage) {
                    self.shuffles
                        .insert((shuffle, partition), (attempt, worker));
                }
            }
            Action::NotDeterministic { .. } => panic!("all tasks are deterministic: {action:?}"),
            Action::Commit { partition, attempt } => {
                assert_eq!(partition, self.committed.len(), "each is committed once");
                let block = self.outputs[&attempt][0].clone();
                self.committed.push(Block::Bytes(block.into()));
            }
            Action::JobDone => self.result = Some(Ok(self.committed.clone())),
            Action::JobFailed(failure) => self.result = Some(Err(failure)),
        }
    }
}

struct Env<'a> {
    workers: &'a Workers<'a>,
    is_cancelled: bool,
}

impl TaskEnv for Env<'_> {
    fn fetch(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Result<Block, FetchError> {
        let Some((attempt, _)) = self.workers.shuffles.get(&(shuffle, map)) else {
            return Err(FetchError {
                shuffle,
                map,
                reduce,
                source: None,
            });
        };
        let block = self.workers.outputs[attempt][reduce].clone();
        Ok(Block::Bytes(block.into()))
    }

    fn cached(&self, _: RddId, _: usize) -> Option<Block> {
        None
    }

    fn cache(&self, _: RddId, _: usize, _: StorageLevel, _: Output) {}

    fn cancelled(&self) -> bool {
        self.is_cancelled
    }

    fn table_bytes(&self) -> usize {
        self.workers.table_bytes
    }

    fn spill_folder(&self) -> Option<PathBuf> {
        Some(std::env::temp_dir())
    }
}
