//! Linearizable reads without a log entry (Ongaro 2014, section 6.4).

use alloc::vec::Vec;
use core::mem;

use crate::error::ReadError;
use crate::raft::Raft;
use crate::role::Role;
use crate::rules::Rules;
use crate::{Action, Body, Index, Time};

/// How a leader confirms that it is still the leader before it serves a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadMode {
    /// Waits until a majority has acknowledged a heartbeat that was sent after the read arrived.
    Quorum,
    /// Serves the read immediately if the leader holds a lease, and otherwise behaves like
    /// `Quorum`.
    ///
    /// The leader holds a lease if a majority acknowledged a heartbeat so recently that none of
    /// these servers can have voted since. This assumes that clocks drift by at most
    /// [`Options::lease_drift_percent`](crate::Options).
    Lease,
}

/// Read requests that wait for a quorum to confirm the leadership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Reads {
    /// Reads that the next heartbeat will confirm.
    waiting: Vec<u64>,
    /// Reads that the heartbeat of `round` will confirm.
    in_flight: Vec<u64>,
    /// The commit index at the time when heartbeat `round` was sent.
    index: Index,
    round: u64,
}

impl Reads {
    pub(crate) fn ids(self) -> impl Iterator<Item = u64> {
        self.in_flight.into_iter().chain(self.waiting)
    }
}

/// Maximum number of unacknowledged heartbeats whose send times are tracked.
const ROUNDS_MAX: usize = 64;

impl Raft {
    /// Starts a linearizable read.
    ///
    /// The result is [`Action::ReadReady`] or [`Action::ReadFailed`] with the same `id`.
    /// `ReadReady` holds the index that the state machine must apply before it serves the read.
    ///
    /// # Errors
    ///
    /// If this server is not the leader, or too many reads are pending. No action follows then.
    pub fn read(&mut self, now: Time, id: u64, mode: ReadMode) -> Result<(), ReadError> {
        self.advance_clock(now);
        let Role::Leader(leader) = &mut self.role else {
            return Err(ReadError::NotLeader {
                leader: self.leader,
            });
        };
        if leader.reads.waiting.len() + leader.reads.in_flight.len() >= self.options.reads {
            return Err(ReadError::Overloaded);
        }
        let leased = mode == ReadMode::Lease && self.holds_lease();
        let rules = self.options.rules();
        if rules.may_read_at_once(leased, self.has_committed_in_term()) {
            let index = self.commit;
            self.pending_actions.push(Action::ReadReady { id, index });
        } else if let Role::Leader(leader) = &mut self.role {
            leader.reads.waiting.push(id);
            self.begin_reads();
        }
        self.flush();
        Ok(())
    }

    /// Returns whether the leader's lease is valid, so that no other leader can have been elected.
    fn holds_lease(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let (rules, options) = (self.options.rules(), &self.options);
        let lease = rules.lease_duration(options.election_timeout, options.lease_drift_percent);
        rules.may_use_lease(leader.transferred)
            && leader
                .confirmed_at
                .is_some_and(|sent| self.now < sent.saturating_add(lease))
    }

    /// Returns whether the leader has committed an entry of its own term.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let rules = self.options.rules();
        rules.knows_commit_index(self.commit, leader.first)
    }

    /// Sends a heartbeat to confirm the waiting reads, unless an earlier batch of reads is still
    /// unconfirmed.
    pub(crate) fn begin_reads(&mut self) {
        if !self.has_committed_in_term() {
            return;
        }
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let reads = &mut leader.reads;
        if reads.waiting.is_empty() || !reads.in_flight.is_empty() {
            return;
        }
        reads.in_flight = mem::take(&mut reads.waiting);
        reads.index = self.commit;
        // One heartbeat confirms the entire batch.
        reads.round = self.options.rules().confirming_round(leader.round);
        self.broadcast_heartbeat();
    }

    /// Sends a heartbeat to all followers.
    pub(crate) fn broadcast_heartbeat(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        leader.heartbeat_deadline = self.now.saturating_add(self.options.heartbeat_interval);
        leader.round += 1;
        if leader.rounds.len() == ROUNDS_MAX {
            leader.rounds.pop_front();
        }
        leader.rounds.push_back((leader.round, self.now));
        let round = leader.round;
        let match_indexes: Vec<_> = leader
            .followers
            .iter()
            .map(|(id, progress)| (id, progress.matched))
            .collect();
        for (to, matched) in match_indexes {
            // A heartbeat has no consistency check, so it may commit only entries that are known to
            // match.
            let commit = self.commit.min(matched);
            self.send(to, Body::Heartbeat { commit, round });
        }
        self.confirm_rounds();
    }

    /// Finds the latest heartbeat that a quorum has acknowledged, renews the lease, and releases
    /// the reads that this heartbeat confirms.
    pub(crate) fn confirm_rounds(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let (own_round, followers) = (leader.round, &leader.followers);
        let acked_round = |id| {
            if id == self.options.id {
                own_round
            } else {
                followers.get(id).map_or(0, |p| p.acked_round)
            }
        };
        let confirmed = self.log.membership().quorum_index(acked_round);
        while let Some((_, sent)) = leader
            .rounds
            .front()
            .filter(|(round, _)| *round <= confirmed)
        {
            // The lease starts at the send time, before any follower restarted its election timer
            // (Ongaro 2014, section 6.4.1).
            leader.confirmed_at = Some(*sent);
            leader.rounds.pop_front();
        }
        if leader.reads.in_flight.is_empty() || confirmed < leader.reads.round {
            return;
        }
        let index = leader.reads.index;
        for id in leader.reads.in_flight.drain(..) {
            self.pending_actions.push(Action::ReadReady { id, index });
        }
        self.begin_reads();
    }
}
