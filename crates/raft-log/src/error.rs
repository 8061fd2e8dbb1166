//! Errors caused by the caller or by a peer; none of them is a panic.

use crate::{Index, MembershipError, NodeId, OptionsError};

/// A message that no correct server sends. It had no effect, except that a newer term was adopted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The message claims to come from this server itself.
    #[error("a message to itself")]
    FromSelf,
    /// Entries with gaps, decreasing terms, or terms after that of the message.
    #[error("the entries do not follow each other")]
    Entries,
    /// The message contains another entry where this server knows one to be committed. One of the
    /// two has lost data or violates the protocol.
    #[error("entry {0} contradicts a committed entry")]
    ContradictsCommitted(Index),
    /// Two leaders in one term.
    #[error("server {0} claims to lead a term that has another leader")]
    SecondLeader(NodeId),
    /// The message acknowledges an entry that was never sent.
    #[error("entry {0} is acknowledged before it exists")]
    NeverSent(Index),
    /// A chunk outside of its snapshot, or a snapshot above the size limit.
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
    /// Too much data waits to be committed: try again later.
    #[error("too many bytes are not yet committed")]
    Overloaded,
    /// The last membership change is still in progress, or the leader has not yet committed an
    /// entry of its own term (Ongaro, raft-dev, 10 July 2015).
    #[error("another change of membership is under way")]
    ChangePending,
    /// The requested membership is invalid.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The target of a transfer cannot lead.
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

/// Why a server cannot start from its disk.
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
    /// The state machine is ahead of the log.
    #[error("the state machine has run entry {0}, which the log does not hold")]
    Applied(Index),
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
