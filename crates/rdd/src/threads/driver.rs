//! The driver of one job: passes events to the scheduler, and carries out its actions.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, PoisonError};

use super::job_selection::JobScheduling;
use super::{MapOutput, Threads};
use crate::accumulator::Counts;
use crate::block::Block;
use crate::executor::{input_lost, with_source};
use crate::job::{Job, JobError};
use crate::scheduler::{Action, AttemptId, Event, Scheduler, StageId, WorkerId};
use crate::store::StoredBlock;
use crate::task::TaskError;

/// A task for a thread.
pub(super) struct TaskAssignment {
    pub(super) attempt: AttemptId,
    pub(super) stage: StageId,
    pub(super) partition: usize,
    pub(super) signals: Arc<Signals>,
}

#[derive(Default)]
pub(super) struct Signals {
    pub(super) cancelled: AtomicBool,
    pub(super) records: AtomicU64,
}

pub(super) struct Report {
    pub(super) attempt: AttemptId,
    pub(super) result: Result<(Vec<StoredBlock>, Counts), TaskError>,
    pub(super) records: u64,
    pub(super) digest: Option<u64>,
}

/// A message to a driver.
pub(super) enum DriverMessage {
    /// A worker's report on an attempt.
    Report(Report),
    /// An action from the pool that the job shares with other jobs.
    Act(Action),
}

pub(super) struct Driver<'a> {
    executor: &'a Threads,
    job: &'a Job,
    scheduling: JobScheduling<'a>,
    pub(super) threads: Vec<Sender<TaskAssignment>>,
    running: HashMap<AttemptId, Arc<Signals>>,
    /// Outputs of finished attempts, until they are used.
    done: HashMap<AttemptId, (Vec<StoredBlock>, Counts)>,
    /// Outputs of the result stage, by attempt.
    results: HashMap<AttemptId, Arc<Vec<StoredBlock>>>,
    counted: HashSet<(StageId, usize)>,
    committed: Vec<Block>,
    outcome: Option<Result<(), JobError>>,
}

/// Creates the scheduler of a job, with the outputs available from earlier jobs.
pub(super) fn scheduler(executor: &Threads, job: &Job) -> Scheduler {
    let mut plan = job.plan();
    let shuffles = executor
        .shared
        .shuffles
        .read()
        .unwrap_or_else(PoisonError::into_inner);
    for (s, stage) in plan.iter_mut().enumerate() {
        if let Some(shuffle) = job.shuffle(StageId(s)) {
            for (map, at) in stage.available.iter_mut().enumerate() {
                *at = shuffles.get(&(shuffle, map)).map(|output| output.worker);
            }
        }
    }
    Scheduler::new(plan, executor.options.limits, executor.options.seed)
}

impl<'a> Driver<'a> {
    pub(super) fn new(executor: &'a Threads, job: &'a Job, scheduling: JobScheduling<'a>) -> Self {
        Self {
            executor,
            job,
            scheduling,
            threads: Vec::new(),
            running: HashMap::new(),
            done: HashMap::new(),
            results: HashMap::new(),
            counted: HashSet::new(),
            committed: Vec::new(),
            outcome: None,
        }
    }

    pub(super) fn drive(
        &mut self,
        reported: &Receiver<DriverMessage>,
    ) -> Result<Vec<Block>, JobError> {
        // Shared workers have already joined the pool.
        if let JobScheduling::Alone { .. } = self.scheduling {
            for thread in 0..self.threads.len() {
                self.join(
                    WorkerId(u32::try_from(thread).expect("as many as a u32 says")),
                    thread,
                );
            }
        }
        while self.outcome.is_none() {
            match reported.recv_timeout(self.scheduling.tick_timeout()) {
                Ok(DriverMessage::Report(report)) => self.report(report),
                Ok(DriverMessage::Act(action)) => self.act(action),
                Err(RecvTimeoutError::Timeout) => self.tick(),
                Err(RecvTimeoutError::Disconnected) => unreachable!("the executor holds a sender"),
            }
        }
        self.running
            .values()
            .for_each(|signals| signals.cancelled.store(true, Ordering::Relaxed));
        self.outcome
            .take()
            .unwrap_or(Ok(()))
            .map(|()| std::mem::take(&mut self.committed))
    }

    fn join(&mut self, worker: WorkerId, thread: usize) {
        self.scheduling.put(worker, thread);
        self.handle(Event::WorkerJoined {
            worker,
            slots: 1,
            memory_bytes: u64::MAX,
        });
    }

    fn tick(&mut self) {
        let progress: Vec<(AttemptId, u64)> = self
            .running
            .iter()
            .map(|(id, signals)| (*id, signals.records.load(Ordering::Relaxed)))
            .collect();
        for (attempt, records) in progress {
            self.handle(Event::Progress { attempt, records });
        }
        self.handle(Event::Tick);
    }

    fn report(&mut self, report: Report) {
        let Report {
            attempt,
            result,
            records,
            digest,
        } = report;
        self.running.remove(&attempt);
        match result {
            Ok(done) => {
                self.done.insert(attempt, done);
                self.handle(Event::Done {
                    attempt,
                    records,
                    digest,
                });
                if let JobScheduling::Alone { .. } = self.scheduling {
                    // Another attempt was faster. With a pool, the scheduler's answer arrives
                    // later.
                    self.done.remove(&attempt);
                }
            }
            Err(TaskError::Fetch(lost)) => {
                let lost = input_lost(self.job, attempt, lost.shuffle, lost.map);
                self.handle(lost);
            }
            Err(error) => self.handle(Event::Failed {
                attempt,
                message: with_source(&error),
            }),
        }
        self.executor.stats.count(|counts| counts.finished += 1);
        if self.executor.options.faults.lose_worker_at == Some(self.executor.counts().finished) {
            self.lose_a_worker();
        }
    }

    fn lose_a_worker(&mut self) {
        let Some((worker, thread)) = self.scheduling.take() else {
            return;
        };
        let mut shuffles = self
            .executor
            .shared
            .shuffles
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        shuffles.retain(|_, output| output.worker != worker);
        drop(shuffles);
        self.executor.shared.store.lose(thread);
        self.executor.stats.count(|counts| counts.workers_lost += 1);
        self.handle(Event::WorkerLost { worker });
        let number = self.executor.last_worker.fetch_add(1, Ordering::Relaxed);
        self.join(
            WorkerId(u32::try_from(number).expect("few workers are lost")),
            thread,
        );
    }

    fn handle(&mut self, event: Event) {
        for action in self.scheduling.handle(event) {
            self.act(action);
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Launch {
                attempt,
                stage,
                partition,
                worker,
                backup,
            } => {
                let Some(thread) = self.scheduling.thread(worker) else {
                    // The worker was lost in the meantime, which the scheduler knows.
                    return;
                };
                let signals = Arc::new(Signals::default());
                self.running.insert(attempt, signals.clone());
                self.executor.stats.count(|counts| {
                    counts.attempts += 1;
                    counts.backups += u64::from(backup);
                });
                let given = TaskAssignment {
                    attempt,
                    stage,
                    partition,
                    signals,
                };
                self.threads[thread]
                    .send(given)
                    .expect("threads live as long as their job");
            }
            Action::Cancel { attempt, .. } => {
                if let Some(signals) = self.running.get(&attempt) {
                    signals.cancelled.store(true, Ordering::Relaxed);
                }
            }
            Action::Use {
                stage,
                partition,
                attempt,
                worker,
            } => {
                let (blocks, counts) = self
                    .done
                    .remove(&attempt)
                    .expect("only what is done is used");
                if self.counted.insert((stage, partition)) {
                    counts.apply();
                }
                self.publish(stage, partition, attempt, worker, Arc::new(blocks));
            }
            Action::NotDeterministic { stage, partition } => {
                let operator = self.job.name(stage);
                self.executor.stats.differed(operator, partition);
            }
            Action::Commit { attempt, .. } => {
                self.committed.push(self.results[&attempt][0].block());
            }
            Action::JobDone => {
                self.outcome.get_or_insert(Ok(()));
            }
            Action::JobFailed(failure) => self.outcome = Some(Err(self.job.error(failure))),
        }
    }

    fn publish(
        &mut self,
        stage: StageId,
        map: usize,
        attempt: AttemptId,
        worker: WorkerId,
        blocks: Arc<Vec<StoredBlock>>,
    ) {
        match self.job.shuffle(stage) {
            Some(shuffle) => {
                let mut shuffles = self
                    .executor
                    .shared
                    .shuffles
                    .write()
                    .unwrap_or_else(PoisonError::into_inner);
                shuffles.insert((shuffle, map), MapOutput { worker, blocks });
            }
            None => {
                self.results.insert(attempt, blocks);
            }
        }
    }
}
