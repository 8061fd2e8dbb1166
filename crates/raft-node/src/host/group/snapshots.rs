//! Decides when to compact the log, and removes the files of earlier snapshots.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use raft_log::snapshot_files::SnapshotFile;
use raft_log::{Index, Position, Snapshot, Time};

use super::archive::Segment;
use super::health::SAVE_TIMEOUTS;
use super::requests::{Attempt, Origin, Pending};
use super::{ENTRY_OVERHEAD_BYTES, Group};
use crate::Error;
use crate::backup::PinnedSnapshot;
use crate::host::job::{GroupJob, JobKind};
use crate::host::metrics::seconds;
use crate::host::request::Operation;
use crate::host::{Response, Shared};
use crate::replica::{Results, Save, Saved, manifest_snapshot_file};

/// The maximum number of times that the delay between failed snapshots doubles.
const BACKOFF_STEPS: u32 = 5;
/// The minimum amount of garbage that justifies a snapshot to reclaim it.
const RECLAIM_BYTES_MIN: u64 = 1 << 20;
/// The number of entries after the last command, such as ticks, that justifies a compaction.
const IDLE_ENTRIES_MIN: u64 = 64;
/// What stays in memory of a log of such entries.
const IDLE_CATCH_UP_BYTES: u64 = 256;

/// A new snapshot that does not replace the log until a quorum has verified its state. If an
/// incorrect snapshot replaced the log, the correct state could no longer be rebuilt, and copies of
/// the snapshot on other members would outvote it.
struct Candidate {
    last: Position,
    data: Arc<[u8]>,
    /// The entries before `last` that followers still need.
    segment: Option<Segment>,
    /// The minimum log index that a verified digest must have in order to confirm the snapshot's
    /// state.
    needed: Index,
    has_requested: bool,
    /// The time at which the snapshot is adopted even if it is unverified. Verification may need
    /// the digest of a member that is itself waiting for the snapshot.
    adopt_at: Time,
}

#[derive(Default)]
pub(super) struct Snapshots {
    candidate: Option<Box<Candidate>>,
    /// The names of the group's files. Some may not exist.
    pub(super) files: BTreeSet<String>,
    /// Whether a snapshot is being written. The group then has a snapshot slot.
    pub(super) is_busy: bool,
    waits_for_slot: bool,
    /// Whether a job is removing files.
    pub(super) is_cleaning: bool,
    /// Whether a follower or a request waits for a snapshot file.
    pub(super) needs_file: bool,
    needs_backup: bool,
    /// The number of snapshots that were begun for backups, and whether the latest snapshot is one.
    backups_begun: u64,
    is_backup: bool,
    /// The number of the latest snapshot for backups that has ended, and its file or error.
    backup: Option<Box<(u64, Result<SnapshotFile, String>)>>,
    /// Whether the application reads the state machine's engine itself, and would see a reload.
    pub(super) has_direct_readers: bool,
    /// Whether the snapshot and the log are much larger than the state.
    has_garbage: bool,
    has_freed_space: bool,
    /// Whether the latest snapshot was begun because the log has grown without commands.
    is_idle: bool,
    /// The size of the state, if a digest or a snapshot has measured it.
    pub(super) state_bytes: Option<u64>,
    error: Option<String>,
    failures: u32,
    retry_at: Time,
    started_at: Time,
    /// The steps of the snapshot that is running or awaited at the latest check, when they last
    /// changed, and when to check again.
    progress: Option<(u64, Time, Time)>,
    /// The time until which an unverified snapshot is not offered to followers.
    pub(super) withheld_until: Option<Time>,
    pub(super) damaged: Option<SnapshotFile>,
    /// Whether this replica has written a file since it started.
    has_written: bool,
    /// Whether the state was replaced since the running snapshot began.
    is_outdated: bool,
    pub(super) needs_cleanup: bool,
    /// Whether the entries for an unreachable follower of unknown position have exceeded the limit.
    pub(super) has_archive_overflowed: bool,
    pins: Arc<()>,
}

impl Snapshots {
    pub(super) fn new(mut files: BTreeSet<String>, snapshot: &Snapshot) -> Self {
        let needs_cleanup = !files.is_empty();
        files.extend(manifest_snapshot_file(snapshot.data()).map(|file| file.name()));
        Self {
            files,
            needs_cleanup,
            ..Self::default()
        }
    }

    /// Invalidates unverified snapshots when the state is replaced, because later digests say
    /// nothing about them.
    pub(super) fn invalidate(&mut self) {
        (self.candidate, self.is_outdated) = (None, true);
    }

    pub(super) fn next_progress_check(&self) -> Option<Time> {
        self.progress.map(|(_, _, check_at)| check_at)
    }

    pub(super) fn mark_damaged(&mut self, snapshot: &Snapshot) {
        self.damaged = manifest_snapshot_file(snapshot.data());
    }
}

impl Group {
    /// Whether the total size of all logs exceeds `factor` times the budget, and this group's log
    /// is at least of average size.
    pub(in crate::host) fn exceeds_budget(&self, shared: &Shared, factor: u64) -> bool {
        shared.charged_log_bytes / factor > shared.config.log_bytes
            && self.charged_log_bytes >= shared.charged_log_bytes / shared.group_count
    }

    /// The size of the state that a compaction writes, as of the last digest or compaction.
    pub(super) fn rewritten_bytes(&self) -> u64 {
        let file_bytes = || self.snapshot_file().map_or(0, |file| file.size());
        match self.applier.is_database {
            true => 0,
            false => self.snapshots.state_bytes.unwrap_or_else(file_bytes),
        }
    }

    /// Whether entries without commands take as much memory as a compaction would write.
    fn has_idle_log(&self) -> bool {
        let first = self.applier.state.last_command.max(self.snapshot_index());
        let entries = self.applier.index.saturating_sub(first);
        entries >= IDLE_ENTRIES_MIN
            && (self.applier.is_database
                || entries * ENTRY_OVERHEAD_BYTES >= self.rewritten_bytes() + self.log_bytes)
    }

    /// How much of a compacted log stays in memory, for followers that lag slightly.
    pub(super) fn catch_up_bytes(&self, shared: &Shared) -> u64 {
        let share = shared.config.log_bytes / shared.group_count;
        match self.snapshots.is_idle {
            true => IDLE_CATCH_UP_BYTES,
            false => shared.config.snapshot_bytes.min(share) / 4,
        }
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

    pub(super) fn snapshot_file(&self) -> Option<SnapshotFile> {
        manifest_snapshot_file(self.driver.raft().log().snapshot().data())
            .filter(|file| Some(*file) != self.snapshots.damaged)
    }

    pub(super) fn record_state_size(&mut self, state_bytes: Option<u64>, has_freed_space: bool) {
        self.snapshots.has_freed_space |= has_freed_space;
        if let Some(state_bytes) = state_bytes {
            self.snapshots.state_bytes = Some(state_bytes);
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
            false => self.is_tied() && self.can_rebuild(),
        }
    }

    /// When the next snapshot may start, if one is needed. If it is due but no slot is free, the
    /// group joins the queue for one.
    pub(super) fn next_snapshot_time(&mut self, shared: &mut Shared) -> Option<Time> {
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
                    || snapshots.has_freed_space && self.is_disk_low(shared)
                    || self.log_bytes >= shared.config.snapshot_bytes
                        && self.log_bytes >= self.rewritten_bytes()
                    || self.has_idle_log()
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
        let at = is_possible.then_some(snapshots.retry_at)?;
        let slots = &mut shared.snapshot_slots;
        if at > shared.now || slots.has_room(is_urgent || shared.is_stopping) {
            return Some(at);
        }
        if !mem::replace(&mut self.snapshots.waits_for_slot, true) {
            slots.enqueue(self.id);
        }
        None
    }

    /// Whether a snapshot that makes no progress keeps the replica from compacting its log. That is
    /// tolerated for a long time, unless the log is over its budget.
    pub(super) fn is_snapshot_stuck(&mut self, shared: &Shared) -> bool {
        let (snapshots, now, timeout) = (&mut self.snapshots, shared.now, shared.request_timeout);
        if !snapshots.is_busy && !snapshots.waits_for_slot {
            snapshots.progress = None;
            return false;
        }
        let (steps, progressed_at, check_at) = snapshots.progress.get_or_insert((0, now, now));
        if now >= *check_at {
            let current = shared.snapshot_slots.steps(self.id);
            if mem::replace(steps, current) != current {
                *progressed_at = now;
            } else if snapshots.is_busy && (timeout..2 * timeout).contains(&(now - *progressed_at))
            {
                let (node, group) = (shared.config.id, self.id);
                log::warn!("node {node}, group {group}: the snapshot makes no visible progress");
            }
            *check_at = now + timeout.max(1_000);
        }
        let idle = now - *progressed_at;
        idle >= SAVE_TIMEOUTS * timeout || idle >= timeout && self.exceeds_budget(shared, 1)
    }

    pub(in crate::host) fn end_wait_for_snapshot_slot(&mut self) {
        self.snapshots.waits_for_slot = false;
    }

    pub(super) fn begin_snapshot(&mut self, shared: &mut Shared, index: Index) -> Save {
        let is_first = self.snapshot_index() == 0;
        self.snapshots.is_idle = self.has_idle_log();
        let snapshots = &mut self.snapshots;
        (snapshots.is_busy, snapshots.has_freed_space) = (true, false);
        (snapshots.is_outdated, snapshots.has_garbage) = (false, false);
        (snapshots.started_at, snapshots.is_backup) =
            (shared.now, mem::take(&mut snapshots.needs_backup));
        snapshots.backups_begun += u64::from(snapshots.is_backup);
        snapshots.progress = Some((0, shared.now, shared.now + shared.request_timeout));
        Save {
            index,
            file_id: shared.random(),
            needs_file: snapshots.needs_file,
            is_backup: snapshots.is_backup,
            // A reload holds up requests, so it is not repeated for each compaction.
            may_reload: !snapshots.has_direct_readers
                && (is_first || snapshots.is_backup || shared.is_stopping),
            reserve_bytes: shared.config.reserve_bytes,
            activity: shared.snapshot_slots.occupy(self.id),
        }
    }

    /// Starts the part of a snapshot at `index` that does not need the state machine.
    pub(super) fn continue_snapshot(
        &mut self,
        shared: &mut Shared,
        index: Index,
        results: &mut Results,
    ) {
        let Some(save) = results.save.take() else {
            self.snapshots.is_busy = false;
            return shared.snapshot_slots.release(self.id);
        };
        if results.is_untested && self.snapshots.is_backup {
            let cause = "only the values of a backup were tested, but not `load`: implement \
                `StateMachine::open_scratch`";
            shared.peers.warn(cause.to_owned());
        }
        let segment = self.plan_segment(shared, index);
        shared.spawn_for(JobKind::Snapshot, self.id, move || {
            let saved = save();
            let segment = segment.filter(|_| saved.is_ok()).and_then(|it| it.write());
            GroupJob::Saved(saved, segment)
        });
    }

    pub(super) fn finish_snapshot(
        &mut self,
        shared: &mut Shared,
        saved: Saved,
        segment: Option<Segment>,
    ) {
        shared.snapshot_slots.release(self.id);
        let snapshots = &mut self.snapshots;
        (snapshots.is_busy, snapshots.error) = (false, None);
        snapshots
            .files
            .extend(segment.as_ref().map(Segment::file_name));
        match &saved {
            Ok((_, data)) => {
                let file = manifest_snapshot_file(data);
                snapshots.files.extend(file.map(|file| file.name()));
                snapshots.failures = 0;
                let time = seconds(shared.now - snapshots.started_at);
                shared.metrics.snapshot_seconds.record(time);
            }
            Err(error) => self.fail_snapshot(shared, format!("cannot write a snapshot: {error}")),
        }
        let snapshots = &mut self.snapshots;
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
                segment,
                needed,
                has_requested: false,
                adopt_at,
            }));
        }
        snapshots.needs_cleanup = true;
    }

    fn fail_snapshot(&mut self, shared: &mut Shared, error: String) {
        log::warn!("node {}, group {}: {error}", shared.config.id, self.id);
        shared.metrics.snapshot_failures_total.increment(1);
        if shared.is_stopping {
            let id = self.id;
            shared.stop_error = Some(format!(
                "group {id}: {error}; the next start replays its log"
            ));
        }
        let snapshots = &mut self.snapshots;
        if snapshots.is_backup {
            snapshots.backup = Some(Box::new((snapshots.backups_begun, Err(error.clone()))));
            // Nothing repeats a backup by itself, and its failure must not delay compactions.
            snapshots.failures = 0;
        }
        // Those who still wait for a file ask again.
        (snapshots.has_garbage, snapshots.needs_file) = (!snapshots.needs_file, false);
        snapshots.retry_at = shared.now + (shared.election_timeout << snapshots.failures);
        (snapshots.error, snapshots.failures) =
            (Some(error), BACKOFF_STEPS.min(snapshots.failures + 1));
    }

    /// Adopts or discards the candidate snapshot. If the candidate must wait longer for
    /// verification, returns the time at which it will be adopted anyway.
    pub(super) fn resolve_candidate_snapshot(&mut self, shared: &mut Shared) -> Option<Time> {
        let mut candidate = self.snapshots.candidate.take()?;
        if self.must_postpone_compaction(shared) || candidate.last.index > self.applier.index {
            return None;
        }
        let is_verified = self.meta.verified.map_or(0, |digest| digest.index) >= candidate.needed;
        // An engine's checkpoint is never copied to others, and a log cannot rebuild an engine. A
        // file that nobody waits for is not worth a slow digest: followers get it only once a
        // periodic one has verified it.
        let needs_proof = !candidate.data.is_empty()
            && (self.snapshots.needs_file
                || candidate.has_requested
                || self.digests.is_affordable(shared));
        if is_verified
            || !needs_proof
            || shared.is_stopping
            || self.meta.has_diverged
            || shared.now >= candidate.adopt_at
        {
            self.adopt_snapshot(shared, *candidate);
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

    fn adopt_snapshot(&mut self, shared: &Shared, candidate: Candidate) {
        let Candidate {
            last,
            data,
            segment,
            ..
        } = candidate;
        let (snapshots, file) = (&mut self.snapshots, manifest_snapshot_file(&data));
        snapshots.has_garbage &= last.index < self.applier.state.last_command;
        if let Some(file) = file {
            (snapshots.needs_file, snapshots.has_written) = (snapshots.needs_backup, true);
            snapshots.state_bytes = Some(file.size());
            if snapshots.is_backup {
                snapshots.backup = Some(Box::new((snapshots.backups_begun, Ok(file))));
            }
        }
        shared.metrics.snapshots_total.increment(1);
        let event = match file {
            Some(file) => format!("a snapshot of {} bytes", file.size()),
            None => "the engine's checkpoint".to_owned(),
        };
        self.log_event(
            shared,
            format_args!("{event} replaces the log up to entry {}", last.index),
        );
        if last.index == self.snapshot_index() {
            return self.driver.raft_mut().replace_snapshot(shared.now, data);
        }
        let catch_up_bytes = self.catch_up_bytes(shared);
        self.driver
            .compact(shared.now, last, data, catch_up_bytes)
            .expect("a manifest of one file is short");
        self.extend_archive(segment);
    }

    pub(super) fn attempt_snapshot(&mut self, shared: &Shared, request: &mut Pending) -> Attempt {
        // Wait for a newly written snapshot. An existing file is not reused, because it may have
        // become corrupt, or never have been tested.
        let before = *request
            .evidence_index
            .get_or_insert(self.snapshots.backups_begun);
        let is_usable = self.driver.is_serving() && !self.is_tied();
        match self.snapshots.backup.as_deref().filter(|it| it.0 > before) {
            Some((_, Err(error))) => Attempt::Done(Err(Error::Failed(error.clone()))),
            Some(&(_, Ok(file))) if is_usable && self.snapshot_file() == Some(file) => {
                if !self.driver.raft().is_snapshot_durable() {
                    return Attempt::Wait("the log cannot be written".to_owned());
                }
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
            _ => {
                let snapshots = &mut self.snapshots;
                let is_under_way = snapshots.is_backup
                    && snapshots.backups_begun > before
                    && (snapshots.is_busy || snapshots.candidate.is_some());
                snapshots.needs_backup |= !is_under_way;
                self.wait_for_snapshot(shared, request)
            }
        }
    }

    /// Compacts the log of an engine up to what it had applied when the request arrived.
    pub(super) fn attempt_checkpoint(&mut self, shared: &Shared, request: &mut Pending) -> Attempt {
        let index = *request.evidence_index.get_or_insert(self.applier.index);
        if self.snapshot_index() >= index {
            return Attempt::Done(Ok(Response::new(index, Vec::new().into())));
        }
        self.snapshots.has_garbage |= !self.snapshots.is_busy;
        let cause = self.snapshot_blocked_reason().map(str::to_owned);
        Attempt::Wait(cause.unwrap_or_else(|| self.describe_wait(shared)))
    }

    pub(super) fn wait_for_snapshot(&mut self, shared: &Shared, request: &mut Pending) -> Attempt {
        self.snapshots.needs_file = true;
        if !self.extend_while_saving(shared, request) {
            request.deadline = request.deadline.min(shared.now + shared.request_timeout);
        }
        let cause = self.snapshot_blocked_reason().map(str::to_owned);
        Attempt::Wait(cause.unwrap_or_else(|| match self.snapshots.is_busy {
            true => "the snapshot makes no progress: check the disk and `save`".to_owned(),
            false => self.describe_wait(shared),
        }))
    }

    /// Keeps `request` open while a snapshot is being prepared, and returns whether one is.
    pub(super) fn extend_while_saving(&self, shared: &Shared, request: &mut Pending) -> bool {
        let snapshots = &self.snapshots;
        if !snapshots.needs_file || self.applier.failure.is_some() || !self.is_state_trusted() {
            return false;
        }
        if snapshots.is_busy || snapshots.waits_for_slot {
            // The complement differs from the progress of the other phases of a request.
            let steps = !shared.snapshot_slots.steps(self.id);
            request.record_progress(steps, shared.now + SAVE_TIMEOUTS * shared.request_timeout);
            return true;
        }
        let is_working = snapshots.candidate.is_some() || self.is_applying();
        if is_working && snapshots.error.is_none() {
            request.deadline = shared.now + shared.request_timeout;
        }
        false
    }

    /// Returns the reason why no snapshot can be taken, if there is one.
    pub(super) fn snapshot_blocked_reason(&self) -> Option<&str> {
        self.snapshots.error.as_deref().or_else(|| self.outage())
    }

    /// Removes the files of earlier snapshots, once no snapshot file is being read or written.
    /// Returns when to try again.
    pub(super) fn remove_old_snapshot_files(&mut self, shared: &mut Shared) -> Option<Time> {
        let (index, raft) = (self.snapshot_index(), self.driver.raft());
        // Postpone the cleanup until the replica has caught up, because it may resume a download
        // that began before the restart.
        if !self.snapshots.needs_cleanup
            || self.snapshots.is_busy
            || self.snapshots.is_cleaning
            || self.snapshots.candidate.is_some()
            || self.applier.index < index
            || self.applier.failure.is_some()
            || !raft.is_snapshot_durable()
            || !self.snapshots.has_written && !self.has_current_commit_index()
            || self.is_downloading()
            || self.transfers.as_ref().is_some_and(|it| it.is_busy)
        {
            return None;
        }
        if Arc::strong_count(&self.snapshots.pins) > 1 {
            return Some(shared.now + shared.heartbeat_interval());
        }
        let mut kept = self
            .transfers
            .as_ref()
            .map(|it| it.file_names())
            .unwrap_or_default();
        kept.extend(manifest_snapshot_file(raft.log().snapshot().data()).map(|it| it.name()));
        let (snapshots, store) = (&mut self.snapshots, shared.snapshot_store(self.id));
        let unused = Vec::from_iter(snapshots.files.difference(&kept).cloned());
        snapshots.files.retain(|name| kept.contains(name));
        (snapshots.needs_cleanup, snapshots.is_cleaning) = (false, !unused.is_empty());
        if snapshots.is_cleaning {
            shared.spawn_for(JobKind::Transfer, self.id, move || {
                if let Err(error) = store.files().remove_all(&unused) {
                    log::warn!(
                        "group {}: cannot remove old snapshots: {error}",
                        store.group
                    );
                }
                GroupJob::Cleaned
            });
        }
        None
    }
}
