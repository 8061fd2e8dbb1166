//! Applies entries, and schedules database commits and the installation of snapshots.
//!
//! In this module, "commit" means a database commit, not Raft's. A commit, an installation or a
//! batch of a `StateMachine` moves the store to a background thread. Further entries and reads wait
//! for it, while replication and heartbeats continue.

use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::Result;
use mio::Waker;
use raft_log::{Entries, Entry, Index, NodeId, Position, Snapshot};

use super::batch::{Batch, BatchResults};
use super::clock::LogClock;
use super::snapshots::Plan;
use super::task::{Task, Worker};
use crate::program::Program;
use crate::state_machine::without_schemas;
use crate::store::{MemberRegistry, Store};

/// Interval between database commits. After a crash, later entries are replayed from the WAL.
pub(super) const COMMIT_INTERVAL: Duration = Duration::from_secs(5);
/// Saving a large in-memory state is slow, so the interval is at least this many times as long.
const INTERVAL_PER_SAVE: u32 = 20;

/// Why a background thread has the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Batch,
    Commit,
    CommitForSnapshot(Plan),
    Install,
}

type StoreTask<P> = Task<(Store<P>, BatchResults)>;

#[derive(Debug)]
pub(super) struct State<P> {
    pub(super) store: Store<P>,
    /// The last log index at startup, and the registry as of that index.
    at_start: (Index, MemberRegistry),
    pub(super) clock: LogClock,
    waker: Arc<Waker>,
    background: Option<(Work, StoreTask<P>)>,
    /// Dropped after `background`, which cancels its task.
    worker: Worker,
    /// The committed entry at which this release had to stop applying.
    pub(super) unsupported: Option<Index>,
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
    ) -> Result<Self> {
        Ok(Self {
            worker: Worker::new()?,
            unsupported: None,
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
        })
    }

    /// Whether this server started with an empty log, and no client has written yet.
    pub(super) fn is_new_cluster(&self) -> bool {
        self.at_start.0 == 0 && !self.store.has_had_clients()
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
    /// Returns the results of a batch that was running.
    pub(super) fn quiesce(&mut self) -> Result<BatchResults> {
        self.deferred.clear();
        self.next_install = None;
        self.unsupported = None;
        let mut results = BatchResults::default();
        if let Some((_, task)) = self.background.take() {
            (self.store, results) = task.wait()?;
        }
        Ok(results)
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

    /// Runs a batch. A `Program`'s reads are single lookups, so its batches are not worth a switch
    /// of threads. The results of a `StateMachine` come from `poll`.
    pub(super) fn run(&mut self, batch: Batch) -> Result<Option<BatchResults>> {
        if P::STATE_MACHINE.is_none() {
            return Ok(Some(batch.run(&mut self.store)?));
        }
        self.start(Work::Batch, move |store, _| Ok(batch.run(store)?))?;
        Ok(None)
    }

    fn start(
        &mut self,
        work: Work,
        run: impl FnOnce(&mut Store<P>, &AtomicBool) -> Result<BatchResults> + Send + 'static,
    ) -> Result<()> {
        let mut store = self.store.detach();
        let task = self.worker.submit(&self.waker, move |cancelled| {
            run(&mut store, cancelled).map(|results| (store, results))
        })?;
        self.background = Some((work, task));
        Ok(())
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
        self.unsupported = None;
        self.start(Work::Install, move |store, cancelled| {
            store.install(&snapshot, &dir, cancelled)?;
            Ok(BatchResults::default())
        })
    }

    /// Whether the commit interval has elapsed, and entries were applied in it.
    pub(super) fn is_commit_due(&self) -> bool {
        let (started, committed) = self.last_commit;
        started.elapsed() >= self.commit_interval && self.store.applied() != committed
    }

    pub(super) fn start_commit(&mut self, snapshot: Option<Plan>) -> Result<()> {
        let work = snapshot.map_or(Work::Commit, Work::CommitForSnapshot);
        self.last_commit = (Instant::now(), self.store.applied());
        self.start(work, move |store, _| {
            match snapshot {
                Some(Plan::Legacy) => without_schemas(|| store.commit())?,
                Some(Plan::Reclaim) => store.commit_and_shrink()?,
                _ => store.commit()?,
            }
            Ok(BatchResults::default())
        })
    }

    /// Returns the work that has finished since the last call.
    pub(super) fn poll(&mut self) -> Result<Option<(Work, BatchResults)>> {
        let background = self.background.as_ref();
        let Some((work, done)) = background.and_then(|(work, task)| Some((*work, task.poll()?)))
        else {
            return Ok(None);
        };
        let (store, results) = done?;
        (self.store, self.background) = (store, None);
        if let Some((snapshot, dir)) = self.next_install.take() {
            self.install(snapshot, dir)?;
            // Only the clients' results outlast the replaced state.
            let BatchResults {
                replies, answers, ..
            } = results;
            return Ok(Some((
                Work::Batch,
                BatchResults {
                    replies,
                    answers,
                    ..BatchResults::default()
                },
            )));
        }
        if P::STATE_MACHINE.is_some() && !matches!(work, Work::Install | Work::Batch) {
            self.commit_interval =
                COMMIT_INTERVAL.max(self.last_commit.0.elapsed() * INTERVAL_PER_SAVE);
        }
        Ok(Some((work, results)))
    }
}
