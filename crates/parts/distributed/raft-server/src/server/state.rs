//! Applies entries, and schedules database commits and the installation of snapshots.
//!
//! In this module, "commit" means a database commit, not Raft's. A commit, an installation or a
//! batch of a `StateMachine` moves the store to a background thread. Further entries and reads wait
//! for it, while replication and heartbeats continue.

use std::mem;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::Result;
use mio::Waker;
use raft_log::{Index, NodeId, Position};

use super::batch::{Batch, BatchResults};
use super::clock::LogClock;
use super::snapshots::Plan;
use super::task::{Task, Worker};
use crate::program::Program;
use crate::store::{MemberRegistry, Store};

/// Interval between database commits. After a crash, later entries are replayed from the WAL.
pub(super) const COMMIT_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum commit interval, as a multiple of the time that saving the in-memory state takes.
const INTERVAL_PER_SAVE: u32 = 20;

/// The kind of work for which a background thread holds the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Batch,
    Commit,
    CommitForSnapshot(Plan),
    /// A batch that starts with a snapshot.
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
    /// The background thread. It is dropped after `background`, whose drop cancels the running
    /// task.
    worker: Worker,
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
            at_start,
            clock: LogClock::new(store.clock()),
            waker,
            background: None,
            last_commit: (Instant::now(), store.applied()),
            commit_interval: COMMIT_INTERVAL,
            addresses: store.addresses().to_vec(),
            store,
        })
    }

    /// Whether the cluster is new: this server started with an empty log, and no client has written
    /// yet.
    pub(super) fn is_new_cluster(&self) -> bool {
        self.at_start.0 == 0 && !self.store.has_had_clients()
    }

    /// Whether a background thread has the store.
    pub(super) fn is_busy(&self) -> bool {
        self.background.is_some()
    }

    pub(super) fn is_installing(&self) -> bool {
        matches!(self.background, Some((Work::Install, _)))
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

    /// Runs a batch. A `Program`'s batch runs on the calling thread unless it installs a snapshot
    /// or commits, because its reads are single lookups. Other batches run in the background, and
    /// `poll` returns their results.
    pub(super) fn run(
        &mut self,
        batch: Batch,
        snapshot_dir: &Path,
    ) -> Result<Option<BatchResults>> {
        let work = match batch.work.snapshot {
            Some(_) => Work::Install,
            None if P::STATE_MACHINE.is_some() || batch.commits_database() => Work::Batch,
            None => {
                return batch
                    .run(&mut self.store, snapshot_dir, &AtomicBool::new(false))
                    .map(Some);
            }
        };
        let dir = snapshot_dir.to_path_buf();
        self.start_in_background(work, move |store, cancelled| {
            batch.run(store, &dir, cancelled)
        })?;
        Ok(None)
    }

    fn start_in_background(
        &mut self,
        work: Work,
        run: impl FnOnce(&mut Store<P>, &AtomicBool) -> Result<BatchResults> + Send + 'static,
    ) -> Result<()> {
        let mut store = self.store.take_for_background();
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

    /// Whether the commit interval has elapsed, and entries were applied in it.
    pub(super) fn is_commit_due(&self) -> bool {
        let (started, committed) = self.last_commit;
        started.elapsed() >= self.commit_interval && self.store.applied() != committed
    }

    pub(super) fn start_commit(&mut self, snapshot: Option<Plan>) -> Result<()> {
        let work = snapshot.map_or(Work::Commit, Work::CommitForSnapshot);
        self.last_commit = (Instant::now(), self.store.applied());
        self.start_in_background(work, move |store, _| {
            match snapshot {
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
        Ok(Some(self.finish(work, done?)))
    }

    /// Like `poll`, but blocks while work is running.
    pub(super) fn wait(&mut self) -> Result<Option<(Work, BatchResults)>> {
        let Some((work, task)) = self.background.take() else {
            return Ok(None);
        };
        Ok(Some(self.finish(work, task.wait()?)))
    }

    fn finish(
        &mut self,
        work: Work,
        (store, results): (Store<P>, BatchResults),
    ) -> (Work, BatchResults) {
        (self.store, self.background) = (store, None);
        if P::STATE_MACHINE.is_some() && !matches!(work, Work::Install | Work::Batch) {
            self.commit_interval =
                COMMIT_INTERVAL.max(self.last_commit.0.elapsed() * INTERVAL_PER_SAVE);
        }
        (work, results)
    }
}
