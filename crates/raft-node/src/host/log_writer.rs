//! Group commit: the changes that arrive during one sync share the next.

use std::mem;

use raft_log::wal::WalError;
use raft_log::{Ticket, Time};

use super::job::{Finished, JobKind};
use super::metrics::seconds;
use super::{Host, Output, Response, Shared};
use crate::shared_log::{Change, SharedLog};
use crate::{Error, GroupId};

enum Waiter {
    Write(GroupId, Ticket),
    Request(u64),
}

pub(super) struct LogWriter {
    /// The log, or `None` while a job is committing it.
    log: Option<Box<SharedLog>>,
    changes: Vec<Change>,
    /// The waiters to notify when their changes are durable. The first `committing` waiters belong
    /// to the commit that is in progress.
    waiters: Vec<Waiter>,
    committing: usize,
    /// Whether the last commit did not fit on the disk.
    is_blocked: bool,
    /// When to commit even without changes.
    pub(super) deadline: Option<Time>,
    started_at: Time,
}

impl LogWriter {
    pub(super) fn new(log: SharedLog) -> Self {
        Self {
            log: Some(Box::new(log)),
            changes: Vec::new(),
            waiters: Vec::new(),
            committing: 0,
            is_blocked: false,
            deadline: Some(0),
            started_at: 0,
        }
    }

    /// When the running commit began, if there is one.
    pub(super) fn busy_since(&self) -> Option<Time> {
        self.log.is_none().then_some(self.started_at)
    }

    pub(super) fn push(&mut self, change: Change) {
        if let Change::Write(group, write) = &change {
            self.waiters.push(Waiter::Write(*group, write.ticket));
        }
        self.changes.push(change);
    }

    /// Answers a request once all changes so far are durable.
    pub(super) fn respond_when_durable(&mut self, token: u64) {
        self.waiters.push(Waiter::Request(token));
    }
}

impl Shared {
    pub(super) fn start_commit(&mut self) {
        let writer = &mut self.log;
        let is_urgent = !writer.changes.is_empty()
            || !writer.waiters.is_empty()
            || self.is_stopping && writer.deadline.is_some();
        let is_due =
            is_urgent && !writer.is_blocked || writer.deadline.is_some_and(|at| at <= self.now);
        if let Some(mut log) = writer.log.take_if(|_| is_due) {
            (writer.committing, writer.deadline) = (writer.waiters.len(), None);
            writer.started_at = self.now;
            let (changes, disk) = (mem::take(&mut writer.changes), self.disk.clone());
            writer.changes.reserve(changes.len());
            self.spawn(JobKind::Log, None, move || {
                let free_bytes = disk.free_bytes();
                let result = log.commit(changes, free_bytes);
                Finished::Log(log, result, free_bytes)
            });
        }
    }
}

impl Host {
    pub(super) fn finish_commit(
        &mut self,
        log: Box<SharedLog>,
        result: Result<bool, WalError>,
        free_bytes: u64,
    ) {
        let is_durable = match result {
            Ok(is_durable) => is_durable,
            Err(error) => return self.shared.failure = Some(error.into()),
        };
        let shared = &mut self.shared;
        let sync_time = seconds(shared.now - shared.log.started_at);
        shared.metrics.log_sync_seconds.record(sync_time);
        let has_work = !is_durable || log.has_idle_work(free_bytes);
        shared.log.deadline = has_work.then(|| shared.now + shared.batch_delay());
        (shared.free_bytes, shared.log.is_blocked) = (free_bytes, !is_durable);
        let progress = shared.log.log.insert(log).contents.progress;
        let mut waiters = mem::take(&mut shared.log.waiters);
        if is_durable {
            shared.peers.progress = progress;
            let durable = waiters.drain(..shared.log.committing);
            let group_of = |waiter: &Waiter| match waiter {
                Waiter::Write(id, _) => Some(*id),
                Waiter::Request(_) => None,
            };
            self.handle_with_prefetch(durable, group_of, |host, it| host.notify_waiter(&it));
        } else {
            let cause = "the disk is full, so the log waits: free some space";
            shared.peers.warn(cause.to_owned());
            waiters.retain(|waiter| {
                if let Waiter::Request(token) = waiter {
                    shared.outputs.push(Output::Response(
                        *token,
                        Err(Error::Unknown(cause.to_owned())),
                    ));
                }
                matches!(waiter, Waiter::Write(..))
            });
        }
        self.shared.log.waiters = waiters;
    }

    fn notify_waiter(&mut self, waiter: &Waiter) {
        match *waiter {
            Waiter::Request(token) => self
                .shared
                .outputs
                .push(Output::Response(token, Ok(Response::default()))),
            Waiter::Write(id, ticket) => {
                let (group, shared) = self
                    .get_and_mark_dirty(id)
                    .expect("a group outlives its writes");
                group.handle_write_stored(shared, ticket);
            }
        }
    }
}
