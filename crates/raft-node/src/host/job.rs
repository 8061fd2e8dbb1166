//! Work that may block. A job owns the log or the replica that it uses, so nothing is locked.

use std::{fmt, io};

use raft_log::Index;
use raft_log::wal::WalError;

use super::group::{Segment, TransferResults};
use super::{Output, Response, Shared};
use crate::driver::Digest;
use crate::replica::{Execute, Results, Saved};
use crate::shared_log::SharedLog;
use crate::{Error, GroupId};

/// Work that may block. Jobs may run in parallel and in any order.
pub struct Job {
    kind: JobKind,
    group: Option<GroupId>,
    run: Box<dyn FnOnce() -> Finished + Send>,
}

/// What a [`Job`] does. Jobs must not be queued behind those of another kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JobKind {
    /// Writes the log. There is at most one at a time.
    Log,
    /// Runs commands or queries, or loads a state.
    StateMachine,
    /// Writes and tests a snapshot. There are at most
    /// [`background_workers`](crate::Config::background_workers) at a time.
    Snapshot,
    /// Hashes a frozen view of a state. There is at most one for each group.
    Digest,
    /// Reads, writes or removes the files that are sent between nodes.
    Transfer,
}

/// The result of a [`Job`].
pub struct Done(pub(super) Finished);

pub(super) enum Finished {
    /// A log commit has finished. Holds the log, the result of `SharedLog::commit`, and the free
    /// space.
    Log(Box<SharedLog>, Result<bool, WalError>, u64),
    Group(GroupId, Box<GroupJob>),
    /// The job has no result.
    Nothing,
}

pub(super) enum GroupJob {
    /// A batch was applied. Holds the replica, the batch's last index, and the results.
    Executed(Box<dyn Execute>, Index, Results),
    /// A concurrent query has returned. Holds its request key.
    Answered(u64, Result<Response, Error>),
    /// A digest was computed, and possibly the size of the state.
    Hashed(io::Result<(Digest, Option<u64>)>),
    Saved(Saved, Option<Segment>),
    Transferred(TransferResults),
    Cleaned,
    Destroyed(Box<dyn Execute>, io::Result<()>),
}

impl Job {
    /// The job's kind.
    pub fn kind(&self) -> JobKind {
        self.kind
    }

    /// The job's group, or `None` if it writes the log. Log writes must not be queued behind the
    /// jobs of state machines.
    pub fn group(&self) -> Option<GroupId> {
        self.group
    }

    /// Runs the job on the calling thread.
    pub fn run(self) -> Done {
        Done((self.run)())
    }
}

impl Shared {
    pub(super) fn spawn(
        &mut self,
        kind: JobKind,
        group: Option<GroupId>,
        run: impl FnOnce() -> Finished + Send + 'static,
    ) {
        self.running_jobs += 1;
        self.outputs.push(Output::Run(Job {
            kind,
            group,
            run: Box::new(run),
        }));
    }

    pub(super) fn spawn_for(
        &mut self,
        kind: JobKind,
        group: GroupId,
        run: impl FnOnce() -> GroupJob + Send + 'static,
    ) {
        self.spawn(kind, Some(group), move || {
            Finished::Group(group, Box::new(run()))
        });
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job")
            .field("kind", &self.kind)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Done {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Done").finish_non_exhaustive()
    }
}
