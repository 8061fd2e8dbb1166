//! The thread that coordinates a running job.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use chandy_lamport::{Action, Coordinator, Event, SnapshotId};

use super::continuous::{Continuous, Report};
use super::snapshot_writer::{Done, WriterCommand};
use super::stopper::{Ended, Stopper};
use super::termination::Termination;
use super::thread_pool::ThreadPool;
use super::worker::{Command, WorkerEvent};
use crate::{Job, TaskError};

/// Starts snapshots, collects their parts, and ends the job.
pub(super) struct Driver<'a> {
    options: &'a Continuous,
    job: &'a Job,
    began: Instant,
    coordinator: Coordinator,
    pool: ThreadPool,
    report: Report,
    /// Number of tasks that have finished.
    finished: usize,
    /// Requested snapshots, with the time of the request.
    asked: Vec<(SnapshotId, Instant)>,
    /// All tasks have finished: the next requested snapshot is the last.
    all_finished: bool,
    /// Snapshots requested after all tasks finished.
    last: Vec<SnapshotId>,
    /// Detects whether messages still circulate.
    termination: Termination,
    /// The first error in writing a file, which caused the others.
    failure: Option<String>,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        options: &'a Continuous,
        job: &'a Job,
        coordinator: Coordinator,
        pool: ThreadPool,
        report: Report,
    ) -> Self {
        Self {
            options,
            job,
            began: Instant::now(),
            coordinator,
            pool,
            report,
            finished: 0,
            asked: Vec::new(),
            all_finished: false,
            last: Vec::new(),
            termination: Termination::default(),
            failure: None,
        }
    }

    pub(super) fn run(
        mut self,
        news: &Receiver<WorkerEvent>,
        stopper: &Stopper,
    ) -> Result<Report, TaskError> {
        let mut result = self.rounds(news, stopper);
        let ended = result.as_ref().copied();
        self.pool.shut_down(ended.unwrap_or(Ended::Stopped));
        // The last message of a worker may be that a sink cannot commit.
        while let Ok(late) = news.recv() {
            if let WorkerEvent::Failed(error) = late {
                result = result.and(Err(error));
            }
        }
        result.map(|ended| Report {
            ended,
            ..self.report
        })
    }

    fn rounds(
        &mut self,
        news: &Receiver<WorkerEvent>,
        stopper: &Stopper,
    ) -> Result<Ended, TaskError> {
        loop {
            if stopper.is_stopped() {
                return Ok(Ended::Stopped);
            }
            match news.recv_timeout(TICK) {
                Ok(first) => {
                    let mut ended = self.handle_event(first)?;
                    while let Ok(more) = news.try_recv() {
                        ended |= self.handle_event(more)?;
                    }
                    if ended {
                        return Ok(Ended::Finished);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    let gone = std::io::Error::other("all workers are gone");
                    return Err(TaskError::io("running")(gone));
                }
            }
            self.coordinate(Event::Tick);
            self.check_failures()?;
            self.close_cycles();
            self.all_finished = self.finished == self.job.tasks();
            if self.all_finished && self.coordinator.in_progress().next().is_none() {
                self.coordinate(Event::Trigger);
            }
        }
    }

    /// Processes a message; returns whether a snapshot after the end is complete.
    fn handle_event(&mut self, news: WorkerEvent) -> Result<bool, TaskError> {
        match news {
            WorkerEvent::Captured(capture) => {
                self.pool.send_to_writer(WriterCommand::Capture(capture));
            }
            WorkerEvent::Declined(id) => {
                self.coordinate(Event::Declined(id));
            }
            WorkerEvent::Kept(Done {
                event,
                bytes,
                error,
            }) => {
                self.report.bytes += bytes;
                self.failure = self.failure.take().or(error);
                return Ok(self.coordinate(event));
            }
            WorkerEvent::Finished => self.finished += 1,
            WorkerEvent::Counted(round, counts) => self.termination.answer(round, counts),
            WorkerEvent::Failed(error) => return Err(error),
            WorkerEvent::Paused(time) => self.report.pauses.push(time),
        }
        Ok(false)
    }

    /// Passes an event to the coordinator, and executes its actions. Returns whether a snapshot
    /// after the end is complete.
    fn coordinate(&mut self, event: Event) -> bool {
        let mut ended = false;
        let now = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.coordinator.step(now, event);
        let actions: Vec<_> = self.coordinator.actions().collect();
        for action in actions {
            match action {
                Action::Initiate(id) => {
                    self.asked.push((id, Instant::now()));
                    if self.all_finished {
                        self.last.push(id);
                    }
                    self.pool.order(Command::Initiate(id));
                }
                Action::Abort(id) => {
                    self.report.failed += 1;
                    self.pool.order(Command::Abort(id));
                }
                Action::Write { id, name, bytes } => {
                    self.pool
                        .send_to_writer(WriterCommand::Manifest { id, name, bytes });
                }
                Action::Completed(id) => {
                    ended |= self.completed(id);
                }
                Action::Rebase(task) => self.pool.order(Command::Rebase(task)),
                Action::Delete(name) => self.pool.send_to_writer(WriterCommand::Delete(name)),
            }
        }
        ended
    }

    fn completed(&mut self, id: SnapshotId) -> bool {
        let asked = self.asked.iter().find(|(other, _)| *other == id);
        self.report
            .snapshots
            .extend(asked.map(|(_, at)| at.elapsed()));
        self.asked.retain(|(other, _)| *other > id);
        self.pool.order(Command::Completed(id));
        if !self.all_finished {
            self.pool.balance();
        }
        self.last.contains(&id)
    }

    fn check_failures(&self) -> Result<(), TaskError> {
        if self.coordinator.failures() < self.options.failures_max {
            return Ok(());
        }
        let why = self
            .failure
            .as_deref()
            .map_or("snapshots do not complete", |why| why);
        Err(TaskError::io("writing snapshots")(std::io::Error::other(
            why.to_owned(),
        )))
    }

    /// Closes cycles when no message is in flight, as no record can return. Snapshots send messages
    /// that are not counted.
    fn close_cycles(&mut self) {
        if !self.job.has_cycle() {
            return;
        }
        let under_way = self.coordinator.in_progress().next().is_some();
        let Some(counts) = self.pool.idle_at().filter(|_| !under_way) else {
            self.termination.restart();
            return;
        };
        if let Some(round) = self.termination.begin(self.pool.processes()) {
            self.pool.ask(round);
            self.termination.answer(round, Some(counts));
        }
        if self.termination.is_reached() {
            self.termination.restart();
            self.pool.order(Command::CloseCycles);
        }
    }
}

const TICK: Duration = Duration::from_millis(1);
