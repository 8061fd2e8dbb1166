//! Deliberate protocol bugs, for checking that the simulator and the model checker detect them.

use alloc::collections::BTreeMap;

use crate::error::MembershipError;
use crate::membership::VoteResult;
use crate::rules::{Ballot, Rules, Standard};
use crate::snapshot::Incoming;
use crate::{
    Body, HardState, Index, Log, Membership, Message, NodeId, Payload, Position, Snapshot,
    SnapshotId, StateRole, Term, Ticket, Time,
};

/// A bug to inject. Each bug either occurred in a released system or is a mistake that the
/// literature warns about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutation {
    /// The longest log wins the vote, regardless of its terms.
    VoteForLongestLog,
    /// Voters compare commit indexes instead of logs, and grant the vote unless their own commit
    /// index is higher. This is unsafe because a server that has the last committed entries may not
    /// know that they are committed.
    VoteForAnyLog,
    /// A server votes more than once in a term.
    VoteTwice,
    /// The vote is not made durable.
    VoteNotPersisted,
    /// The term is not made durable.
    TermNotPersisted,
    /// Entries are acknowledged before they are on disk.
    AcknowledgeBeforeDurable,
    /// Votes are sent before they are on disk.
    VoteBeforeDurable,
    /// Entries from earlier terms are committed by counting replicas (figure 8).
    CommitOldTerm,
    /// A new leader appends no entry of its own.
    NoEmptyEntry,
    /// An entry is committed without a majority.
    CommitWithoutMajority,
    /// A candidate wins without a majority.
    ElectWithoutMajority,
    /// A joint membership counts only the new voters.
    JointCountsNewOnly,
    /// A membership change starts before the previous change is committed.
    OverlappingChanges,
    /// A membership change skips the joint phase.
    NoJointPhase,
    /// The follower skips the consistency check of the previous entry.
    NoPreviousCheck,
    /// Two entries with the same index count as equal, regardless of their terms.
    CompareIndexOnly,
    /// The follower adopts the leader's commit index even if its log is not known to match up to
    /// there.
    CommitUnmatched,
    /// A rejected vote request counts as a granted vote.
    CountRejection,
    /// A candidate counts votes from earlier terms.
    CountOldVotes,
    /// An answer to a pre-vote counts as a vote.
    CountPreVotes,
    /// Reads are served without confirming the leadership with a quorum.
    ReadWithoutQuorum,
    /// A read is confirmed by a heartbeat that was sent before the read arrived.
    ReadByOldRound,
    /// A read is served before the leader knows which entries are committed.
    ReadBeforeOwnTerm,
    /// The lease lasts longer than the followers' election timeout.
    LeaseTooLong,
    /// The leader keeps using its lease after it has started a leadership transfer.
    LeaseAfterTransfer,
    /// A restarted server votes immediately, although it may have acknowledged a heartbeat.
    VoteAfterRestart,
    /// A conflicting snapshot leaves the log unchanged.
    SnapshotKeepsLog,
    /// A chunk of one snapshot is added to another.
    MixChunks,
    /// A completed write marks entries as durable although they have been replaced since.
    AbaConfirmation,
    /// When voting, a server ignores the acknowledged entries that its disk has lost.
    ForgetFloor,
    /// Messages of earlier terms are accepted.
    ObeyOldTerm,
    /// The leader treats the hint in a rejection as an acknowledgement.
    MatchedFromRejection,
    /// A follower acknowledges its entire log, including entries that may not match the leader's.
    AcknowledgeAll,
    /// The entries after a gap in the log are restored even if the gap was filled with different
    /// entries.
    RegainAnything,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Self; 34] = [
        Self::VoteForLongestLog,
        Self::VoteForAnyLog,
        Self::VoteTwice,
        Self::VoteNotPersisted,
        Self::TermNotPersisted,
        Self::AcknowledgeBeforeDurable,
        Self::VoteBeforeDurable,
        Self::CommitOldTerm,
        Self::NoEmptyEntry,
        Self::CommitWithoutMajority,
        Self::ElectWithoutMajority,
        Self::JointCountsNewOnly,
        Self::OverlappingChanges,
        Self::NoJointPhase,
        Self::NoPreviousCheck,
        Self::CompareIndexOnly,
        Self::CommitUnmatched,
        Self::CountRejection,
        Self::CountOldVotes,
        Self::CountPreVotes,
        Self::ReadWithoutQuorum,
        Self::ReadByOldRound,
        Self::ReadBeforeOwnTerm,
        Self::LeaseTooLong,
        Self::LeaseAfterTransfer,
        Self::VoteAfterRestart,
        Self::SnapshotKeepsLog,
        Self::MixChunks,
        Self::AbaConfirmation,
        Self::ForgetFloor,
        Self::ObeyOldTerm,
        Self::MatchedFromRejection,
        Self::AcknowledgeAll,
        Self::RegainAnything,
    ];
}

/// Each bug replaces the rules that it breaks, and follows all others.
impl Rules for Option<Mutation> {
    fn is_stale(&self, message: &Message, current: Term) -> bool {
        match self {
            Some(Mutation::CountOldVotes) if matches!(message.body, Body::Vote { .. }) => false,
            Some(Mutation::ObeyOldTerm) if !matches!(message.body, Body::Vote { .. }) => false,
            _ => Standard.is_stale(message, current),
        }
    }

    fn is_vote_available(&self, voted_for: Option<NodeId>, candidate: NodeId) -> bool {
        match self {
            Some(Mutation::VoteTwice) => true,
            _ => Standard.is_vote_available(voted_for, candidate),
        }
    }

    fn is_log_complete(&self, log: &Log, floor: Position) -> bool {
        match self {
            Some(Mutation::ForgetFloor) => true,
            _ => Standard.is_log_complete(log, floor),
        }
    }

    fn candidate_position(&self, log: &Log, commit: Index) -> Position {
        match self {
            Some(Mutation::VoteForAnyLog) => Position {
                term: 0,
                index: commit,
            },
            _ => Standard.candidate_position(log, commit),
        }
    }

    fn is_up_to_date(
        &self,
        candidate: Position,
        log: &Log,
        floor: Position,
        commit: Index,
    ) -> bool {
        match self {
            Some(Mutation::VoteForLongestLog) => {
                candidate.index >= log.last().index.max(floor.index)
            }
            Some(Mutation::VoteForAnyLog) => candidate.index >= commit,
            Some(Mutation::ForgetFloor) => candidate >= log.last(),
            _ => Standard.is_up_to_date(candidate, log, floor, commit),
        }
    }

    fn counts_ballot(&self, ballot: Ballot, role: StateRole, current: Term) -> bool {
        match self {
            Some(Mutation::CountOldVotes) => ballot.pre == (role == StateRole::PreCandidate),
            Some(Mutation::CountPreVotes) => ballot.pre || role == StateRole::Candidate,
            _ => Standard.counts_ballot(ballot, role, current),
        }
    }

    fn tally(&self, membership: &Membership, votes: &BTreeMap<NodeId, bool>) -> VoteResult {
        match self {
            Some(Mutation::CountRejection) => membership.tally(|id| votes.get(&id).map(|_| true)),
            Some(Mutation::ElectWithoutMajority) if votes.values().any(|vote| *vote) => {
                VoteResult::Won
            }
            _ => Standard.tally(membership, votes),
        }
    }

    fn first_payload(&self, log: &Log) -> Option<Payload> {
        match self {
            Some(Mutation::NoEmptyEntry) => None,
            _ => Standard.first_payload(log),
        }
    }

    fn state_to_persist(&self, hard_state: HardState) -> HardState {
        match self {
            Some(Mutation::VoteNotPersisted) => HardState {
                voted_for: None,
                ..hard_state
            },
            Some(Mutation::TermNotPersisted) => HardState {
                term: 0,
                voted_for: None,
                ..hard_state
            },
            _ => Standard.state_to_persist(hard_state),
        }
    }

    fn ticket_to_await(&self, response: &Body, newest_write: Ticket) -> Ticket {
        match self {
            Some(Mutation::AcknowledgeBeforeDurable)
                if matches!(response, Body::Appended { .. } | Body::Regained { .. }) =>
            {
                0
            }
            Some(Mutation::VoteBeforeDurable) if matches!(response, Body::Vote { .. }) => 0,
            _ => Standard.ticket_to_await(response, newest_write),
        }
    }

    fn complete_write(&self, log: &mut Log, ticket: Ticket) {
        match self {
            Some(Mutation::AbaConfirmation) if log.last() != log.base() => {
                log.mark_durable();
                log.stored(ticket);
            }
            _ => Standard.complete_write(log, ticket),
        }
    }

    fn passes_consistency_check(&self, log: &Log, prev: Position) -> bool {
        match self {
            Some(Mutation::NoPreviousCheck) => prev.index <= log.last().index,
            _ => Standard.passes_consistency_check(log, prev),
        }
    }

    fn has_entry(&self, log: &Log, at: Position) -> bool {
        match self {
            Some(Mutation::CompareIndexOnly) => log.term(at.index).is_some(),
            _ => Standard.has_entry(log, at),
        }
    }

    fn follower_commit(&self, leader_commit: Index, last_sent: Index, log: &Log) -> Index {
        match self {
            Some(Mutation::CommitUnmatched) => leader_commit.min(log.last().index),
            _ => Standard.follower_commit(leader_commit, last_sent, log),
        }
    }

    fn index_to_acknowledge(&self, last_sent: Index, log: &Log) -> Index {
        match self {
            Some(Mutation::AcknowledgeAll) => log.last().index,
            _ => Standard.index_to_acknowledge(last_sent, log),
        }
    }

    fn is_gap_repaired(&self, former_term: Option<Term>, filled: Position) -> bool {
        match self {
            Some(Mutation::RegainAnything) => true,
            _ => Standard.is_gap_repaired(former_term, filled),
        }
    }

    fn matched_after_rejection(&self, matched: Index, lost: bool, hint: Position) -> Index {
        match self {
            Some(Mutation::MatchedFromRejection) => Standard
                .matched_after_rejection(matched, lost, hint)
                .max(hint.index),
            _ => Standard.matched_after_rejection(matched, lost, hint),
        }
    }

    fn replicated_index(
        &self,
        membership: &Membership,
        matched: impl Fn(NodeId) -> Index,
    ) -> Index {
        match self {
            Some(Mutation::CommitWithoutMajority) => {
                let members = membership.members().into_iter();
                members.map(matched).max().unwrap_or(0)
            }
            Some(Mutation::JointCountsNewOnly) => membership.leave_joint().quorum_index(matched),
            _ => Standard.replicated_index(membership, matched),
        }
    }

    fn may_commit(&self, log: &Log, index: Index, current: Term) -> bool {
        match self {
            Some(Mutation::CommitOldTerm) => true,
            _ => Standard.may_commit(log, index, current),
        }
    }

    fn keeps_log(&self, log: &Log, snapshot_last: Position) -> bool {
        match self {
            Some(Mutation::SnapshotKeepsLog) if log.last().index > snapshot_last.index => true,
            _ => Standard.keeps_log(log, snapshot_last),
        }
    }

    fn resume_snapshot(&self, partial: Incoming, of: SnapshotId) -> Option<Incoming> {
        match self {
            Some(Mutation::MixChunks) if partial.id.last != of.last => {
                Some(Incoming { id: of, ..partial })
            }
            _ => Standard.resume_snapshot(partial, of),
        }
    }

    fn verify_snapshot(&self, incoming: Incoming) -> Option<Snapshot> {
        match self {
            Some(Mutation::MixChunks) => Some(Snapshot::new(
                incoming.id.last,
                incoming.membership,
                incoming.data.into(),
            )),
            _ => Standard.verify_snapshot(incoming),
        }
    }

    fn may_change_membership(&self, log: &Log, commit: Index, has_committed_in_term: bool) -> bool {
        match self {
            Some(Mutation::OverlappingChanges) => true,
            _ => Standard.may_change_membership(log, commit, has_committed_in_term),
        }
    }

    fn next_membership(
        &self,
        current: &Membership,
        target: &Membership,
    ) -> Result<Membership, MembershipError> {
        match self {
            Some(Mutation::NoJointPhase) => Ok(current.transition_to(target)?.leave_joint()),
            _ => Standard.next_membership(current, target),
        }
    }

    fn knows_commit_index(&self, commit: Index, first: Index) -> bool {
        match self {
            Some(Mutation::ReadBeforeOwnTerm) => true,
            _ => Standard.knows_commit_index(commit, first),
        }
    }

    fn may_read_at_once(&self, is_leased: bool, knows_commit_index: bool) -> bool {
        match self {
            Some(Mutation::ReadWithoutQuorum) => true,
            _ => Standard.may_read_at_once(is_leased, knows_commit_index),
        }
    }

    fn confirming_round(&self, last_round: u64) -> u64 {
        match self {
            Some(Mutation::ReadByOldRound) => last_round,
            _ => Standard.confirming_round(last_round),
        }
    }

    fn lease_duration(&self, election_timeout: Time, drift_percent: Option<u64>) -> Time {
        match self {
            Some(Mutation::LeaseTooLong) => election_timeout.saturating_mul(4),
            _ => Standard.lease_duration(election_timeout, drift_percent),
        }
    }

    fn may_use_lease(&self, has_started_transfer: bool) -> bool {
        match self {
            Some(Mutation::LeaseAfterTransfer) => true,
            _ => Standard.may_use_lease(has_started_transfer),
        }
    }

    fn assumes_leader_at_start(&self, uses_leases: bool, term: Term) -> bool {
        match self {
            Some(Mutation::VoteAfterRestart) => false,
            _ => Standard.assumes_leader_at_start(uses_leases, term),
        }
    }
}
