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
pub(crate) struct HealthMessage(Body);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Body {
    Report {
        digest: Option<Digest>,
        is_disk_low: bool,
    },
    /// All known digests of the reported index, and whether the follower must disregard the
    /// leader's digest when no quorum decides.
    Digests {
        all: BTreeMap<NodeId, Digest>,
        has_diverged: bool,
    },
}

#[derive(Debug, Default)]
pub(super) struct Health {
    digests: Digests,
    latest: Option<Digest>,
    /// The index of the latest digest that a quorum does not contradict.
    verified: Option<Index>,
    /// The index of the latest digest that a quorum shares.
    confirmed: Option<Index>,
    /// A quorum that shares a digest which cannot be compared with this replica's. Otherwise empty.
    other_quorum: BTreeSet<NodeId>,
    /// Whether a new digest is needed, because the known ones cannot decide if a follower has
    /// diverged.
    is_digest_requested: bool,
    has_diverged: bool,
    is_confirmed: bool,
    /// The replicas that contradict this one while no quorum decides, each with the latest index at
    /// which it did.
    opponents: BTreeMap<NodeId, Index>,
    /// The followers that must accept this leader's digest when no quorum decides.
    overruled: BTreeSet<NodeId>,
    /// On the leader, the followers that know that they have diverged.
    diverged: BTreeSet<NodeId>,
    has_failed: bool,
    is_stuck: bool,
    is_disk_low: bool,
    /// The term in which the leader acknowledged this replica's current report.
    answered_in: Option<Term>,
    report_after: Time,
    /// The followers whose latest health report says that their disk is nearly full.
    low_disks: BTreeSet<NodeId>,
    transfer_after: Time,
    last_successor: Option<NodeId>,
}

impl Health {
    /// A leader hands over if a quorum of another version shares a digest. A wrong state would
    /// otherwise keep answering, because no digest could contradict it.
    fn must_yield(&self) -> bool {
        !self.other_quorum.is_empty()
    }

    fn is_known_wrong(&self, node: NodeId) -> bool {
        self.diverged.contains(&node) || self.overruled.contains(&node)
    }

    fn update_opponents(&mut self, own: &Digest, all: &BTreeMap<NodeId, Digest>, is_decided: bool) {
        self.opponents
            .retain(|node, index| *index > own.index || !is_decided && !all.contains_key(node));
        if !is_decided && !self.digests.is_decided_after(own.index) {
            for (node, _) in all.iter().filter(|(_, other)| other.contradicts(own)) {
                if !self.diverged.contains(node) {
                    self.opponents.entry(*node).or_insert(own.index);
                }
            }
        }
        self.overruled
            .retain(|node| self.opponents.contains_key(node));
    }
}

impl<P, R> Driver<P, R> {
    /// Whether the state differs from that of a quorum, or without a quorum from the leader's.
    pub(crate) fn has_diverged(&self) -> bool {
        self.health.has_diverged
    }

    /// Restores the persisted value of [`has_diverged`](Self::has_diverged) after a restart.
    pub(crate) fn set_diverged(&mut self, has_diverged: bool) {
        self.health.has_diverged = has_diverged;
    }

    /// Records whether the state machine has failed, for example on a command from a later release.
    pub(crate) fn set_failed(&mut self, has_failed: bool) {
        self.health.has_failed = has_failed;
    }

    /// Whether the replica has not diverged, failed or stalled. Otherwise it fails all reads, and
    /// gives up leadership.
    pub(crate) fn is_serving(&self) -> bool {
        !self.health.has_diverged && !self.health.has_failed && !self.health.is_stuck
    }

    /// Records whether the replica has stopped making progress. It then does not serve either.
    pub(crate) fn set_stuck(&mut self, is_stuck: bool) {
        self.health.is_stuck = is_stuck;
    }

    pub(crate) fn is_stuck(&self) -> bool {
        self.health.is_stuck
    }

    /// The voters that contradict this replica, while neither a quorum nor the operator has decided
    /// who is right.
    pub(crate) fn opponents(&self) -> impl Iterator<Item = NodeId> {
        let (health, members) = (&self.health, self.raft.log().membership());
        let opponents = health.opponents.keys().copied();
        opponents.filter(|node| members.is_voter(*node) && !health.is_known_wrong(*node))
    }

    /// Records whether a follower has reported that it has diverged. Its digests then cause no tie.
    pub(crate) fn set_diverged_at(&mut self, follower: NodeId, has_diverged: bool) {
        let health = &mut self.health;
        health.diverged.remove(&follower);
        if has_diverged {
            health.diverged.insert(follower);
            health.opponents.remove(&follower);
        }
    }

    /// Declares this replica's state right. Its opponents accept that once it is their leader.
    pub(crate) fn overrule_opponents(&mut self) {
        let health = &mut self.health;
        health.overruled = health.opponents.keys().copied().collect();
    }

    /// Returns the index of the latest digest that `node` and this replica have both taken, if they
    /// agree on it.
    pub(crate) fn latest_agreement(&self, node: NodeId) -> Option<Index> {
        self.health.digests.latest_agreement(self.raft.id(), node)
    }

    /// Makes [`needs_digest`](Self::needs_digest) true until the next digest.
    pub(crate) fn request_digest(&mut self) {
        self.health.is_digest_requested = true;
    }

    /// Whether the latest decided digest comparison found that a quorum has the same digest as this
    /// replica. Unlike [`is_verified`](Self::is_verified), this does not count differing digests
    /// from other application versions.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.health.is_confirmed
    }

    /// Whether a quorum has not contradicted one of this replica's digests since it started.
    pub(crate) fn is_verified(&self) -> bool {
        self.health.verified.is_some()
    }

    /// Continues from a digest that a quorum has shared before the restart. Reporting it spares the
    /// group a new one.
    pub(crate) fn resume_verified(&mut self, digest: Digest) {
        let health = &mut self.health;
        health.verified = Some(digest.index);
        health.is_confirmed = true;
        if health.latest.is_none() {
            health.latest = Some(digest);
            health.digests.record(self.raft.id(), digest);
        }
    }

    /// The latest digest of this replica.
    pub(crate) fn latest_digest(&self) -> Option<Digest> {
        self.health.latest
    }

    /// On the leader, whether a new digest is needed to decide if some replica has diverged.
    pub(crate) fn needs_digest(&self) -> bool {
        self.health.is_digest_requested || !self.is_verified()
    }

    /// Records a digest of the local state. Replicas must take theirs at the same indexes.
    pub(crate) fn record_digest(&mut self, digest: Digest) {
        let health = &mut self.health;
        (health.latest, health.is_digest_requested) = (Some(digest), false);
        (health.answered_in, health.report_after) = (None, 0);
        health.digests.record(self.raft.id(), digest);
        self.compare_digests(digest.index, None);
    }

    /// On a follower, sends the digest and disk state to the leader. On a leader that cannot serve
    /// writes, starts a leadership transfer.
    pub(crate) fn check_health(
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
            let must_transfer = !self.is_serving() || health.is_disk_low || health.must_yield();
            return must_transfer.then_some(health.transfer_after);
        }
        let is_settled = health.answered_in == Some(self.raft.term())
            && health.verified == health.latest.map(|digest| digest.index);
        (self.raft.leader().is_some() && !is_settled).then_some(health.report_after)
    }

    /// Handles a peer's [`Event::SendHealth`].
    pub(crate) fn receive_health(&mut self, from: NodeId, HealthMessage(body): HealthMessage) {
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
                let mut all = health.digests.digests_at_index(digest.index);
                let own = all.get(&id).copied();
                health.is_digest_requested |= own.is_none();
                // Keep the follower from seeing a tie that this leader knows to be decided.
                all.retain(|node, other| {
                    *node == from
                        || !health.is_known_wrong(*node)
                        || own.is_none_or(|own| !own.contradicts(other))
                });
                self.compare_digests(digest.index, None);
                let reply = Body::Digests {
                    all,
                    has_diverged: self.has_diverged() || !self.health.overruled.contains(&from),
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
        let differs = health
            .digests
            .state_differs_at(self.raft.id(), index, members, leader);
        health.update_opponents(own, &all, differs.is_some());
        let Some(differs) = differs else {
            return;
        };
        let quorum = health.digests.agreeing_quorum(index, members);
        health.is_confirmed = quorum.contains(&self.raft.id());
        health.other_quorum = match health.is_confirmed || differs {
            true => BTreeSet::new(),
            false => quorum,
        };
        if health.has_diverged && !health.is_confirmed {
            return;
        }
        if differs != health.has_diverged {
            health.has_diverged = differs;
            self.events.push_back(Event::DivergenceChanged(index));
        }
        if !differs {
            health.verified = Some(index);
            if health.is_confirmed && health.confirmed.replace(index) != Some(index) {
                self.events.push_back(Event::Verified(*own));
            }
        }
    }

    /// On the leader, whether a follower has reported a nearly full disk.
    pub(crate) fn is_disk_low_at(&self, follower: NodeId) -> bool {
        self.health.low_disks.contains(&follower)
    }

    /// Returns a server whose nearly full disk keeps the leader from accepting writes, if any.
    pub(crate) fn full_server(&self) -> Option<NodeId> {
        if self.health.is_disk_low {
            return Some(self.raft.id());
        }
        let (members, low) = (self.raft.log().membership(), &self.health.low_disks);
        let first = low.iter().find(|id| members.is_voter(**id))?;
        (!members.has_quorum(|id| !low.contains(&id))).then_some(*first)
    }

    fn transfer_leadership(&mut self, now: Time, is_reachable: impl Fn(NodeId) -> bool) {
        let (is_serving, health, raft) = (self.is_serving(), &mut self.health, &self.raft);
        let is_only_yielding = is_serving && !health.is_disk_low;
        // A voter that has not acknowledged this leader's log may need a snapshot first.
        let followers = raft.progress().filter(|(_, it)| it.matched > 0);
        let candidates = followers.map(|(node, _)| node).filter(|node| {
            raft.log().membership().is_voter(*node)
                && !(is_serving && health.low_disks.contains(node))
                // A slow command stalls all replicas, and an election would gain nothing.
                && (!health.is_stuck || is_reachable(*node))
                && (!is_only_yielding || health.other_quorum.contains(node) && is_reachable(*node))
        });
        // Try the responsive voters in rotation, because the most advanced one may be unhealthy
        // too.
        health.last_successor = candidates
            .min_by_key(|node| (!is_reachable(*node), Some(*node) <= health.last_successor));
        health.transfer_after = now + self.election_timeout / 2;
        if let Some(node) = health.last_successor {
            health.transfer_after = now + TRANSFER_INTERVAL.max(2 * self.election_timeout);
            let _retried_later = self.raft.transfer(now, node).is_err();
        }
    }
}
