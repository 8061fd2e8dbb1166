//! Schedules the state machine's batches and rebuilds.

use std::mem;

use raft_log::{Entry, Index, Membership, PersistentState, Time};

use super::{Group, Origin, new_driver};
use crate::NodeError;
use crate::activity::Activity;
use crate::host::job::{GroupJob, JobKind};
use crate::host::metrics::seconds;
use crate::host::request::Operation;
use crate::host::{Response, Shared};
use crate::replica::{Execute, Failure, Replicated, Results, Task, Visitor};
use crate::shared_log::Removal;

/// The batch size that indicates that a follower is catching up. After a batch this large, the
/// follower applies the next entries without delay.
const LARGE_BATCH_BYTES: u64 = 256 << 10;
/// The maximum number of times that the delay between rebuilds doubles.
const BACKOFF_STEPS: u32 = 6;
/// The number of failed attempts to read an engine, after which the leader's state replaces it.
const UNREADABLE_ATTEMPTS: u32 = 4;
/// How often a running batch is checked for progress within the request timeout.
const CHECKS_PER_TIMEOUT: Time = 4;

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
    /// The application's reads of the state machine that the next batch runs.
    pub(super) visits: Vec<(u64, Visitor)>,
    /// Whether the first batch has ended without finding somebody else's data in the engine.
    pub(super) has_tried_engine: bool,
    pub(super) is_database: bool,
    /// Whether the engine's volume had less than the reserve free at `measured_at`.
    pub(super) is_volume_low: bool,
    measured_at: Time,
    pub(super) is_saving: bool,
    /// Whether the running batch replaces the state.
    pub(super) is_loading: bool,
    pub(super) activity: Activity,
    /// The steps of the state machine when the running batch was queued, and at the latest check.
    steps: [u64; 2],
    progressed_at: Time,
    check_progress_at: Time,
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
    /// Whether the state is lost, and its repair waits for another replica to lead.
    awaits_leader: bool,
}

impl Applier {
    pub(super) fn next_progress_check(&self) -> Option<Time> {
        self.replica.is_none().then_some(self.check_progress_at)
    }

    pub(super) fn new(replica: Box<dyn Execute>, activity: Activity) -> Self {
        Self {
            replica: Some(replica),
            activity,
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
        if self.applier.is_draining {
            // A new Raft instance assumes that its hard state is durable.
            if self.unstored == 0 && !shared.is_stopping {
                self.repair(shared);
            }
            return None;
        }
        if let Some(retry_at) = self.applier.retry_at {
            let can_repair = self.applier.awaits_leader && self.follows_leader();
            if shared.now < retry_at && !can_repair || shared.is_stopping {
                return Some(retry_at);
            }
            (self.applier.retry_at, self.applier.awaits_leader) = (None, false);
            self.driver.replay();
        }
        // Rebuild a tied or diverged state once from the snapshot and the log, which are still
        // correct if the storage engine caused the divergence. The first batch after startup does
        // not count as a rebuild, because it may resume from the engine's state.
        let is_in_doubt = !self.is_state_trusted() && self.applier.state.applied.index > 0;
        if is_in_doubt && !self.applier.has_rebuilt && self.can_rebuild() {
            self.driver.replay();
        }
        self.applier.has_rebuilt = is_in_doubt;
        if self.driver.must_restore() {
            self.queries.reader = None;
            self.digests.next_job = None;
            if self.queries.running > 0 || self.is_hashing() {
                return None;
            }
        }
        let snapshot_at = self.next_snapshot_time(shared);
        let work_at = match self.applier.visits.is_empty() {
            true => self.driver.has_work().then(|| self.work_deadline(shared)),
            false => Some(0),
        };
        // An empty task measures the engine's volume again.
        let is_waiting_for_space = self.applier.is_volume_low && self.applier.failure.is_none();
        let measure_at = (is_waiting_for_space && !shared.is_stopping)
            .then_some(self.applier.measured_at + shared.election_timeout);
        let due_at = [snapshot_at, work_at, measure_at]
            .into_iter()
            .flatten()
            .min()?;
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
        let recheck = !work.reads.is_empty() && self.is_recheck_due(shared);
        let sheds_replies = self.must_shed_replies(shared);
        let applier = &mut self.applier;
        applier.collect_until = if is_large {
            0
        } else {
            shared.now + shared.batch_delay()
        };
        (applier.started_at, applier.is_saving) = (shared.now, save.is_some());
        applier.is_loading = restored.is_some();
        (applier.steps, applier.progressed_at) = ([applier.activity.steps(); 2], shared.now);
        applier.check_progress_at = shared.now + shared.request_timeout / CHECKS_PER_TIMEOUT;
        let kind = match applier.is_saving {
            true => JobKind::Snapshot,
            false => JobKind::StateMachine,
        };
        let task = Task {
            recheck,
            sheds_replies,
            snapshot: work.snapshot,
            entries: work.entries,
            proposals: work.proposals,
            reads: work.reads,
            visits: mem::take(&mut applier.visits),
            save,
        };
        let mut replica = applier.replica.take()?;
        shared.spawn_for(kind, self.id, move || {
            let results = replica.execute(task);
            GroupJob::Executed(replica, last, results)
        });
        None
    }

    /// Whether the running batch has made no step for the request timeout.
    pub(super) fn is_batch_stuck(&mut self, shared: &Shared) -> bool {
        let applier = &mut self.applier;
        if applier
            .next_progress_check()
            .is_some_and(|at| at <= shared.now)
        {
            let saved = applier
                .is_saving
                .then(|| shared.snapshot_slots.steps(self.id));
            let steps = applier.activity.steps() + saved.unwrap_or(0);
            if mem::replace(&mut applier.steps[1], steps) != steps {
                applier.progressed_at = shared.now;
            } else if steps == applier.steps[0] {
                applier.progressed_at = applier.progressed_at.max(shared.job_ended_at);
            }
            let interval = shared.request_timeout / CHECKS_PER_TIMEOUT;
            applier.check_progress_at = shared.now + interval.max(1_000);
            return shared.now >= applier.progressed_at + shared.request_timeout;
        }
        applier.replica.is_none()
            && self.driver.is_stuck()
            && shared.now >= applier.progressed_at + shared.request_timeout
    }

    pub(super) fn finish_batch(
        &mut self,
        shared: &mut Shared,
        replica: Box<dyn Execute>,
        last: Index,
        mut results: Results,
    ) {
        self.applier.replica = Some(replica);
        (self.applier.is_loading, shared.job_ended_at) = (false, shared.now);
        let time = seconds(shared.now - self.applier.started_at);
        shared.metrics.apply_seconds.record(time);
        if mem::take(&mut self.applier.is_saving) {
            self.continue_snapshot(shared, last, &mut results);
        }
        if self.meta.removal.is_some() {
            return;
        }
        let is_foreign = matches!(results.failure, Some(Failure::Foreign));
        if is_foreign {
            shared.failure = Some(NodeError::ForeignEngine(self.id));
        }
        self.applier.has_tried_engine = !is_foreign;
        self.applier.is_database |= results.is_database;
        self.record_digests(shared, &mut results, self.applier.started_at);
        self.record_reply_bytes(shared, results.reply_bytes);
        let (index, is_trusted) = (results.state.applied.index, self.is_state_trusted());
        for (key, result) in results.responses {
            match is_trusted || !self.requests.depends_on_state(key) {
                true => self.complete(shared, key, result.map(|it| Response::new(index, it))),
                false => self.requests.retry(key),
            }
        }
        if let Some(failure) = results.failure {
            self.fail(shared, failure.to_string());
            let is_lost = match failure {
                Failure::Unreadable(_) => self.applier.failures >= UNREADABLE_ATTEMPTS,
                failure => matches!(
                    failure,
                    Failure::Damaged | Failure::Behind | Failure::Downgraded
                ),
            };
            if is_lost {
                self.begin_repair();
            }
            return;
        }
        self.applier.is_volume_low = results.free_bytes < shared.config.reserve_bytes;
        self.applier.measured_at = shared.now;
        for id in results.releases {
            self.submit_release(shared, id);
        }
        self.requests.retry_watching();
        if let Some(reader) = results.reader {
            self.queries.reader = Some(reader);
        }
        self.queue_reads(shared, results.reads);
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
        self.log_membership(shared, self.applier.index, last);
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

    /// Takes the replica out of service, and schedules its rebuild.
    pub(super) fn fail(&mut self, shared: &Shared, cause: String) {
        log::error!("node {}, group {}: {cause}", shared.config.id, self.id);
        let applier = &mut self.applier;
        applier.retry_at = Some(shared.now + (shared.election_timeout << applier.failures));
        (applier.failure, applier.failures) =
            (Some(cause), BACKOFF_STEPS.min(applier.failures + 1));
        applier.visits.clear();
        self.digests.next_job = None;
        self.driver.set_failed(true);
        self.requests.retry_running_requests();
    }

    fn follows_leader(&self) -> bool {
        self.driver.raft().leader().is_some() && !self.driver.is_leader()
    }

    /// Begins to replace a lost state by the leader's. The damage may pass, and may affect all
    /// replicas, so without another leader the replica keeps its log and tries again.
    fn begin_repair(&mut self) {
        self.applier.is_draining = self.follows_leader();
        self.applier.awaits_leader = !self.applier.is_draining;
    }

    /// Restarts Raft without a log, so that the leader sends its snapshot.
    fn repair(&mut self, shared: &mut Shared) {
        self.applier.is_draining = false;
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
        // The identity comes first, so that a version which needs the elapsed time always has it.
        if self.lacks_identity(shared) {
            self.submit(shared, Origin::Internal, Operation::Identity);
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
        self.propose_digest(shared)
    }
}
