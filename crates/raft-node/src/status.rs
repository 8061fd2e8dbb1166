//! What a replica reports about itself.

use std::collections::BTreeSet;

use crate::NodeId;

/// A group's leader, as one node sees it. A deposed leader may not know of its successor yet, so
/// pass `term` to other systems as a fencing token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// The current term.
    pub term: u64,
    /// The leader's ID. A node reports itself as the leader only once it has applied all commands
    /// of earlier terms.
    pub leader: Option<NodeId>,
}

/// The state of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The term and its leader.
    pub leadership: Leadership,
    /// The members that vote.
    pub voters: BTreeSet<NodeId>,
    /// The members that only receive the log.
    pub learners: BTreeSet<NodeId>,
    /// The members that this node cannot reach.
    pub unreachable: BTreeSet<NodeId>,
    /// The index of the last committed entry.
    pub commit: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The index up to which the log is compacted.
    pub snapshot: u64,
    /// The last index at which a quorum's digest matched this replica's, or 0.
    pub verified: u64,
    /// The agreed [version](crate::StateMachine::VERSION).
    pub version: u32,
    /// Why the replica is out of service, with the remedy. It then forwards requests to the leader.
    pub outage: Option<String>,
}
