//! Exchanges digests and disk states with the leader, and takes a diverged or failed replica out of
//! service.
//!
//! Such a replica still votes and stores entries, because its log is intact.

use std::collections::{BTreeMap, BTreeSet};

use raft_log::{Index, NodeId, Term, Time};
use serde::{Deserialize, Serialize};

use super::digests::{Digest, Digests};
use super::{Driver, Event};

const REPORT_INTERVAL: Time = 1_000_000;
/// Minimum interval between attempts to transfer leadership, each of which pauses writes.
const TRANSFER_INTERVAL: Time = 5_000_000;

/// A follower's report, or the leader's reply. It may be lost, repeated or late.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HealthMessage(Body);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Body {
    Report {
        digest: Option<Digest>,
        is_disk_low: bool,
    },
    /// All known digests of the reported index, and whether the leader has diverged.
    Digests {
        all: BTreeMap<NodeId, Digest>,
        has_diverged: bool,
    },
}

#[derive(Debug, Default)]
pub(super) struct Health {
    digests: Digests,
    latest: Option<Digest>,
    /// The index of the latest digest that a quorum shares.
    verified: Option<Index>,
    /// Whether a new digest is needed, because the known ones cannot decide if a follower has
    /// diverged.
    is_digest_requested: bool,
    has_diverged: bool,
    is_confirmed: bool,
    is_disputed: bool,
    has_failed: bool,
    is_disk_low: bool,
    /// The term in which the leader acknowledged this replica's current report.
    answered_in: Option<Term>,
    report_after: Time,
    /// The followers whose latest health report says that their disk is nearly full.
    low_disks: BTreeSet<NodeId>,
    transfer_after: Time,
    last_successor: Option<NodeId>,
}

impl<P, R> Driver<P, R> {
    /// Whether the state differs from that of a quorum, or without a quorum from the leader's.
    pub fn has_diverged(&self) -> bool {
        self.health.has_diverged
    }

    /// Restores the persisted value of [`has_diverged`](Self::has_diverged) after a restart.
    pub fn set_diverged(&mut self, has_diverged: bool) {
        self.health.has_diverged = has_diverged;
    }

    /// Records whether the state machine has failed, for example on a command from a later release.
    pub fn set_failed(&mut self, has_failed: bool) {
        self.health.has_failed = has_failed;
    }

    /// Whether the state machine has failed, as reported with [`set_failed`](Self::set_failed).
    pub fn has_failed(&self) -> bool {
        self.health.has_failed
    }

    /// Whether the replica has neither diverged nor failed. Otherwise it fails all reads, and
    /// gives up leadership.
    pub fn is_serving(&self) -> bool {
        !self.health.has_diverged && !self.health.has_failed
    }

    /// Whether the latest decided digest comparison found that a quorum has the same digest as this
    /// replica. Unlike [`is_verified`](Self::is_verified), this does not count differing digests
    /// from other application versions.
    pub fn is_confirmed(&self) -> bool {
        self.health.is_confirmed
    }

    /// Whether another replica's digest contradicts this replica's, and a voter that has not
    /// reported yet could still break the tie.
    pub fn is_disputed(&self) -> bool {
        self.health.is_disputed
    }

    /// Whether a quorum has matched one of this replica's digests since it started.
    pub fn is_verified(&self) -> bool {
        self.health.verified.is_some()
    }

    /// The latest digest of this replica.
    pub fn latest_digest(&self) -> Option<Digest> {
        self.health.latest
    }

    /// On the leader, whether a new digest is needed to decide if some replica has diverged.
    pub fn needs_digest(&self) -> bool {
        self.health.is_digest_requested || !self.is_verified()
    }

    /// Records a digest of the local state. Replicas must take theirs at the same indexes.
    pub fn record_digest(&mut self, digest: Digest) {
        let health = &mut self.health;
        (health.latest, health.is_digest_requested) = (Some(digest), false);
        (health.answered_in, health.report_after) = (None, 0);
        health.digests.record(self.raft.id(), digest);
        self.compare_digests(digest.index, None);
    }

    /// On a follower, sends the digest and disk state to the leader. On a leader that cannot serve
    /// writes, starts a leadership transfer.
    pub fn check_health(
        &mut self,
        now: Time,
        is_disk_low: bool,
        is_reachable: impl Fn(NodeId) -> bool,
    ) {
        let health = &mut self.health;
        if health.is_disk_low != is_disk_low {
            (health.is_disk_low, health.answered_in, health.report_after) = (is_disk_low, None, 0);
        }
        if self.is_leader() {
            if self
                .health_deadline()
                .is_some_and(|deadline| now >= deadline)
            {
                self.transfer_leadership(now, is_reachable);
            }
        } else if let Some(leader) = self
            .raft
            .leader()
            .filter(|_| now >= self.health.report_after)
        {
            self.health.report_after = now + REPORT_INTERVAL;
            let report = Body::Report {
                digest: self.health.latest,
                is_disk_low,
            };
            self.events
                .push_back(Event::SendHealth(leader, HealthMessage(report)));
        }
    }

    /// Returns when the next health report or leadership transfer is due. `None` if there is
    /// nothing new to report, so that an idle group needs no timer.
    pub(super) fn health_deadline(&self) -> Option<Time> {
        let health = &self.health;
        if self.is_leader() {
            return (!self.is_serving() || health.is_disk_low).then_some(health.transfer_after);
        }
        let is_settled = health.answered_in == Some(self.raft.term())
            && health.verified == health.latest.map(|digest| digest.index);
        (self.raft.leader().is_some() && !is_settled).then_some(health.report_after)
    }

    /// Handles a peer's [`Event::SendHealth`].
    pub fn receive_health(&mut self, from: NodeId, HealthMessage(body): HealthMessage) {
        if !self.is_member(from) {
            return;
        }
        let (id, health) = (self.raft.id(), &mut self.health);
        match body {
            Body::Report {
                digest,
                is_disk_low,
            } => {
                health.low_disks.remove(&from);
                health.low_disks.extend(is_disk_low.then_some(from));
                let Some(digest) = digest else {
                    health.is_digest_requested = true;
                    return;
                };
                health.digests.record(from, digest);
                let all = health.digests.digests_at_index(digest.index);
                health.is_digest_requested |= !all.contains_key(&id);
                self.compare_digests(digest.index, None);
                let reply = Body::Digests {
                    all,
                    has_diverged: self.has_diverged(),
                };
                self.events
                    .push_back(Event::SendHealth(from, HealthMessage(reply)));
            }
            Body::Digests {
                mut all,
                has_diverged,
            } => {
                let Some(own) = all.remove(&id) else {
                    return;
                };
                health.answered_in = Some(self.raft.term());
                for (node, digest) in all {
                    health.digests.record(node, digest);
                }
                let leader = self
                    .raft
                    .leader()
                    .filter(|leader| *leader == from && !has_diverged);
                self.compare_digests(own.index, leader);
            }
        }
    }

    fn compare_digests(&mut self, index: Index, leader: Option<NodeId>) {
        let (members, health) = (self.raft.log().membership(), &mut self.health);
        let all = health.digests.digests_at_index(index);
        let Some(own) = all.get(&self.raft.id()) else {
            return;
        };
        let Some(differs) = health
            .digests
            .state_differs_at(self.raft.id(), index, members, leader)
        else {
            if health.verified <= Some(index) && all.values().any(|other| other.contradicts(own)) {
                health.is_disputed = !members.voters.iter().all(|id| all.contains_key(id));
            }
            return;
        };
        (health.is_confirmed, health.is_disputed) =
            (health.digests.is_confirmed_by_quorum(own, members), false);
        if health.has_diverged && !health.is_confirmed {
            return;
        }
        if differs != health.has_diverged {
            health.has_diverged = differs;
            self.events.push_back(Event::DivergenceChanged(index));
        }
        if !differs && health.verified.replace(index) != Some(index) {
            self.events.push_back(Event::Verified(*own));
        }
    }

    /// On the leader, whether a follower has reported a nearly full disk.
    pub fn is_disk_low_at(&self, follower: NodeId) -> bool {
        self.health.low_disks.contains(&follower)
    }

    /// Returns a server whose nearly full disk keeps the leader from accepting writes, if any.
    pub fn full_server(&self) -> Option<NodeId> {
        if self.health.is_disk_low {
            return Some(self.raft.id());
        }
        let (members, low) = (self.raft.log().membership(), &self.health.low_disks);
        let first = low.iter().find(|id| members.is_voter(**id))?;
        (!members.has_quorum(|id| !low.contains(&id))).then_some(*first)
    }

    fn transfer_leadership(&mut self, now: Time, is_reachable: impl Fn(NodeId) -> bool) {
        let (is_serving, health, raft) = (self.is_serving(), &mut self.health, &self.raft);
        health.transfer_after = now + TRANSFER_INTERVAL.max(2 * self.election_timeout);
        let candidates = raft.progress().map(|(node, _)| node).filter(|node| {
            raft.log().membership().is_voter(*node)
                && !(is_serving && health.low_disks.contains(node))
        });
        // Try the responsive voters in rotation, because the most advanced one may be unhealthy
        // too.
        health.last_successor = candidates
            .min_by_key(|node| (!is_reachable(*node), Some(*node) <= health.last_successor));
        if let Some(node) = health.last_successor {
            let _retried_later = self.raft.transfer(now, node).is_err();
        }
    }
}
