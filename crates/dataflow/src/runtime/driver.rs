//! The thread that coordinates a running job.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use chandy_lamport::{Action, Coordinator, Event, SnapshotId};

use super::continuous::{Continuous, Report};
use super::snapshot_writer::{WriteResult, WriterCommand};
use super::stopper::{Ended, Stopper};
use super::termination::Termination;
use super::thread_pool::ThreadPool;
use super::worker::{Command, WorkerEvent};
use crate::{Job, TaskError};

/// Starts snapshots, collects their parts, and ends the job.
pub(super) struct Driver<'a> {
    options: &'a Continuous,
    job: &'a Job,
    started_at: Instant,
    coordinator: Coordinator,
    pool: ThreadPool,
    report: Report,
    /// Number of tasks that have finished.
    finished: usize,
    /// Requested snapshots, with the time of the request.
    requested: Vec<(SnapshotId, Instant)>,
    /// Whether all tasks have finished, which makes the next snapshot the final snapshot.
    all_finished: bool,
    /// The IDs of the snapshots that were requested after all tasks had finished.
    final_snapshots: Vec<SnapshotId>,
    /// The termination detector, which determines when no more messages are in flight.
    termination: Termination,
    /// The first error from writing a snapshot file, which is reported as the root cause.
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
            started_at: Instant::now(),
            coordinator,
            pool,
            report,
            finished: 0,
            requested: Vec::new(),
            all_finished: false,
            final_snapshots: Vec::new(),
            termination: Termination::default(),
            failure: None,
        }
    }

    pub(super) fn run(
        mut self,
        event_channel: &Receiver<WorkerEvent>,
        stopper: &Stopper,
    ) -> Result<Report, TaskError> {
        let mut result = self.event_loop(event_channel, stopper);
        let ended = result.as_ref().copied();
        self.pool.shut_down(ended.unwrap_or(Ended::Stopped));
        // Drain the remaining events: a sink's final commit may still fail.
        while let Ok(late) = event_channel.recv() {
            if let WorkerEvent::Failed(error) = late {
                result = result.and(Err(error));
            }
        }
        result.map(|ended| Report {
            ended,
            ..self.report
        })
    }

    fn event_loop(
        &mut self,
        event_channel: &Receiver<WorkerEvent>,
        stopper: &Stopper,
    ) -> Result<Ended, TaskError> {
        loop {
            if stopper.is_stopped() {
                return Ok(Ended::Stopped);
            }
            match event_channel.recv_timeout(TICK) {
                Ok(first) => {
                    let mut ended = self.handle_event(first)?;
                    while let Ok(more) = event_channel.try_recv() {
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
            // Sinks commit only when a snapshot completes, so the last records need a final one.
            if self.all_finished && self.coordinator.in_progress().next().is_none() {
                self.coordinate(Event::Trigger);
            }
        }
    }

    /// Handles a worker's event. Returns whether the final snapshot is complete.
    fn handle_event(&mut self, event: WorkerEvent) -> Result<bool, TaskError> {
        match event {
            WorkerEvent::Captured(capture) => {
                self.pool.send_to_writer(WriterCommand::Capture(capture));
            }
            WorkerEvent::Declined(id) => {
                self.coordinate(Event::Declined(id));
            }
            WorkerEvent::Persisted(WriteResult {
                event,
                bytes,
                error,
            }) => {
                self.report.bytes += bytes;
                self.failure = self.failure.take().or(error);
                self.delete_files_if_aborted(&event);
                return Ok(self.coordinate(event));
            }
            WorkerEvent::Finished => self.finished += 1,
            WorkerEvent::CountReply(round, counts) => self.termination.record_reply(round, counts),
            WorkerEvent::Failed(error) => return Err(error),
            WorkerEvent::Paused(time) => self.report.pauses.push(time),
        }
        Ok(false)
    }

    /// Deletes the files that a task has written for a snapshot, if the snapshot was aborted before
    /// the task's acknowledgement arrived. The files are unused: the coordinator ignores the
    /// acknowledgement, and incremental snapshots build only on completed snapshots.
    fn delete_files_if_aborted(&mut self, event: &Event) {
        if let Event::Acknowledged { id, part, .. } = event
            && self.coordinator.in_progress().all(|other| other != *id)
        {
            for file in part.files().filter(|file| file.since == id.0) {
                self.pool
                    .send_to_writer(WriterCommand::Delete(file.name.clone()));
            }
        }
    }

    /// Passes an event to the coordinator and executes the resulting actions. Returns whether the
    /// final snapshot has completed.
    fn coordinate(&mut self, event: Event) -> bool {
        let mut ended = false;
        let now = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.coordinator.step(now, event);
        let actions: Vec<_> = self.coordinator.actions().collect();
        for action in actions {
            match action {
                Action::Initiate(id) => {
                    self.requested.push((id, Instant::now()));
                    if self.all_finished {
                        self.final_snapshots.push(id);
                    }
                    self.pool.broadcast(Command::Initiate(id));
                }
                Action::Abort(id) => {
                    self.report.failed += 1;
                    self.pool.broadcast(Command::Abort(id));
                }
                Action::Write { id, name, bytes } => {
                    self.pool
                        .send_to_writer(WriterCommand::Manifest { id, name, bytes });
                }
                Action::Completed(id) => {
                    ended |= self.on_snapshot_completed(id);
                }
                Action::Rebase(task) => self.pool.broadcast(Command::Rebase(task)),
                Action::Delete(name) => self.pool.send_to_writer(WriterCommand::Delete(name)),
            }
        }
        ended
    }

    fn on_snapshot_completed(&mut self, id: SnapshotId) -> bool {
        let requested = self.requested.iter().find(|(other, _)| *other == id);
        self.report
            .snapshots
            .extend(requested.map(|(_, at)| at.elapsed()));
        self.requested.retain(|(other, _)| *other > id);
        self.pool.broadcast(Command::Completed(id));
        if !self.all_finished {
            self.pool.balance();
        }
        self.final_snapshots.contains(&id)
    }

    fn check_failures(&self) -> Result<(), TaskError> {
        if self.coordinator.failures() < self.options.failures_max {
            return Ok(());
        }
        let reason = self
            .failure
            .as_deref()
            .map_or("snapshots do not complete", |reason| reason);
        Err(TaskError::io("writing snapshots")(std::io::Error::other(
            reason.to_owned(),
        )))
    }

    /// Closes the job's cycles once no message is in flight, because no record can be fed back
    /// after that. Detection restarts while a snapshot is in progress, since snapshots cause
    /// messages that it does not account for.
    fn close_cycles(&mut self) {
        if !self.job.has_cycle() {
            return;
        }
        let in_progress = self.coordinator.in_progress().next().is_some();
        let Some(counts) = self.pool.counts_if_idle().filter(|_| !in_progress) else {
            self.termination.restart();
            return;
        };
        if let Some(round) = self.termination.start_round(self.pool.processes()) {
            self.pool.request_counts(round);
            self.termination.record_reply(round, Some(counts));
        }
        if self.termination.is_terminated() {
            self.termination.restart();
            self.pool.broadcast(Command::CloseCycles);
        }
    }
}

const TICK: Duration = Duration::from_millis(1);
