//! What a replica reports about itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// A group's leader, as one node sees it. A deposed leader may not know of its successor yet, so
/// pass `term` to other systems as a fencing token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Leadership {
    /// The current term.
    pub term: u64,
    /// The leader's ID. A node reports itself as the leader only once it has applied all commands
    /// of earlier terms.
    pub leader: Option<NodeId>,
}

/// Whether a replica can serve requests from its own state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Health {
    /// The replica is opening its state, or fetching or loading a snapshot.
    Loading,
    /// The replica has a state, and applies the log to it.
    Serving,
    /// The state machine or the log's disk has made no progress for
    /// [`request_timeout`](crate::Config::request_timeout), or the disk is too full for commands.
    Stuck,
    /// The state machine has failed, or its state differs from that of other replicas.
    Failed,
}

impl Health {
    pub(crate) const ALL: [Self; 4] = [Self::Loading, Self::Serving, Self::Stuck, Self::Failed];

    pub(crate) fn has_outage(self) -> bool {
        matches!(self, Self::Stuck | Self::Failed)
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Loading => "loading",
            Self::Serving => "serving",
            Self::Stuck => "stuck",
            Self::Failed => "failed",
        })
    }
}

/// What the leader knows of another member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Follower {
    /// The member's health. `None` if it is unreachable, or has not reported yet.
    pub health: Option<Health>,
    /// The member's [`Status::outage`].
    pub outage: Option<String>,
    /// The number of the leader's entries that the member has not acknowledged.
    pub lag: u64,
}

/// The state of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The replica's health. A stuck or failed replica has an [`outage`](Self::outage).
    pub health: Health,
    /// On the leader, the other members. Otherwise empty.
    pub followers: BTreeMap<NodeId, Follower>,
    /// The node that has this replica.
    pub node: NodeId,
    /// The random ID of the node's cluster. `None` until the first group of the node has begun.
    pub cluster_id: Option<u64>,
    /// The members' addresses, as far as this node knows them.
    pub addresses: BTreeMap<NodeId, String>,
    /// On the leader, why it accepts only commands that
    /// [free space](crate::StateMachine::frees_space).
    pub write_refusal: Option<String>,
}
