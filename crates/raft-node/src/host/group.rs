//! One group on a node: connects its [`Driver`] to the shared log, links and jobs.

mod apply;
mod archive;
mod clock;
mod digests;
mod founding;
mod handover;
mod health;
mod members;
mod proposals;
mod queries;
mod quiescence;
mod removal;
mod replies;
mod requests;
mod snapshots;
mod status;
mod transfers;
mod usable;

use std::collections::BTreeSet;

use raft_log::error::{StartError, StepError};
use raft_log::{
    Body, Entry, HardState, Index, Options, Payload, PersistentState, Snapshot, StateRole, Term,
    Ticket, Time, Write,
};

use super::Shared;
use super::job::GroupJob;
use super::message::{GroupMessage, Message};
use super::metrics::GroupMetrics;
use super::peers::Phase;
use super::request::Operation;
use crate::activity::Activity;
use crate::backup::INDEX_GAP;
use crate::driver::{Driver, Event};
use crate::replica::{Keys, Read};
use crate::shared_log::{Change, GroupMeta, Removal};
use crate::{Error, GroupId, Leadership, NodeError, NodeId};
use apply::Applier;
pub(super) use archive::Segment;
use clock::Clock;
use digests::Digests;
use founding::Founding;
use health::Reports;
pub(super) use health::{SAVE_TIMEOUTS, STUCK_TIMEOUTS};
pub(super) use proposals::EntryBuilder;
use queries::Queries;
use quiescence::Quiescence;
use replies::Replies;
use requests::Requests;
pub(super) use requests::{Origin, RequestPool};
use snapshots::Snapshots;
pub(super) use transfers::TransferResults;
use transfers::Transfers;

const DIVERGED: &str = "this replica's state differs from the others': remove this member and add \
    it again. Check that commands are deterministic, and that changed behaviour has a new version";

const CONFLICT: &str = "a member has another group with this ID: create a group with the same \
    members everywhere, grow it with `add_member`, and restore a backup under a new ID";

/// The memory that an entry takes besides its size: its places in Raft's log and in the shared
/// log, and its allocation.
const ENTRY_OVERHEAD_BYTES: u64 = 120;
/// By how much the rates of the nodes' clocks may differ, if leases are in use.
const LEASE_DRIFT_PERCENT: u64 = 5;

/// The driver of a group. Proposals and reads are identified by their request keys, and a read also
/// carries its query.
type GroupDriver = Driver<Keys, Read>;

pub(super) struct Group {
    id: GroupId,
    pub(super) meta: GroupMeta,
    pub(super) is_dirty: bool,
    /// Whether the group's metrics are up to date.
    pub(super) is_measured: bool,
    pub(super) timer: Option<Time>,
    driver: GroupDriver,
    requests: Requests,
    quiescence: Quiescence,
    applier: Applier,
    digests: Digests,
    queries: Queries,
    replies: Replies,
    snapshots: Snapshots,
    /// Present only while snapshots or compacted entries are being sent or received.
    transfers: Option<Box<Transfers>>,
    reports: Reports,
    founding: Founding,
    /// The clock of the latest term in which this replica has led.
    clock: Option<Clock>,
    /// The voter to which this replica hands over, because its node is about to stop.
    successor: Option<NodeId>,
    metrics: Box<GroupMetrics>,
    /// The number of writes that are not durable yet.
    unstored: usize,
    /// The size of the entries since the snapshot.
    log_bytes: u64,
    /// What the group adds to `Shared::charged_log_bytes`.
    charged_log_bytes: u64,
    /// Whether Raft has discarded its in-memory log because the replica's state is lost. The log
    /// stays on disk until a leader sends a snapshot.
    is_repairing: bool,
    /// A node that hosts a different group with the same ID, if one is known.
    conflict: Option<NodeId>,
    leadership: Leadership,
    /// The latest term whose leader has been logged.
    logged_term: Term,
}

impl Group {
    pub(super) fn new(
        shared: &mut Shared,
        id: GroupId,
        meta: GroupMeta,
        boot: &PersistentState,
    ) -> Result<Self, StartError> {
        let (store, activity) = (shared.snapshot_store(id), Activity::default());
        let files = shared.group_files.remove(&id).unwrap_or_default();
        let mut group = Self {
            id,
            meta,
            is_dirty: false,
            is_measured: true,
            timer: None,
            driver: new_driver(shared, &meta, boot)?,
            requests: Requests::new(shared.random()),
            quiescence: Quiescence::default(),
            applier: Applier::new(
                (shared.new_replica)(store, &meta, activity.clone()),
                activity,
            ),
            digests: Digests::default(),
            queries: Queries::default(),
            replies: Replies::default(),
            snapshots: Snapshots::new(files, &boot.snapshot),
            transfers: None,
            reports: Reports::default(),
            founding: Founding::new(shared.now),
            clock: None,
            successor: None,
            metrics: Box::new(GroupMetrics::new(shared.config.id, id)),
            unstored: 0,
            log_bytes: 0,
            charged_log_bytes: 0,
            is_repairing: false,
            conflict: None,
            leadership: Leadership::default(),
            logged_term: 0,
        };
        group.driver.replay();
        group.measure_log(shared);
        if group.members().into_iter().eq([shared.config.id]) {
            group.campaign_soon();
        }
        Ok(group)
    }

    pub(super) fn members(&self) -> BTreeSet<NodeId> {
        self.driver.raft().log().membership().members()
    }

    /// Performs all of the group's pending work. Returns the time of the next step, unless the
    /// group is idle.
    pub(super) fn step(&mut self, shared: &mut Shared) -> Option<Time> {
        shared.handovers.remove(&self.id);
        self.delete_if_failed(shared);
        self.delete_if_duplicate(shared);
        if self.meta.removal.is_some() {
            self.fail_requests(shared, &Error::NoGroup(self.id));
            return self.destroy(shared);
        }
        let review_at = self.resolve_candidate_snapshot(shared);
        let mut digest_at = None;
        let mut tick_at = None;
        if shared.is_stopping {
            self.fail_requests(
                shared,
                &Error::Unavailable("the node has stopped".to_owned()),
            );
        } else {
            self.tick(shared);
            self.check_health(shared);
            digest_at = self.propose_maintenance(shared);
            tick_at = self.propose_tick(shared);
            self.release_own_replies(shared);
        }
        if shared.handover_ends_at.is_some() && self.hand_over(shared) {
            shared.handovers.insert(self.id);
        }
        self.process_requests_and_events(shared);
        self.notify_removed(shared);
        let cleanup_at = self.remove_old_snapshot_files(shared);
        let transfer_at = self.continue_transfers(shared);
        self.start_queries(shared);
        let batch_at = self.start_batch(shared);
        self.report_health(shared);
        self.announce_leadership(shared);
        let deadlines = [
            self.next_tick(shared),
            self.driver.next_deadline(),
            self.requests.sweep_at,
            digest_at,
            tick_at,
            self.next_founding_check(shared),
            review_at,
            cleanup_at,
            transfer_at,
            batch_at,
            self.next_progress_check(shared),
        ];
        deadlines
            .into_iter()
            .flatten()
            .min()
            .filter(|_| !shared.is_stopping)
    }

    fn process_requests_and_events(&mut self, shared: &mut Shared) {
        loop {
            self.dispatch(shared);
            self.propose_wanted_digest(shared);
            self.driver.begin_reads(shared.now);
            self.handle_events(shared);
            if !self.requests.has_queued() {
                break;
            }
        }
    }

    fn handle_events(&mut self, shared: &mut Shared) {
        while let Some(event) = self.driver.poll() {
            match event {
                Event::Send(to, message) => self.send_raft(shared, to, message),
                Event::SendRead(to, message) => {
                    self.send_held_commits(shared);
                    self.send(shared, to, GroupMessage::Read(message));
                }
                Event::SendHealth(to, message) => {
                    self.send(shared, to, GroupMessage::Health(message));
                }
                Event::Write(write) => self.write(shared, write),
                Event::ProposalAbandoned(keys) => {
                    keys.into_iter().for_each(|key| self.requests.retry(key));
                }
                Event::ReadFailed((key, _)) => self.requests.retry_read(key),
                Event::RoleChanged(StateRole::Leader, _) => self.resign(shared),
                Event::RoleChanged(_, StateRole::Candidate) => {
                    shared.metrics.elections_total.increment(1);
                    let term = self.driver.raft().term();
                    self.log_event(shared, format_args!("starts an election in term {term}"));
                }
                Event::RoleChanged(..) => {}
                Event::Verified(digest) => {
                    self.meta.verified = Some(digest);
                    self.store_meta(shared);
                }
                Event::DivergenceChanged(index) => {
                    self.meta.has_diverged = self.driver.has_diverged();
                    self.store_meta(shared);
                    let state = if self.meta.has_diverged {
                        DIVERGED
                    } else {
                        "a quorum has this replica's state again"
                    };
                    log::error!(
                        "node {}, group {}: at entry {index}, {state}",
                        shared.config.id,
                        self.id
                    );
                }
            }
        }
    }

    pub(super) fn receive(&mut self, shared: &mut Shared, from: NodeId, message: GroupMessage) {
        match message {
            GroupMessage::Raft(message) => self.receive_raft(shared, from, message),
            // Ignore read requests while another group has the same ID. The follower may not know
            // of the conflict, so its query times out and is then forwarded.
            GroupMessage::Read(_) if self.is_likely_duplicate_group() => {}
            GroupMessage::Read(message) => self.driver.receive_read(shared.now, from, message),
            GroupMessage::File(message) => self.receive_file(shared, from, message),
            GroupMessage::Health(message) => {
                self.reports.changes += 1;
                self.driver.receive_health(from, message);
            }
            GroupMessage::Replica(report) => self.receive_report(from, *report),
            GroupMessage::AskReplica => self.send_report(shared, from),
            GroupMessage::Forward(id, operation) => {
                self.receive_forwarded(shared, Origin::Peer(from, id), *operation);
            }
            GroupMessage::Answer(id, result) => self.receive_answer(shared, from, id, *result),
            GroupMessage::Create(_) => {}
            GroupMessage::Wake => self.receive_wake(shared, from),
            GroupMessage::Resign => self.lose_leader(shared, from, shared.election_timeout / 2),
            GroupMessage::Removed(at) => self.receive_removal(shared, at),
            GroupMessage::Deleted => self.remove(shared, Removal::Group),
            GroupMessage::Conflict if !self.driver.is_member(from) => {}
            GroupMessage::Conflict => {
                self.conflict = Some(from);
                shared
                    .peers
                    .warn(format!("group {}, node {from}: {CONFLICT}", self.id));
            }
        }
    }

    fn receive_forwarded(&mut self, shared: &mut Shared, origin: Origin, operation: Operation) {
        // The peer may have other types, or not validate commands at all. A command of a later
        // release is refused with a better message when it is attempted.
        if let Operation::Propose(proposal) = &operation
            && !proposal.is_release()
            && shared.release.covers(proposal.required)
            && let Err(error) = (shared.validate)(&proposal.bytes)
        {
            return self.respond(shared, origin, Err(error));
        }
        self.submit(shared, origin, operation);
    }

    fn receive_raft(&mut self, shared: &mut Shared, from: NodeId, message: raft_log::Message) {
        self.conflict.take_if(|node| *node == from);
        shared.peers.share_group_with(from);
        let is_from_leader = match &message.body {
            _ if self.applier.is_draining => return,
            // Drop entries with commands while space is short; the leader resends them. A new
            // leader's initial empty entry must still be accepted, so that the leader can commit.
            Body::Append { entries, .. }
                if self.lacks_space_for_entries(shared)
                    && entries
                        .iter()
                        .any(|entry| matches!(entry.payload, Payload::Command(_))) =>
            {
                return;
            }
            // Only the engine knows which entries were committed before the restart.
            Body::Append { entries, .. }
                if !self.applier.has_tried_engine && self.would_replace_entries(entries) =>
            {
                return;
            }
            Body::RequestVote {
                transfer: false, ..
            } if self.trusted_leader().is_some() => return,
            Body::RequestVote { .. } if self.is_awaiting_engine() => {
                return self.founding.hold_request(from, message);
            }
            body => matches!(body, Body::Append { .. } | Body::Heartbeat { .. }),
        };
        let term = message.term;
        match self.driver.raft_mut().receive(shared.now, from, message) {
            Ok(()) if is_from_leader => self.trust_leader(from, term),
            Ok(()) => {}
            Err(StepError::ContradictsCommitted(_)) => {
                shared.failure = Some(NodeError::Contradicted(self.id));
            }
            Err(error) => shared.peers.warn(format!(
                "group {}: invalid message from node {from}: {error}",
                self.id
            )),
        }
    }

    fn would_replace_entries(&self, entries: &[Entry]) -> bool {
        let log = self.driver.raft().log();
        let differs = |new: &Entry| log.term(new.at.index).is_some_and(|it| it != new.at.term);
        entries.iter().any(differs)
    }

    fn send(&self, shared: &mut Shared, to: NodeId, message: GroupMessage) {
        shared
            .peers
            .send(to, &Message::Group(self.id, self.meta.origin, message));
    }

    fn write(&mut self, shared: &mut Shared, mut write: Write) {
        if self.is_repairing && (write.snapshot.is_some() || !write.entries.is_empty()) {
            let raft = self.driver.raft();
            write
                .snapshot
                .get_or_insert_with(|| PersistentState::joining().snapshot);
            write.hard_state.get_or_insert_with(|| raft.hard_state());
            (write.discard_log, self.is_repairing) = (true, false);
        }
        let has_voted = write.hard_state.is_some_and(|it| it.voted_for.is_some());
        if has_voted || !write.entries.is_empty() {
            shared.peers.phase = Phase::Member;
        }
        for entry in &write.entries {
            self.log_bytes += entry.size();
            shared.log_bytes += entry.size();
            shared.have_members_changed |= matches!(entry.payload, Payload::Membership(_));
        }
        if write.snapshot.is_some() {
            shared.have_members_changed |= write.discard_log;
            self.measure_log(shared);
        }
        self.charge_log(shared);
        self.unstored += 1;
        shared.log.push(Change::Write(self.id, write));
    }

    fn store_meta(&self, shared: &mut Shared) {
        shared.log.push(Change::Meta(self.id, self.meta));
    }

    /// Stores the first state of a replica, or its tombstone.
    pub(super) fn replace_log(
        &mut self,
        shared: &mut Shared,
        hard_state: HardState,
        snapshot: Snapshot,
    ) {
        self.store_meta(shared);
        self.write(
            shared,
            Write {
                hard_state: Some(hard_state),
                snapshot: Some(snapshot),
                discard_log: true,
                ..Write::default()
            },
        );
    }

    pub(super) fn handle_write_stored(&mut self, shared: &Shared, ticket: Ticket) {
        self.unstored -= 1;
        self.driver.raft_mut().stored(shared.now, ticket);
    }

    fn measure_log(&mut self, shared: &mut Shared) {
        let log = self.driver.raft().log();
        let entries =
            (self.snapshot_index() + 1..=log.last().index).filter_map(|index| log.entry(index));
        let bytes = entries
            .filter(|_| self.meta.removal.is_none())
            .map(Entry::size)
            .sum::<u64>();
        shared.log_bytes = shared.log_bytes - self.log_bytes + bytes;
        self.log_bytes = bytes;
        self.charge_log(shared);
    }

    /// Updates the group's share of `Config::log_bytes`. A state in memory is written whole for
    /// each compaction, so its log may grow to the same size for free. The cost of a command would
    /// otherwise rise with the state.
    fn charge_log(&mut self, shared: &mut Shared) {
        let entries = match self.log_bytes {
            0 => 0,
            _ => self.driver.raft().log().last().index - self.snapshot_index(),
        };
        let memory = self.log_bytes + entries * ENTRY_OVERHEAD_BYTES;
        let charged = memory.saturating_sub(self.rewritten_bytes());
        shared.charged_log_bytes = shared.charged_log_bytes - self.charged_log_bytes + charged;
        self.charged_log_bytes = charged;
    }

    /// Whether the volume of the log or of the engine has less than the reserve free.
    fn is_disk_low(&self, shared: &Shared) -> bool {
        shared.is_disk_low() || self.applier.is_volume_low
    }

    /// Returns the hard state for a replica that discards its log. `floor` records the end of that
    /// log, so that the replica still refuses to vote for a candidate with a shorter one.
    pub(super) fn hard_state_with_floor(&self) -> HardState {
        let (hard_state, last) = (
            self.driver.raft().hard_state(),
            self.driver.raft().log().last(),
        );
        HardState {
            floor: hard_state.floor.max(last),
            ..hard_state
        }
    }

    pub(super) fn finish_job(&mut self, shared: &mut Shared, job: GroupJob) {
        match job {
            GroupJob::Executed(replica, last, results) => {
                self.finish_batch(shared, replica, last, results);
                if self.applier.has_tried_engine && self.meta.removal.is_none() {
                    self.answer_held_request(shared);
                }
            }
            GroupJob::Answered(key, result) => self.finish_query(shared, key, result),
            GroupJob::Hashed(result) => self.finish_digest_job(shared, result),
            GroupJob::Saved(saved, segment) => self.finish_snapshot(shared, saved, segment),
            GroupJob::Transferred(results) => self.finish_transfer_job(shared, results),
            GroupJob::Cleaned => self.snapshots.is_cleaning = false,
            GroupJob::Destroyed(_, Ok(())) => {
                self.meta.is_destroyed = true;
                self.clear_metrics();
                self.store_meta(shared);
            }
            GroupJob::Destroyed(replica, Err(error)) => {
                self.applier.replica = Some(replica);
                self.fail(shared, format!("cannot remove the replica's data: {error}"));
            }
        }
    }

    pub(super) fn snapshot_index(&self) -> Index {
        self.driver.raft().log().snapshot().last().index
    }

    /// Whether this replica leads, and has applied the commands of all earlier terms.
    fn is_ready_leader(&self) -> bool {
        self.driver.is_leader()
            && self.driver.is_serving()
            && self.applier.state.applied.term == self.driver.raft().term()
    }

    /// Whether this group was probably created by mistake: a voter hosts a different group with the
    /// same ID, and this group has applied no command since it was created or restored.
    fn is_likely_duplicate_group(&self) -> bool {
        let state = &self.applier.state;
        self.conflict
            .is_some_and(|node| self.driver.raft().log().membership().is_voter(node))
            && (state.last_command == 0
                || state.applied.index.saturating_sub(state.last_command) >= INDEX_GAP)
    }

    /// Gives up this group in favour of a different one with the same ID, if this replica has never
    /// voted or stored an entry.
    pub(super) fn try_yield_to_conflicting_group(
        &mut self,
        shared: &mut Shared,
        origin: u32,
    ) -> bool {
        let is_unused = self.driver.raft().term() == 0;
        if is_unused {
            let boot = PersistentState::joining();
            (self.meta.origin, self.conflict) = (origin, None);
            self.driver =
                new_driver(shared, &self.meta, &boot).expect("an empty log is consistent");
            self.requests.retry_running_requests();
            self.replace_log(shared, boot.hard_state, boot.snapshot);
        }
        is_unused
    }
}

fn new_driver(
    shared: &mut Shared,
    meta: &GroupMeta,
    boot: &PersistentState,
) -> Result<GroupDriver, StartError> {
    let options = Options {
        election_timeout: shared.election_timeout,
        heartbeat_interval: shared.heartbeat_interval(),
        in_flight_bytes: 8 << 20,
        // Raft's snapshots hold only manifests. The state itself is transferred as files.
        snapshot_bytes: 1 << 10,
        lease_drift_percent: shared.config.lease_reads.then_some(LEASE_DRIFT_PERCENT),
        ..Options::new(shared.config.id, shared.random())
    };
    let mut driver = Driver::new(options, boot, shared.now)?;
    driver.set_diverged(meta.has_diverged);
    Ok(driver)
}
