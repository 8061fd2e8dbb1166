//! Schedules the state machine's batches, digests and rebuilds.

use std::mem;

use raft_log::{Entry, Index, Membership, PersistentState, Time};

use super::{Group, Origin, new_driver};
use crate::config::capped_micros;
use crate::host::job::GroupJob;
use crate::host::request::Operation;
use crate::host::{Response, Shared};
use crate::replica::{Batch, Execute, Failure, Replicated, Results};
use crate::shared_log::Removal;

/// The minimum interval between digests, as a multiple of the time that one digest takes.
const INTERVAL_PER_DIGEST: Time = 20;
/// The batch size that indicates that a follower is catching up. After a batch this large, the
/// follower applies the next entries without delay.
const LARGE_BATCH_BYTES: u64 = 256 << 10;
/// The maximum number of times that the delay between rebuilds doubles.
const BACKOFF_STEPS: u32 = 6;

#[derive(Default)]
pub(super) struct Applier {
    /// The replica, or `None` while a job uses it to apply a batch.
    pub(super) replica: Option<Box<dyn Execute>>,
    pub(super) state: Replicated,
    /// The applied index as known to Raft. The storage engine can be ahead of this index if it has
    /// resumed from its own checkpoint.
    pub(super) index: Index,
    started_at: Time,
    /// The time until which a follower batches entries before applying them, unless a read waits
    /// for them.
    collect_until: Time,
    is_saving: bool,
    /// When the state was last hashed for comparison with other replicas. `checked_at` is when it
    /// was last hashed for any purpose.
    compared_at: Option<Time>,
    checked_at: Time,
    /// The durations of the last two batches that took a digest. Two are kept, because one may have
    /// included a slow command.
    digest_times: [Time; 2],
    /// Whether the current batch has been running for longer than the request timeout.
    pub(super) is_stuck: bool,
    /// Whether the state has been rebuilt since another replica reported a conflicting digest.
    has_rebuilt: bool,
    /// The index up to which the log was searched for the entry that deletes the group.
    pub(super) scanned: Index,
    pub(super) failure: Option<String>,
    failures: u32,
    /// Whether input is withheld from Raft, so that its pending writes finish and a repair can
    /// start.
    pub(super) is_draining: bool,
    pub(super) retry_at: Option<Time>,
}

impl Applier {
    fn digest_interval(&self, shared: &Shared) -> Time {
        let [before, last] = self.digest_times;
        capped_micros(shared.config.digest_interval).max(before.min(last) * INTERVAL_PER_DIGEST)
    }

    pub(super) fn new(replica: Box<dyn Execute>) -> Self {
        Self {
            replica: Some(replica),
            ..Self::default()
        }
    }
}

impl Group {
    fn work_deadline(&self, shared: &Shared) -> Time {
        let is_urgent = self.driver.is_leader() || self.driver.has_reads() || shared.is_stopping;
        if is_urgent {
            0
        } else {
            self.applier.collect_until
        }
    }

    /// Starts a batch if one is due. Otherwise returns when to check again.
    pub(super) fn start_batch(&mut self, shared: &mut Shared) -> Option<Time> {
        self.applier.replica.as_ref()?;
        if let Some(retry_at) = self.applier.retry_at {
            if shared.now < retry_at || shared.is_stopping {
                return Some(retry_at);
            }
            self.applier.retry_at = None;
            self.driver.replay();
        }
        // Rebuild a disputed or diverged state once from the snapshot and the log, which are still
        // correct if the storage engine caused the divergence. The first batch after startup does
        // not count as a rebuild, because it may resume from the engine's state.
        let is_in_doubt = (self.driver.is_disputed() || self.driver.has_diverged())
            && self.applier.state.applied.index > 0;
        if is_in_doubt && !self.applier.has_rebuilt && self.can_rebuild() {
            self.driver.replay();
        }
        self.applier.has_rebuilt = is_in_doubt;
        let snapshot_at = self.next_snapshot_time(shared);
        let work_at = self.driver.has_work().then(|| self.work_deadline(shared));
        let due_at = snapshot_at.into_iter().chain(work_at).min()?;
        if shared.now < due_at {
            return Some(due_at);
        }

        let work = self.driver.take_work();
        if work.snapshot.is_some() {
            self.snapshots.invalidate();
        }
        let restored = work.snapshot.as_ref().map(|snapshot| snapshot.last().index);
        let last = work
            .entries
            .last()
            .map(|entry| entry.at.index)
            .or(restored)
            .unwrap_or(self.applier.index);
        let save = snapshot_at
            .filter(|at| *at <= shared.now)
            .map(|_| self.begin_snapshot(shared, last));
        let is_large = work.entries.iter().map(Entry::size).sum::<u64>() >= LARGE_BATCH_BYTES;
        let applier = &mut self.applier;
        applier.collect_until = if is_large {
            0
        } else {
            shared.now + shared.batch_delay()
        };
        (applier.started_at, applier.is_saving) = (shared.now, save.is_some());
        let recheck = !work.reads.is_empty()
            && shared.now >= applier.checked_at + applier.digest_interval(shared);
        let batch = Batch {
            recheck,
            snapshot: work.snapshot,
            entries: work.entries,
            proposals: work.proposals,
            reads: work.reads,
            save,
        };
        let mut replica = applier.replica.take()?;
        shared.spawn_for(self.id, move || {
            let results = replica.execute(batch);
            GroupJob::Executed(replica, last, results)
        });
        None
    }

    pub(super) fn finish_batch(
        &mut self,
        shared: &mut Shared,
        replica: Box<dyn Execute>,
        last: Index,
        mut results: Results,
    ) {
        (self.applier.replica, self.applier.is_draining) = (Some(replica), false);
        self.applier.is_stuck = false;
        if let Some(save) = results.save.take() {
            shared.spawn_for(self.id, move || GroupJob::Saved(save()));
        } else if self.applier.is_saving {
            self.snapshots.is_busy = false;
        }
        if self.meta.removal.is_some() {
            return;
        }
        if results.has_checked {
            self.applier.digest_times = [
                self.applier.digest_times[1],
                shared.now - self.applier.started_at,
            ];
            self.applier.checked_at = shared.now;
        }
        for digest in results.digests {
            self.applier.compared_at = Some(shared.now);
            self.driver.record_digest(digest);
        }
        for (key, result) in results.responses {
            let index = results.state.applied.index;
            match self.driver.has_diverged() {
                true => self.requests.retry(key),
                false => self.complete(
                    shared,
                    key,
                    result.map(|bytes| Response {
                        index,
                        bytes,
                        snapshot: None,
                    }),
                ),
            }
        }
        if let Some(failure) = results.failure {
            self.fail(shared, failure.to_string());
            if matches!(failure, Failure::Damaged) {
                self.repair(shared);
            }
            return;
        }
        if self.applier.failure.take().is_some() {
            log::warn!(
                "node {}, group {}: the state is rebuilt",
                shared.config.id,
                self.id
            );
            self.applier.failures = 0;
            self.driver.set_failed(false);
        }
        // Check the log for a removal of this replica. A replica that was partitioned has no other
        // way to learn that it was removed and added again.
        let log = self.driver.raft().log();
        let was_removed = |index| {
            !log.membership_at(index)
                .members()
                .contains(&shared.config.id)
        };
        let first = self
            .applier
            .index
            .max(self.snapshot_index())
            .max(self.meta.verified.map_or(0, |it| it.index))
            + 1;
        if self.driver.has_diverged() && (first..=last.min(log.membership_index())).any(was_removed)
        {
            return self.remove(shared, Removal::Member);
        }
        (self.applier.state, self.applier.index) = (results.state, last);
        self.driver.applied(shared.now, last);
        if results.state.applied.index > last {
            self.driver
                .raft_mut()
                .restore_commit(shared.now, results.state.applied);
        }
        self.record_state_size(results.state_bytes, results.has_freed_space);
        if results.state.is_deleted {
            self.remove(shared, Removal::Group);
        }
    }

    /// If the state machine is stuck, hands the pending requests and the leadership to another
    /// replica.
    pub(super) fn hand_over_if_stuck(&mut self, shared: &Shared) {
        let applier = &mut self.applier;
        if applier.replica.is_some()
            || applier.is_stuck
            || shared.now < applier.started_at + shared.request_timeout
        {
            return;
        }
        let raft = self.driver.raft();
        let is_successor = |node: &_| {
            raft.log().membership().is_voter(*node)
                && shared.peers.is_up(*node)
                && self.driver.has_caught_up(*node)
        };
        let is_awaited = self.driver.has_reads() || raft.commit() > applier.index;
        let successor = raft.progress().map(|(node, _)| node).find(is_successor);
        if let Some(successor) = successor.filter(|_| is_awaited) {
            log::warn!(
                "node {}, group {}: the state machine does not return; handing over",
                raft.id(),
                self.id
            );
            self.applier.is_stuck = true;
            self.attempt_transfer(shared, successor);
            self.requests.retry_running_requests();
        }
    }

    /// Takes the replica out of service, and schedules its rebuild.
    pub(super) fn fail(&mut self, shared: &Shared, cause: String) {
        log::error!("node {}, group {}: {cause}", shared.config.id, self.id);
        let applier = &mut self.applier;
        applier.retry_at = Some(shared.now + (shared.election_timeout << applier.failures));
        (applier.failure, applier.failures) =
            (Some(cause), BACKOFF_STEPS.min(applier.failures + 1));
        self.driver.set_failed(true);
        self.requests.retry_running_requests();
    }

    /// Restarts Raft without a log, so that the leader sends its snapshot.
    fn repair(&mut self, shared: &mut Shared) {
        self.handle_events(shared);
        // A new Raft instance assumes that its hard state is durable, so postpone the repair while
        // writes are pending.
        self.applier.is_draining = self.unstored > 0;
        if self.applier.is_draining || self.members().len() < 2 {
            return;
        }
        let members = Membership::clone(self.driver.raft().log().membership());
        let boot = PersistentState {
            hard_state: self.hard_state_with_floor(),
            ..PersistentState::bootstrap(members)
        };
        self.resign(shared);
        let driver =
            new_driver(shared, &self.meta, &boot).expect("a log without entries is consistent");
        let damaged = mem::replace(&mut self.driver, driver);
        self.snapshots.mark_damaged(damaged.raft().log().snapshot());
        self.driver.set_failed(true);
        (self.applier.retry_at, self.applier.index, self.is_repairing) = (None, 0, true);
        self.measure_log(shared);
        self.wake_leader(shared);
    }

    /// Proposes the group's internal entries, such as digest requests. Returns when the next digest
    /// is due.
    pub(super) fn propose_maintenance(&mut self, shared: &mut Shared) -> Option<Time> {
        if self.requests.has_internal || !self.is_ready_leader() {
            return None;
        }
        let state = self.applier.state;
        let followers = self
            .driver
            .raft()
            .progress()
            .map(|(node, _)| shared.peers.release(node));
        // Until a release has been agreed, ignore followers whose release is unknown. A new group
        // must not wait for a member that has never started.
        let followers = followers.filter(|release| release.is_some() || state.agreed.is_some());
        if let Some(release) = shared.release.next_record(state.agreed, followers) {
            self.submit(shared, Origin::Internal, Operation::Release(release));
            return None;
        }
        let interval = self.applier.digest_interval(shared);
        let interval = match self.driver.latest_digest() {
            _ if self.driver.needs_digest() => interval.min(2 * shared.election_timeout),
            Some(digest) if digest.index > state.last_command => return None,
            _ => interval,
        };
        let due_at = self.applier.compared_at.map_or(0, |at| at + interval);
        if shared.now < due_at {
            return Some(due_at);
        }
        self.submit(shared, Origin::Internal, Operation::Digest);
        None
    }
}
