//! The rules on which Raft's safety depends, each under its name. Sections and figures are those of
//! Ongaro and Ousterhout 2014.
//!
//! A parameter with a leading underscore is one that the rule must not depend on, although wrong
//! implementations have. It is there so that the tests can replace the rule by such a variant.

use alloc::collections::BTreeMap;

use crate::error::MembershipError;
use crate::membership::VoteResult;
use crate::snapshot::Incoming;
use crate::{
    Body, HardState, Index, Log, Membership, Message, NodeId, Payload, Position, Snapshot,
    SnapshotId, StateRole, Term, Ticket, Time,
};

/// The rules as they are stated here.
pub(crate) struct Standard;

impl Rules for Standard {}

/// A server's response to a request for its vote or pre-vote.
#[derive(Clone, Copy)]
pub(crate) struct Ballot {
    pub(crate) term: Term,
    pub(crate) pre: bool,
    pub(crate) granted: bool,
}

pub(crate) trait Rules {
    // Terms and elections.

    /// A message from an earlier term is rejected (section 5.1).
    fn is_stale(&self, message: &Message, current: Term) -> bool {
        message.term < current
    }

    /// A server votes once in a term (section 5.2). The same candidate may ask again if the
    /// response was lost.
    fn is_vote_available(&self, voted_for: Option<NodeId>, candidate: NodeId) -> bool {
        voted_for.is_none_or(|id| id == candidate)
    }

    /// A server stands for election only if it still has every entry that it has acknowledged.
    fn is_log_complete(&self, log: &Log, floor: Position) -> bool {
        log.last() >= floor
    }

    /// A candidate presents its last entry to the voters (section 5.4.1). Its commit index may lag
    /// behind what is committed.
    fn candidate_position(&self, log: &Log, _commit: Index) -> Position {
        log.last()
    }

    /// The election restriction: a candidate's log must end in a later term than the voter's, or in
    /// the same term and not earlier (section 5.4.1). Entries that the voter has acknowledged and
    /// later lost count as part of its log.
    fn is_up_to_date(
        &self,
        candidate: Position,
        log: &Log,
        floor: Position,
        _commit: Index,
    ) -> bool {
        candidate >= log.last().max(floor)
    }

    /// A response counts only in the election that has asked for it. A granted pre-vote has the
    /// proposed term, and a rejected one the voter's (Ongaro 2014, section 9.6).
    fn counts_ballot(&self, ballot: Ballot, role: StateRole, current: Term) -> bool {
        match role {
            StateRole::PreCandidate if ballot.pre => {
                let is_rejection = !ballot.granted && ballot.term == current;
                Some(ballot.term) == current.checked_add(1) || is_rejection
            }
            StateRole::Candidate if !ballot.pre => ballot.term == current,
            _ => false,
        }
    }

    /// A candidate wins when a majority has granted its vote (section 5.2).
    fn tally(&self, membership: &Membership, votes: &BTreeMap<NodeId, bool>) -> VoteResult {
        membership.tally(|id| votes.get(&id).copied())
    }

    /// A new leader appends an entry, because those of earlier terms can commit only together with
    /// one of its own (sections 5.4.2 and 8). If no membership has been logged yet, the entry holds
    /// the initial one, so that servers that join later learn it from the log.
    fn first_payload(&self, log: &Log) -> Option<Payload> {
        Some(match log.membership_index() {
            0 => Payload::Membership(log.membership().clone()),
            _ => Payload::Empty,
        })
    }

    // Durability.

    /// The term and the vote are both written to disk (figure 2).
    fn state_to_persist(&self, hard_state: HardState) -> HardState {
        hard_state
    }

    /// A vote or an acknowledgement waits until all earlier writes are durable (figure 2).
    fn ticket_to_await(&self, _response: &Body, newest_write: Ticket) -> Ticket {
        newest_write
    }

    /// A completed write makes only its own entries durable, not those that have replaced them.
    fn complete_write(&self, log: &mut Log, ticket: Ticket) {
        log.stored(ticket);
    }

    // Replication.

    /// The consistency check: a follower accepts entries only if it has the one before them, with
    /// the same term (section 5.3).
    fn passes_consistency_check(&self, log: &Log, prev: Position) -> bool {
        log.has(prev)
    }

    /// Two entries are the same if they have the same index and term (section 5.3).
    fn has_entry(&self, log: &Log, at: Position) -> bool {
        log.has(at)
    }

    /// A follower commits no further than the last entry of the leader's message. Its later entries
    /// may be stale (figure 2).
    fn follower_commit(&self, leader_commit: Index, last_sent: Index, _log: &Log) -> Index {
        leader_commit.min(last_sent)
    }

    /// A follower acknowledges no further than the last entry of the leader's message.
    fn index_to_acknowledge(&self, last_sent: Index, _log: &Log) -> Index {
        last_sent
    }

    /// The entries after a gap in a corrupt log are valid if the entry before them has its former
    /// term again. By the Log Matching Property, the log is then unchanged up to there (figure 3).
    fn is_gap_repaired(&self, former_term: Option<Term>, filled: Position) -> bool {
        former_term == Some(filled.term)
    }

    /// A rejection never raises the match index. It resets it if the follower has lost entries.
    fn matched_after_rejection(&self, matched: Index, lost: bool, _hint: Position) -> Index {
        if lost { 0 } else { matched }
    }

    /// An entry is replicated once a majority stores it. A joint membership needs a majority of
    /// both the old and the new voters (section 6).
    fn replicated_index(
        &self,
        membership: &Membership,
        matched: impl Fn(NodeId) -> Index,
    ) -> Index {
        membership.quorum_index(matched)
    }

    /// A leader counts replicas only for entries of its own term. An earlier entry can be
    /// overwritten even if a majority has it (figure 8).
    fn may_commit(&self, log: &Log, index: Index, current: Term) -> bool {
        log.term(index) == Some(current)
    }

    // Snapshots.

    /// A follower keeps its log only if that contains the snapshot's last entry. By log matching,
    /// it then has all earlier ones (figure 13).
    fn keeps_log(&self, log: &Log, snapshot_last: Position) -> bool {
        log.has(snapshot_last)
    }

    /// A chunk continues only the snapshot that it belongs to.
    fn resume_snapshot(&self, partial: Incoming, of: SnapshotId) -> Option<Incoming> {
        (partial.id == of).then_some(partial)
    }

    /// A snapshot is installed only if it has the announced size and fingerprint.
    fn verify_snapshot(&self, incoming: Incoming) -> Option<Snapshot> {
        incoming.finish()
    }

    // Membership.

    /// Only one change may be in progress. A new leader first commits an entry of its own term,
    /// which rules out an uncommitted change by a predecessor (Ongaro, raft-dev, 10 July 2015).
    fn may_change_membership(&self, log: &Log, commit: Index, has_committed_in_term: bool) -> bool {
        log.membership_index() <= commit && !log.membership().is_joint() && has_committed_in_term
    }

    /// The voters change through a joint membership, so that the old and the new voters cannot
    /// decide separately (section 6).
    fn next_membership(
        &self,
        current: &Membership,
        target: &Membership,
    ) -> Result<Membership, MembershipError> {
        current.transition_to(target)
    }

    // Reads and leases.

    /// A leader knows what is committed once it has committed `first`, the first entry of its term.
    /// Until then, its commit index may be behind its predecessor's (section 8).
    fn knows_commit_index(&self, commit: Index, first: Index) -> bool {
        commit >= first
    }

    /// A read waits for a quorum to confirm the leader, unless a lease does (section 8).
    fn may_read_at_once(&self, is_leased: bool, knows_commit_index: bool) -> bool {
        is_leased && knows_commit_index
    }

    /// Only a heartbeat that is sent after a read has arrived proves that the server was still the
    /// leader then (Ongaro 2014, section 6.4).
    fn confirming_round(&self, last_round: u64) -> u64 {
        last_round + 1
    }

    /// A lease lasts for the election timeout, shortened for the case that the followers' clocks
    /// run fast and the leader's runs slow (Ongaro 2014, section 6.4.1).
    fn lease_duration(&self, election_timeout: Time, drift_percent: Option<u64>) -> Time {
        drift_percent.map_or(0, |drift| {
            election_timeout.saturating_mul(100 - drift) / (100 + drift)
        })
    }

    /// A leadership transfer ends the lease for the rest of the term. Followers vote for its target
    /// despite the lease, and a delayed `TimeoutNow` may reach the target at any time.
    fn may_use_lease(&self, has_started_transfer: bool) -> bool {
        !has_started_transfer
    }

    /// With leases, a restarted server acts as if it had just heard from a leader. It may have
    /// acknowledged a heartbeat before it stopped, and a lease may rely on that.
    fn assumes_leader_at_start(&self, uses_leases: bool, term: Term) -> bool {
        uses_leases && term > 0
    }
}
