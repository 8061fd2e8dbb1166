//! A replica's health: how it is found, and how the leader learns of it.

use std::collections::BTreeMap;

use raft_log::{Term, Time};

use super::{CONFLICT, DIVERGED, Group};
use crate::host::Shared;
use crate::host::message::{GroupMessage, ReplicaReport};
use crate::{Health, NodeId};

/// A request that was running when its replica got stuck waits for this many more request timeouts,
/// because the cause may be that the request itself is slow.
pub(in crate::host) const STUCK_TIMEOUTS: Time = 3;
/// A snapshot may make no visible progress for this many request timeouts, because an engine may
/// copy its whole state before it writes the first record.
pub(in crate::host) const SAVE_TIMEOUTS: Time = 30;

pub(super) const TIED: &str = "the replicas' states differ, and no quorum says which is right: \
    start the other voters, or call `trust_local_state` on the member whose state you want to keep";

pub(super) const STUCK: &str = "the state machine or the log's disk has made no progress for \
    `request_timeout`: check the disk and restart the node, or raise the timeout for slow requests";

const DISK_FULL: &str = "the disk is full, so the replica stores no commands: free some space";

const LOST: &str = "this replica lacks entries that it once had: they are fetched from the \
    leader; without one, restore a backup";

#[derive(Default)]
pub(super) struct Reports {
    /// On the leader, the latest report of each reachable follower.
    received: BTreeMap<NodeId, ReplicaReport>,
    /// Counts digests and changes of the followers' health, on which requests may wait.
    pub(super) changes: u64,
    /// The term and leader that have been told this replica's health, and whether it had diverged.
    sent: Option<(Term, Option<NodeId>, Health, bool)>,
    is_disk_full: bool,
}

impl Reports {
    pub(super) fn of(&self, node: NodeId) -> Option<&ReplicaReport> {
        self.received.get(&node)
    }

    /// Whether a follower is reachable, and has reported no outage.
    pub(super) fn may_serve(&self, shared: &Shared, node: NodeId) -> bool {
        shared.peers.is_up(node) && !self.of(node).is_some_and(|it| it.health.has_outage())
    }
}

impl Group {
    pub(super) fn health(&self) -> Health {
        let applier = &self.applier;
        if self.meta.has_diverged
            || applier.failure.is_some()
            || self.is_tied()
            || self.is_likely_duplicate_group()
        {
            Health::Failed
        } else if self.driver.is_stuck() || self.reports.is_disk_full {
            Health::Stuck
        } else if applier.state.applied.index == 0
            || applier.is_loading
            || self.driver.must_restore()
            || self.is_downloading()
        {
            Health::Loading
        } else {
            Health::Serving
        }
    }

    pub(super) fn outage(&self) -> Option<&str> {
        let raft = self.driver.raft();
        (self.meta.has_diverged.then_some(DIVERGED))
            .or(self.applier.failure.as_deref())
            .or_else(|| self.is_tied().then_some(TIED))
            .or_else(|| self.is_likely_duplicate_group().then_some(CONFLICT))
            .or_else(|| self.driver.is_stuck().then_some(STUCK))
            .or_else(|| self.reports.is_disk_full.then_some(DISK_FULL))
            .or_else(|| (raft.log().last() < raft.hard_state().floor).then_some(LOST))
    }

    /// Whether a voter's state differs from this one, and it is unknown which is right.
    pub(super) fn is_tied(&self) -> bool {
        self.driver.opponents().next().is_some() && !self.driver.has_diverged()
    }

    /// Whether the results of the state machine may be given to clients.
    pub(super) fn is_state_trusted(&self) -> bool {
        !self.driver.has_diverged() && !self.is_tied()
    }

    /// Updates whether the replica is stuck, and lets the driver report digests or hand over.
    pub(super) fn check_health(&mut self, shared: &mut Shared) {
        // Both checks also sample the progress, so neither may be skipped.
        let is_stuck = self.is_batch_stuck(shared) | self.is_snapshot_stuck(shared)
            || self.are_queries_stuck(shared)
            || shared.is_log_stuck && self.unstored > 0;
        if is_stuck != self.driver.is_stuck() {
            self.driver.set_stuck(is_stuck);
            let (node, group) = (shared.config.id, self.id);
            if is_stuck {
                log::warn!("node {node}, group {group}: {STUCK}");
                let deadline = shared.now + STUCK_TIMEOUTS * shared.request_timeout;
                self.requests.retry_stuck_requests(deadline);
            } else {
                log::warn!("node {node}, group {group}: the replica makes progress again");
            }
        }
        // The driver is not told, so that a leader keeps answering queries if all disks are full.
        self.reports.is_disk_full = shared.is_disk_full();
        // The leader must hear that this replica has diverged before it sees the next digest.
        self.report_health(shared);
        let is_disk_low = self.is_disk_low(shared);
        let may_serve = |node| self.reports.may_serve(shared, node);
        self.driver.check_health(shared.now, is_disk_low, may_serve);
    }

    /// When a running job must next be checked for progress.
    pub(super) fn next_progress_check(&self, shared: &Shared) -> Option<Time> {
        let times = [
            self.applier.next_progress_check(),
            self.snapshots.next_progress_check(),
            self.queries.stuck_at(shared),
        ];
        times.into_iter().flatten().min()
    }

    /// A number that changes while the group's state machine makes progress.
    pub(in crate::host) fn steps(&self) -> u64 {
        self.applier.activity.steps()
    }

    pub(super) fn report_health(&mut self, shared: &mut Shared) {
        let (raft, health) = (self.driver.raft(), self.health());
        let current = (raft.term(), raft.leader(), health, self.meta.has_diverged);
        let before = self.reports.sent.replace(current);
        if before == Some(current) {
            return;
        }
        if self.is_tied() && before.is_none_or(|before| before.2 != health) {
            let nodes = Vec::from_iter(self.driver.opponents());
            let (node, group) = (shared.config.id, self.id);
            log::warn!("node {node}, group {group}: compared with nodes {nodes:?}, {TIED}");
        }
        if let Some(leader) = raft.leader().filter(|leader| *leader != raft.id()) {
            self.send_report(shared, leader);
        }
    }

    pub(super) fn send_report(&self, shared: &mut Shared, to: NodeId) {
        let report = ReplicaReport {
            health: self.health(),
            outage: self.outage().map(str::to_owned),
            has_diverged: self.meta.has_diverged,
            applied: self.hashed_index(),
            steps: self.steps() + self.hashing_steps(shared),
        };
        self.send(shared, to, GroupMessage::Replica(Box::new(report)));
    }

    /// Repeats the report if `peer` is the leader, and returns whether it is.
    pub(super) fn report_health_again(&mut self, peer: NodeId) -> bool {
        let is_leader = self.driver.raft().leader() == Some(peer);
        self.reports.sent.take_if(|_| is_leader);
        is_leader
    }

    pub(super) fn receive_report(&mut self, from: NodeId, report: ReplicaReport) {
        if self.driver.is_leader() && self.driver.is_member(from) {
            let before = self.reports.of(from).map(|it| it.health);
            self.reports.changes += u64::from(before != Some(report.health));
            self.driver.set_diverged_at(from, report.has_diverged);
            self.reports.received.insert(from, report);
        }
    }

    /// Forgets the health of a follower that is unreachable or was removed, or of all followers.
    pub(super) fn forget_reports(&mut self, follower: Option<NodeId>) {
        self.reports.received.retain(|node, _| {
            let is_kept = follower.is_some_and(|follower| follower != *node);
            if !is_kept {
                self.driver.set_diverged_at(*node, false);
            }
            is_kept
        });
    }
}
