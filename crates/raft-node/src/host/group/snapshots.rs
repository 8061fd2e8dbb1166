//! Decides when to compact the log, transfers snapshots, and removes their files.

use std::sync::Arc;

use raft_log::progress::Mode;
use raft_log::snapshot_files::{FileError, FileMessage, SnapshotFile, SnapshotFiles};
use raft_log::{Index, Message, Position, Snapshot, Time};

use super::Group;
use super::requests::{Attempt, Origin, Pending};
use crate::NodeId;
use crate::backup::PinnedSnapshot;
use crate::disk::{Prefixed, Storage};
use crate::host::job::GroupJob;
use crate::host::message::GroupMessage;
use crate::host::request::Operation;
use crate::host::{Response, Shared};
use crate::replica::{Save, Saved, SnapshotStore, manifest_snapshot_file};

/// A snapshot transfer counts as active for this many election timeouts after its latest block.
const TRANSFER_TIMEOUTS: Time = 10;
/// The minimum amount of garbage that justifies a snapshot to reclaim it.
const RECLAIM_BYTES_MIN: u64 = 1 << 20;

/// A new snapshot that does not replace the log until a quorum has verified its state. If an
/// incorrect snapshot replaced the log, the correct state could no longer be rebuilt, and copies of
/// the snapshot on other members would outvote it.
struct Candidate {
    last: Position,
    data: Arc<[u8]>,
    /// The minimum log index that a verified digest must have in order to confirm the snapshot's
    /// state.
    needed: Index,
    has_requested: bool,
    /// The time at which the snapshot is adopted even if it is unverified. Verification may need
    /// the digest of a member that is itself waiting for the snapshot.
    adopt_at: Time,
}

pub(super) struct Snapshots {
    candidate: Option<Box<Candidate>>,
    files: Box<SnapshotFiles<Prefixed>>,
    /// Whether a running job is writing or removing snapshot files.
    pub(super) is_busy: bool,
    /// Whether a follower or a request waits for a snapshot file.
    pub(super) needs_file: bool,
    /// Whether the snapshot and the log are much larger than the state.
    has_garbage: bool,
    has_freed_space: bool,
    /// The size of the latest snapshot that this replica has written.
    bytes: u64,
    error: Option<String>,
    retry_at: Time,
    started_at: Time,
    /// The time until which an unverified snapshot is not offered to followers.
    withheld_until: Option<Time>,
    /// New snapshots are postponed until this time, because a new snapshot would restart the
    /// transfer that is in progress.
    transfer_until: Time,
    pub(super) blocks_sent: u64,
    damaged: Option<SnapshotFile>,
    /// The number of files that this replica has written since it started.
    written: u64,
    /// Whether the state was replaced since the running snapshot began.
    is_outdated: bool,
    needs_cleanup: bool,
    pins: Arc<()>,
}

impl Snapshots {
    pub(super) fn new(store: &SnapshotStore, needs_cleanup: bool) -> Self {
        Self {
            files: Box::new(SnapshotFiles::new(store.files())),
            candidate: None,
            is_busy: false,
            needs_file: false,
            has_garbage: false,
            has_freed_space: false,
            bytes: 0,
            error: None,
            retry_at: 0,
            started_at: 0,
            withheld_until: None,
            transfer_until: 0,
            blocks_sent: 0,
            damaged: None,
            written: 0,
            is_outdated: false,
            needs_cleanup,
            pins: Arc::default(),
        }
    }

    /// Invalidates unverified snapshots when the state is replaced, because later digests say
    /// nothing about them.
    pub(super) fn invalidate(&mut self) {
        (self.candidate, self.is_outdated) = (None, true);
    }

    pub(super) fn mark_damaged(&mut self, snapshot: &Snapshot) {
        self.damaged = manifest_snapshot_file(snapshot.data());
    }
}

impl Group {
    /// Whether the total size of all logs exceeds `factor` times the budget, and this group's log
    /// is at least of average size.
    pub(in crate::host) fn exceeds_budget(&self, shared: &Shared, factor: u64) -> bool {
        shared.log_bytes / factor > shared.config.log_bytes
            && self.log_bytes >= shared.log_bytes / shared.group_count
    }

    /// Whether the log is so large that commands must wait for a compaction. Returns `false` if
    /// there are no committed entries to compact.
    pub(super) fn is_log_full(&self, shared: &Shared) -> bool {
        self.exceeds_budget(shared, 2) && self.driver.raft().commit() > self.snapshot_index()
    }

    /// Whether a follower must drop entries with commands for lack of space. A full log still
    /// accepts entries while a candidate snapshot is waiting for a digest, which needs later
    /// entries.
    pub(super) fn lacks_space_for_entries(&self, shared: &Shared) -> bool {
        shared.is_disk_full() || self.is_log_full(shared) && self.snapshots.candidate.is_none()
    }

    fn snapshot_file(&self) -> Option<SnapshotFile> {
        manifest_snapshot_file(self.driver.raft().log().snapshot().data())
            .filter(|file| Some(*file) != self.snapshots.damaged)
    }

    pub(super) fn record_state_size(&mut self, state_bytes: Option<u64>, has_freed_space: bool) {
        self.snapshots.has_freed_space |= has_freed_space;
        if let Some(state_bytes) = state_bytes {
            let stored = self.log_bytes + self.snapshot_file().map_or(0, |file| file.size());
            self.snapshots.has_garbage = stored > 3 * state_bytes + RECLAIM_BYTES_MIN;
        }
    }

    /// Whether the state can be rebuilt from the snapshot and the log, without the engine's
    /// checkpoint.
    pub(super) fn can_rebuild(&self) -> bool {
        !self.is_repairing && (self.snapshot_index() == 0 || self.snapshot_file().is_some())
    }

    /// Whether compaction must wait because the state may be wrong. A diverged replica sends no
    /// snapshots, so it may compact once its log exceeds the budget, in order to keep voting.
    fn must_postpone_compaction(&self, shared: &Shared) -> bool {
        match self.driver.has_diverged() {
            true => !self.exceeds_budget(shared, 1),
            false => self.driver.is_disputed() && self.can_rebuild(),
        }
    }

    /// When the next snapshot may start, if one is needed.
    pub(super) fn next_snapshot_time(&self, shared: &Shared) -> Option<Time> {
        let (snapshots, applier) = (&self.snapshots, &self.applier);
        let is_urgent = self.exceeds_budget(shared, 1);
        let is_wanted = match shared.is_stopping {
            // At shutdown, take a snapshot only if this node's version has been agreed. Until then,
            // it must remain possible to downgrade the node.
            true => {
                applier.state.last_command > self.snapshot_index()
                    && applier
                        .state
                        .agreed
                        .is_some_and(|agreed| agreed.version == shared.release.version)
                    && !self.driver.has_work()
            }
            false => {
                snapshots.needs_file
                    || snapshots.has_garbage
                    || snapshots.has_freed_space && shared.is_disk_low()
                    || self.log_bytes >= shared.config.snapshot_bytes.max(snapshots.bytes)
            }
        };
        let is_possible = (is_urgent || is_wanted)
            && !self.must_postpone_compaction(shared)
            && snapshots.candidate.is_none()
            && !snapshots.is_busy
            && applier.failure.is_none()
            && applier.index == applier.state.applied.index
            && (applier.index > self.snapshot_index()
                || snapshots.needs_file && applier.index == self.snapshot_index().max(1));
        let transfer_until = if shared.is_stopping {
            0
        } else {
            snapshots.transfer_until
        };
        is_possible.then_some(snapshots.retry_at.max(transfer_until))
    }

    pub(super) fn begin_snapshot(&mut self, shared: &mut Shared, index: Index) -> Save {
        (self.snapshots.is_busy, self.snapshots.has_freed_space) = (true, false);
        (self.snapshots.is_outdated, self.snapshots.has_garbage) = (false, false);
        self.snapshots.started_at = shared.now;
        Save {
            index,
            file_id: shared.random(),
            needs_file: self.snapshots.needs_file,
        }
    }

    pub(super) fn finish_snapshot(&mut self, shared: &mut Shared, saved: Saved) {
        let snapshots = &mut self.snapshots;
        snapshots.is_busy = false;
        snapshots.error = saved
            .as_ref()
            .err()
            .map(|error| format!("cannot write a snapshot: {error}"));
        snapshots.has_garbage |= saved.is_err();
        if let Some(error) = &snapshots.error {
            log::warn!("node {}, group {}: {error}", shared.config.id, self.id);
            if shared.is_stopping {
                shared.stop_error = Some(format!(
                    "group {}: {error}; the next start replays its log",
                    self.id
                ));
            }
            snapshots.retry_at = shared.now + shared.election_timeout;
        }
        if let Ok((last, data)) = saved
            && !snapshots.is_outdated
        {
            // Allow twice the snapshot's duration for verification. A digest can take as long as a
            // snapshot, and may first have to wait for another batch.
            let digest_time = 2 * (shared.now - snapshots.started_at);
            let (needed, adopt_at) = (
                last.index.min(self.applier.state.last_command),
                shared.now + shared.request_timeout / 2 + digest_time,
            );
            snapshots.candidate = Some(Box::new(Candidate {
                last,
                data,
                needed,
                has_requested: false,
                adopt_at,
            }));
        }
        snapshots.needs_cleanup = true;
    }

    /// Adopts or discards the candidate snapshot. If the candidate must wait longer for
    /// verification, returns the time at which it will be adopted anyway.
    pub(super) fn resolve_candidate_snapshot(&mut self, shared: &mut Shared) -> Option<Time> {
        let mut candidate = self.snapshots.candidate.take()?;
        if self.must_postpone_compaction(shared) || candidate.last.index > self.applier.index {
            return None;
        }
        let is_verified = self.meta.verified.map_or(0, |digest| digest.index) >= candidate.needed;
        if is_verified
            || shared.is_stopping
            || self.meta.has_diverged
            || shared.now >= candidate.adopt_at
        {
            self.adopt_snapshot(shared, candidate.last, candidate.data);
            return None;
        }
        candidate.has_requested |= self
            .driver
            .latest_digest()
            .is_some_and(|it| it.index >= candidate.needed);
        if !candidate.has_requested && !self.requests.has_internal {
            candidate.has_requested = true;
            self.submit(shared, Origin::Internal, Operation::Digest);
        }
        Some(self.snapshots.candidate.insert(candidate).adopt_at)
    }

    fn adopt_snapshot(&mut self, shared: &Shared, last: Position, data: Arc<[u8]>) {
        let snapshots = &mut self.snapshots;
        let file = manifest_snapshot_file(&data);
        snapshots.bytes = file.map_or(0, |file| file.size());
        snapshots.needs_file &= file.is_none();
        snapshots.written += u64::from(file.is_some());
        snapshots.has_garbage &= last.index < self.applier.state.last_command;
        if last.index == self.snapshot_index() {
            return self.driver.raft_mut().replace_snapshot(shared.now, data);
        }
        let catch_up_bytes = shared
            .config
            .snapshot_bytes
            .min(shared.config.log_bytes / shared.group_count)
            / 4;
        self.driver
            .compact(shared.now, last, data, catch_up_bytes)
            .expect("a manifest of one file is short");
    }

    pub(super) fn attempt_snapshot(&mut self, shared: &Shared, request: &mut Pending) -> Attempt {
        // Wait for a newly written snapshot. An existing file is not reused, because it may have
        // become corrupt.
        if request.progress == 0 {
            request.progress = self.snapshots.written + 1;
        }
        match self.snapshot_file().filter(|file| {
            file.last().index >= request.index && self.snapshots.written >= request.progress
        }) {
            None => self.wait_for_snapshot(shared, request),
            Some(_) if !self.driver.raft().is_snapshot_durable() => {
                Attempt::Wait("the log cannot be written".to_owned())
            }
            Some(file) => {
                let snapshot = PinnedSnapshot {
                    store: shared.snapshot_store(self.id),
                    file,
                    _pin: self.snapshots.pins.clone(),
                };
                Attempt::Done(Ok(Response {
                    index: file.last().index,
                    bytes: Vec::new().into(),
                    snapshot: Some(Box::new(snapshot)),
                }))
            }
        }
    }

    pub(super) fn wait_for_snapshot(&mut self, shared: &Shared, request: &mut Pending) -> Attempt {
        let snapshots = &mut self.snapshots;
        snapshots.needs_file = true;
        let is_working = snapshots.is_busy
            || snapshots.candidate.is_some()
            || self.applier.replica.is_none()
            || shared.now < snapshots.transfer_until;
        if is_working && snapshots.error.is_none() && self.driver.is_serving() {
            request.deadline = shared.now + shared.request_timeout;
        }
        Attempt::Wait(
            self.snapshot_blocked_reason()
                .map_or_else(|| self.describe_wait(shared), str::to_owned),
        )
    }

    /// Returns the reason why no snapshot can be taken, if there is one.
    pub(super) fn snapshot_blocked_reason(&self) -> Option<&str> {
        let disputed = "the replicas' states differ, and the voters that could decide do not \
            answer: start or remove them";
        let disputed = (self.driver.is_disputed() && self.can_rebuild()).then_some(disputed);
        self.snapshots.error.as_deref().or(disputed)
    }

    /// Whether to withhold the snapshot from followers. This is the case if it was adopted without
    /// verification, for example at shutdown, and the members that do not need it can still form a
    /// quorum to verify it.
    fn should_withhold_snapshot(&mut self, shared: &Shared) -> bool {
        let (raft, index) = (self.driver.raft(), self.snapshot_index());
        let needed = match self.applier.index >= index {
            true => index.min(self.applier.state.last_command),
            false => index,
        };
        if self.meta.verified.map_or(0, |digest| digest.index) >= needed {
            self.snapshots.withheld_until = None;
            return false;
        }
        let can_verify = raft.log().membership().has_quorum(|id| {
            let mut followers = raft.progress();
            shared.peers.is_up(id)
                && !followers
                    .any(|(node, it)| node == id && matches!(it.mode, Mode::Snapshot { .. }))
        });
        let limit = shared.now + shared.request_timeout / 2;
        // Restart the timeout while the state machine is still loading or hashing the state.
        if self.driver.latest_digest().is_none() && self.applier.replica.is_none() {
            self.snapshots.withheld_until = Some(limit);
        }
        can_verify && shared.now < *self.snapshots.withheld_until.get_or_insert(limit)
    }

    /// Offers the snapshot to a follower, based on Raft's snapshot message. Raft repeats that
    /// message after each heartbeat.
    pub(super) fn offer_snapshot(&mut self, shared: &mut Shared, to: NodeId, message: &Message) {
        let Some(release) = shared.peers.release(to).filter(|_| !self.meta.has_diverged) else {
            return;
        };
        if release.version < shared.release.version {
            return shared.peers.warn(format!(
                "node {to} needs a snapshot of version {}: upgrade it",
                shared.release.version
            ));
        }
        match (self.snapshot_file(), FileMessage::offer(message)) {
            (None, _) => (self.snapshots.needs_file, self.snapshots.transfer_until) = (true, 0),
            (_, None) => self.driver.raft_mut().restart_snapshot(to),
            _ if self.should_withhold_snapshot(shared) => {}
            (_, Some(offer)) => self.send(shared, to, GroupMessage::File(offer)),
        }
    }

    pub(super) fn receive_file(&mut self, shared: &mut Shared, from: NodeId, message: FileMessage) {
        let snapshots = &mut self.snapshots;
        if !matches!(message, FileMessage::Request { .. }) {
            if snapshots.is_busy || shared.is_disk_full() || self.applier.is_draining {
                return;
            }
            // Remove the damaged file first. Otherwise, if the leader offers the same file, it
            // would not be downloaded.
            if let Some(damaged) = snapshots.damaged.take_if(|_| self.is_repairing) {
                let _missing = snapshots.files.storage_mut().remove(&damaged.name());
            }
            snapshots.needs_cleanup = true;
        }
        match snapshots
            .files
            .receive(self.driver.raft_mut(), shared.now, from, message)
        {
            Ok(None) => {}
            Ok(Some((to, message))) => {
                if let FileMessage::Block { block, .. } = message {
                    let file = manifest_snapshot_file(self.driver.raft().log().snapshot().data());
                    let is_last = file.is_some_and(|file| block + 1 == file.blocks());
                    let timeouts = if is_last { 1 } else { TRANSFER_TIMEOUTS };
                    snapshots.blocks_sent += 1;
                    snapshots.transfer_until = shared.now + timeouts * shared.election_timeout;
                }
                self.send(shared, to, GroupMessage::File(message));
            }
            Err(error) => {
                shared.peers.warn(format!(
                    "group {}: cannot transfer a snapshot: {error}",
                    self.id
                ));
                if matches!(error, FileError::Damaged(_)) {
                    snapshots.mark_damaged(self.driver.raft().log().snapshot());
                    (snapshots.needs_file, snapshots.transfer_until) = (true, 0);
                }
            }
        }
    }

    /// Removes the files of earlier snapshots, once no snapshot file is being read or written.
    /// Returns when to try again.
    pub(super) fn remove_old_snapshot_files(&mut self, shared: &mut Shared) -> Option<Time> {
        let (index, raft) = (self.snapshot_index(), self.driver.raft());
        // Postpone the cleanup until the replica has caught up, because it may resume a download
        // that began before the restart.
        if !self.snapshots.needs_cleanup
            || self.snapshots.is_busy
            || self.snapshots.candidate.is_some()
            || self.applier.index < index
            || self.applier.failure.is_some()
            || !raft.is_snapshot_durable()
            || self.snapshots.written == 0 && !self.has_current_commit_index()
            || self.snapshots.files.downloading(raft).is_some()
        {
            return None;
        }
        if Arc::strong_count(&self.snapshots.pins) > 1 {
            return Some(shared.now + shared.heartbeat_interval());
        }
        let (store, kept) = (
            shared.snapshot_store(self.id),
            manifest_snapshot_file(raft.log().snapshot().data()),
        );
        // Replace the storage handle to close the files of abandoned downloads.
        *self.snapshots.files.storage_mut() = store.files();
        (self.snapshots.needs_cleanup, self.snapshots.is_busy) = (false, true);
        shared.spawn_for(self.id, move || {
            if let Err(error) = store
                .files()
                .remove_all_except(kept.map(|file| file.name()).as_deref())
            {
                log::warn!(
                    "group {}: cannot remove old snapshots: {error}",
                    store.group
                );
            }
            GroupJob::Cleaned
        });
        None
    }
}
