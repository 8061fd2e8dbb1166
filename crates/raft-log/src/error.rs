//! Errors for invalid options, state, requests and messages.

use crate::{Index, NodeId};

/// The reason why a message was rejected. No correct server sends such a message. The message has
/// no effect, except that the receiver adopts its term if that term is newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The message claims to come from this server itself.
    #[error("a message to itself")]
    FromSelf,
    /// The entries have non-consecutive indexes, decreasing terms, or a term later than the
    /// message's term.
    #[error("the entries do not follow each other")]
    Entries,
    /// The message conflicts with a committed entry. One of the two servers has lost data or
    /// violates the protocol.
    #[error("entry {0} contradicts a committed entry")]
    ContradictsCommitted(Index),
    /// The sender claims to lead a term that already has a different leader.
    #[error("server {0} claims to lead a term that has another leader")]
    SecondLeader(NodeId),
    /// The message acknowledges an entry that was never sent.
    #[error("entry {0} is acknowledged before it exists")]
    NeverSent(Index),
    /// The chunk extends beyond the end of its snapshot, or the snapshot exceeds the size limit.
    #[error("a piece outside of its snapshot, or a snapshot too large")]
    Chunk,
    /// An invalid membership.
    #[error(transparent)]
    Membership(#[from] MembershipError),
}

/// Why a proposal was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This server is not the leader.
    #[error("not the leader")]
    NotLeader {
        /// The leader, if it is known.
        leader: Option<NodeId>,
    },
    /// The leadership is being transferred.
    #[error("leadership is being transferred")]
    Transferring,
    /// Too much data is waiting to be committed. Try again later.
    #[error("too many bytes are not yet committed")]
    Overloaded,
    /// The last membership change is still in progress, or the leader has not yet committed an
    /// entry of its own term (Ongaro, raft-dev, 10 July 2015).
    #[error("another change of membership is under way")]
    ChangePending,
    /// The requested membership is invalid.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The target of a leadership transfer is not eligible to become leader.
    #[error("server {0} cannot lead")]
    CannotLead(NodeId),
}

/// Why a read was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This server is not the leader.
    #[error("not the leader")]
    NotLeader {
        /// The leader, if it is known.
        leader: Option<NodeId>,
    },
    /// Too many reads are waiting: try again later.
    #[error("too many reads are waiting")]
    Overloaded,
}

/// Why [`Raft::new`](crate::Raft::new) rejected its options or persistent state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// The options contradict each other.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The membership is invalid.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// An entry does not follow the one before it.
    #[error("entry {0} does not follow the one before it")]
    Entry(Index),
}

/// A snapshot exceeds [`Options::snapshot_bytes`](crate::Options), so followers would reject it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a snapshot of {size} bytes exceeds the limit of {limit}: use snapshot files, or raise \
     `Options::snapshot_bytes` on all servers"
)]
#[non_exhaustive]
pub struct SnapshotTooLarge {
    /// The size of the snapshot in bytes.
    pub size: u64,
    /// The limit in bytes.
    pub limit: u64,
}

/// Why a [`Membership`](crate::Membership) is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// There is no voter that stores commands, or witnesses alone form a majority.
    #[error("too few voters store the log: witnesses would be a majority")]
    NoVoter,
    /// There are more than [`Membership::MEMBERS_MAX`](crate::Membership::MEMBERS_MAX) members.
    #[error("too many members")]
    TooMany,
    /// The current or the target membership is already joint.
    #[error("one end of a change is itself joint")]
    Joint,
    /// A server is both voter and learner.
    #[error("server {0} is both voter and learner")]
    VoterAndLearner(NodeId),
    /// A witness must be a voter.
    #[error("witness {0} is not a voter")]
    WitnessWithoutVote(NodeId),
    /// A server would become or stop being a witness. Remove it, and add a server with an empty log
    /// instead.
    #[error("server {0} cannot stop or start being a witness")]
    WitnessChangesRole(NodeId),
}

/// Options that contradict each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// The heartbeat interval is zero, or more than half of the election timeout.
    #[error("the heartbeat interval must be positive and at most half of the election timeout")]
    HeartbeatTooSlow,
    /// Leases are enabled without `check_quorum`, or with a drift of 50 % or more.
    #[error("leases need check_quorum and a drift below 50 %")]
    LeaseUnsafe,
    /// `in_flight`, `chunk_bytes` or `reads` is zero.
    #[error("in_flight, chunk_bytes and reads must be positive")]
    NothingFits,
}
