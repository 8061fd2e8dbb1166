//! Applies entries, and schedules database commits and the installation of snapshots.
//!
//! In this module, "commit" means a database commit, not Raft's. A commit or an installation moves
//! the store to a background thread. Applying entries and serving reads wait for it, while
//! replication and heartbeats continue.

use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mio::Waker;
use raft_log::{Entries, Entry, Index, NodeId, Position, Snapshot};

use super::clock::LogClock;
use super::task::Task;
use crate::program::Program;
use crate::protocol::Reply;
use crate::store::{MemberRegistry, Store};

/// Interval between database commits. After a crash, later entries are replayed from the WAL.
pub(super) const COMMIT_INTERVAL: Duration = Duration::from_secs(5);
/// Saving a large in-memory state is slow, so the interval is at least this many times as long.
const INTERVAL_PER_SAVE: u32 = 20;

/// Why a background thread has the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Commit,
    CommitForSnapshot,
    Install,
}

#[derive(Debug)]
pub(super) struct State<P> {
    pub(super) store: Store<P>,
    /// The last log index at startup, and the registry as of that index.
    at_start: (Index, MemberRegistry),
    pub(super) clock: LogClock,
    waker: Arc<Waker>,
    background: Option<(Work, Task<Store<P>>)>,
    /// A snapshot and its directory, to install when the background work ends.
    next_install: Option<(Snapshot, PathBuf)>,
    /// Entries to apply when the background work ends.
    deferred: Vec<Entry>,
    /// When the latest commit started, and its last applied entry.
    last_commit: (Instant, Position),
    commit_interval: Duration,
    /// The addresses at the last call of `take_changed_addresses`.
    addresses: Vec<(NodeId, String)>,
}

impl<P: Program> State<P> {
    pub(super) fn new(
        store: Store<P>,
        at_start: (Index, MemberRegistry),
        waker: Arc<Waker>,
    ) -> Self {
        Self {
            at_start,
            clock: LogClock::new(store.clock()),
            waker,
            background: None,
            next_install: None,
            deferred: Vec::new(),
            last_commit: (Instant::now(), store.applied()),
            commit_interval: COMMIT_INTERVAL,
            addresses: store.addresses().to_vec(),
            store,
        }
    }

    /// Whether a background thread has the store.
    pub(super) fn is_busy(&self) -> bool {
        self.background.is_some()
    }

    pub(super) fn is_installing(&self) -> bool {
        self.next_install.is_some() || matches!(self.background, Some((Work::Install, _)))
    }

    /// Queues entries to be applied after the background work.
    pub(super) fn defer(&mut self, entries: Entries) {
        self.deferred.extend(entries);
    }

    pub(super) fn take_deferred(&mut self) -> Vec<Entry> {
        mem::take(&mut self.deferred)
    }

    /// Waits for the background work and drops the queued work, before the log is reset.
    pub(super) fn quiesce(&mut self) -> Result<()> {
        self.deferred.clear();
        self.next_install = None;
        if let Some((_, task)) = self.background.take() {
            self.store = task.wait()?;
        }
        Ok(())
    }

    /// Returns the member registry. After a restart the store lags behind the log, so the registry
    /// computed from the log at startup is used until the store catches up.
    pub(super) fn registry(&self) -> &MemberRegistry {
        let (last, registry) = &self.at_start;
        match self.store.applied().index < *last {
            true => registry,
            false => self.store.registry(),
        }
    }

    /// Returns the reply to each command, with the position of its entry.
    pub(super) fn apply(
        &mut self,
        entries: &[Entry],
        since_start: Duration,
    ) -> Result<Vec<(Position, Reply)>> {
        let mut replies = Vec::new();
        self.store
            .apply(entries, &mut |at, reply| replies.push((at, reply)))?;
        self.clock.observe(self.store.clock(), since_start);
        Ok(replies)
    }

    /// Returns the addresses that changed since the last call. The others are left out, because a
    /// server that has moved may have announced a newer one in its handshake.
    pub(super) fn take_changed_addresses(&mut self) -> Vec<(NodeId, String)> {
        let current = self.store.addresses();
        if current == self.addresses {
            return Vec::new();
        }
        let before = mem::replace(&mut self.addresses, current.to_vec());
        current
            .iter()
            .filter(|row| !before.contains(row))
            .cloned()
            .collect()
    }

    /// Starts to replace the state by a snapshot, which supersedes all queued work.
    pub(super) fn install(&mut self, snapshot: Snapshot, dir: PathBuf) -> Result<()> {
        self.deferred.clear();
        if self.is_busy() {
            self.next_install = Some((snapshot, dir));
            return Ok(());
        }
        let mut store = self.store.detach();
        let task = Task::spawn(&self.waker, move |cancelled| {
            store.install(&snapshot, &dir, cancelled)?;
            Ok(store)
        })?;
        self.background = Some((Work::Install, task));
        Ok(())
    }

    /// Starts a commit if the interval has elapsed or a snapshot is due.
    pub(super) fn maybe_start_commit(&mut self, is_snapshot_due: bool) -> Result<()> {
        let ((started, committed), applied) = (self.last_commit, self.store.applied());
        let is_due = started.elapsed() >= self.commit_interval && applied != committed;
        if self.is_busy() || !is_snapshot_due && !is_due {
            return Ok(());
        }
        let work = match is_snapshot_due {
            true => Work::CommitForSnapshot,
            false => Work::Commit,
        };
        self.last_commit = (Instant::now(), applied);
        let mut store = self.store.detach();
        let task = Task::spawn(&self.waker, move |_| {
            store.commit()?;
            Ok(store)
        })?;
        self.background = Some((work, task));
        Ok(())
    }

    /// Returns the finished work if the store has become available since the last call.
    pub(super) fn poll(&mut self) -> Result<Option<Work>> {
        let background = self.background.as_ref();
        let Some((work, store)) = background.and_then(|(work, task)| Some((*work, task.poll()?)))
        else {
            return Ok(None);
        };
        (self.store, self.background) = (store?, None);
        if let Some((snapshot, dir)) = self.next_install.take() {
            self.install(snapshot, dir)?;
            return Ok(None);
        }
        if P::STATE_MACHINE.is_some() && work != Work::Install {
            self.commit_interval =
                COMMIT_INTERVAL.max(self.last_commit.0.elapsed() * INTERVAL_PER_SAVE);
        }
        Ok(Some(work))
    }
}
