//! Applies entries, and schedules database commits and snapshots.
//!
//! In this module, "commit" means a database commit, not Raft's. Commits and snapshots run on
//! background threads. A commit takes the only write transaction, so applying entries and serving
//! reads wait for it, while replication and heartbeats continue.

use std::mem;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mio::Waker;
use raft_log::{Entries, Entry, Index, Position};

use super::clock::LogClock;
use crate::program::Program;
use crate::protocol::Effect;
use crate::store::{MemberRegistry, Store};

/// Interval between database commits. After a crash, later entries are replayed from the WAL.
pub(super) const COMMIT_INTERVAL: Duration = Duration::from_secs(5);

/// A snapshot's last entry, and its bytes.
type BuiltSnapshot = (Position, Arc<[u8]>);

#[derive(Debug)]
pub(super) struct StateMachine<P> {
    pub(super) store: Store<P>,
    /// The last log index at startup, and the registry as of that index.
    at_start: (Index, MemberRegistry),
    pub(super) clock: LogClock,
    waker: Arc<Waker>,
    commit: CommitState,
    snapshot: SnapshotState,
}

#[derive(Debug)]
struct CommitState {
    started_at: Instant,
    /// The last applied entry included in the latest commit.
    last: Position,
    in_progress: Option<Receiver<Result<()>>>,
    /// Entries to apply once the commit finishes.
    deferred: Vec<Entry>,
}

#[derive(Debug, Default)]
struct SnapshotState {
    in_progress: Option<Receiver<Result<BuiltSnapshot>>>,
    /// Whether to build a snapshot when the commit in progress finishes.
    follows_commit: bool,
    is_requested: bool,
    /// Bytes of entries applied since the last snapshot.
    bytes: u64,
}

/// The results of applied commands, and whether the peer addresses or the registry changed.
#[derive(Debug)]
pub(super) struct ApplyResult {
    pub(super) effects: Vec<(Position, Effect)>,
    pub(super) addresses: bool,
    pub(super) registry: bool,
}

impl<P: Program> StateMachine<P> {
    pub(super) fn new(
        store: Store<P>,
        at_start: (Index, MemberRegistry),
        waker: Arc<Waker>,
    ) -> Self {
        let (last, clock) = (store.applied(), LogClock::new(store.clock()));
        Self {
            store,
            at_start,
            clock,
            waker,
            commit: CommitState {
                started_at: Instant::now(),
                last,
                in_progress: None,
                deferred: Vec::new(),
            },
            snapshot: SnapshotState::default(),
        }
    }

    /// Whether a database commit is in progress, which makes the store unavailable.
    pub(super) fn is_committing(&self) -> bool {
        self.commit.in_progress.is_some()
    }

    /// Queues entries to be applied after the commit.
    pub(super) fn defer(&mut self, entries: Entries) {
        self.commit.deferred.extend(entries);
    }

    /// Drops the deferred entries when the log is reset.
    pub(super) fn clear_deferred(&mut self) {
        self.commit.deferred.clear();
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

    pub(super) fn apply(
        &mut self,
        entries: &[Entry],
        since_start: Duration,
    ) -> Result<ApplyResult> {
        let before = (self.store.addresses().len(), self.store.registry_version());
        let mut effects = Vec::new();
        self.store
            .run(entries, |at, effect| effects.push((at, effect)))?;
        self.snapshot.bytes += entries.iter().map(Entry::size).sum::<u64>();
        self.clock.observe(self.store.clock(), since_start);
        Ok(ApplyResult {
            effects,
            addresses: before.0 != self.store.addresses().len(),
            registry: before.1 != self.store.registry_version(),
        })
    }

    pub(super) fn restore(&mut self, last: Position, data: &[u8]) -> Result<()> {
        self.snapshot.bytes = 0;
        Ok(self.store.restore(last, data)?)
    }

    pub(super) fn request_snapshot(&mut self) {
        self.snapshot.is_requested = true;
    }

    /// Starts a commit if the interval has elapsed or a snapshot is due. A snapshot is due on
    /// request or after `snapshot_bytes` of entries, if the applied index is past `snapshot_index`.
    pub(super) fn maybe_start_commit(
        &mut self,
        snapshot_bytes: u64,
        snapshot_index: Index,
    ) -> Result<()> {
        let applied = self.store.applied();
        let is_due = self.snapshot.is_requested || self.snapshot.bytes >= snapshot_bytes;
        let start_snapshot =
            is_due && applied.index > snapshot_index && self.snapshot.in_progress.is_none();
        let commit_is_due =
            self.commit.started_at.elapsed() >= COMMIT_INTERVAL && applied != self.commit.last;
        if self.is_committing() || !start_snapshot && !commit_is_due {
            return Ok(());
        }
        if start_snapshot {
            self.snapshot = SnapshotState {
                follows_commit: true,
                ..SnapshotState::default()
            };
        }
        (self.commit.started_at, self.commit.last) = (Instant::now(), applied);
        let commit = self.store.begin_commit()?;
        self.commit.in_progress = Some(self.spawn_task(move || Ok(commit()?)));
        Ok(())
    }

    /// Returns the deferred entries if a commit has finished since the last call.
    pub(super) fn poll_commit(&mut self) -> Result<Option<Vec<Entry>>> {
        let Some(result) = self.commit.in_progress.as_ref().map(Receiver::try_recv) else {
            return Ok(None);
        };
        match result {
            Err(TryRecvError::Empty) => return Ok(None),
            result => result.context("the database commit thread has exited")??,
        }
        self.commit.in_progress = None;
        if mem::take(&mut self.snapshot.follows_commit) {
            let (last, serialize) = (self.commit.last, self.store.snapshot_committed()?);
            let snapshot = self.spawn_task(move || Ok((last, Arc::from(serialize()?))));
            self.snapshot.in_progress = Some(snapshot);
        }
        Ok(Some(mem::take(&mut self.commit.deferred)))
    }

    /// Returns the snapshot if the background thread has finished building it.
    pub(super) fn poll_snapshot(&mut self) -> Result<Option<BuiltSnapshot>> {
        let built = self.snapshot.in_progress.as_ref();
        let Some(built) = built.and_then(|built| built.try_recv().ok()) else {
            return Ok(None);
        };
        self.snapshot.in_progress = None;
        built.context("cannot build a snapshot").map(Some)
    }

    /// Runs `work` on a new thread, and wakes the event loop when it is done.
    fn spawn_task<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Receiver<Result<T>> {
        let (sender, receiver) = mpsc::channel();
        let waker = self.waker.clone();
        thread::spawn(move || {
            let sent = sender.send(work());
            // The server may have stopped.
            let _gone = sent.is_err() || waker.wake().is_err();
        });
        receiver
    }
}
