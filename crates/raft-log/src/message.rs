//! Messages between servers, and actions for a server's driver.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::{Entries, HardState, Index, Membership, NodeId, Position, Snapshot, Term};

/// One message between two servers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Message {
    /// The sender's term. Pre-vote requests and grants instead carry the term in which the
    /// candidate would campaign.
    pub term: Term,
    /// The request or response.
    pub body: Body,
}

/// The contents of a message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Body {
    /// A candidate asks for a vote.
    RequestVote {
        /// Whether this is a pre-vote, which changes neither the term nor the vote of the receiver.
        pre: bool,
        /// The last position of the candidate's log.
        last: Position,
        /// Whether the election is part of a leadership transfer. If so, servers vote even though
        /// the leader is still active.
        transfer: bool,
    },
    /// The response to `RequestVote`.
    Vote {
        /// Whether this responds to a pre-vote.
        pre: bool,
        /// Whether the vote is given.
        granted: bool,
    },
    /// Replicates log entries: the paper's `AppendEntries` request.
    Append {
        /// The entry that precedes the new ones, which the follower must have.
        prev: Position,
        /// The leader's commit index.
        commit: Index,
        /// Entries that follow `prev` without a gap.
        #[cfg_attr(feature = "serde", serde(with = "crate::serialize::entries"))]
        entries: Entries,
    },
    /// Announces a new commit index. The follower responds only if its log does not contain `last`.
    Committed {
        /// The last entry that was sent.
        last: Position,
        /// The leader's commit index.
        index: Index,
    },
    /// The follower's log matches the leader's log up to `index`, and is durable up to there.
    Appended {
        /// The last index known to match the leader's log.
        index: Index,
    },
    /// Like `Appended`, but the entries filled a gap in a corrupt log, and the follower has
    /// restored its own entries after the gap.
    Regained {
        /// The last index known to match the leader's log.
        index: Index,
        /// The last position of the follower's log. If the leader has that entry, the follower's
        /// entire log matches.
        last: Position,
    },
    /// The follower rejects an append, because its log does not contain the preceding entry.
    Rejected {
        /// The index of the missing entry.
        prev: Index,
        /// The last position at which the two logs may match. The follower skips its entries whose
        /// term is later than the term of the leader's entry at `prev`.
        hint: Position,
        /// Whether the follower's disk has lost acknowledged entries, so that the leader must reset
        /// its match index.
        lost: bool,
    },
    /// Maintains leadership, and confirms it for reads.
    Heartbeat {
        /// The leader's commit index, limited to entries that the follower is known to have.
        commit: Index,
        /// The heartbeat's sequence number.
        round: u64,
    },
    /// The response to `Heartbeat`.
    HeartbeatAck {
        /// The sequence number of the acknowledged heartbeat.
        round: u64,
    },
    /// A chunk of a snapshot: the paper's `InstallSnapshot` request.
    Chunk {
        /// The snapshot that the chunk belongs to.
        of: SnapshotId,
        /// The members at the snapshot's last entry.
        #[cfg_attr(feature = "serde", serde(with = "crate::serialize::shared"))]
        membership: Arc<Membership>,
        /// The offset of the chunk.
        offset: u64,
        /// The contents of the chunk.
        #[cfg_attr(feature = "serde", serde(with = "crate::serialize::bytes"))]
        bytes: Vec<u8>,
    },
    /// Acknowledges snapshot chunks.
    ChunkAck {
        /// The snapshot being received.
        of: SnapshotId,
        /// Number of bytes received without a gap.
        offset: u64,
    },
    /// The leader asks its follower to stand for election immediately (Ongaro 2014, section 3.10).
    TimeoutNow,
}

/// Identifies a snapshot, so that a transfer can continue under another leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotId {
    /// The last entry that the snapshot covers.
    pub last: Position,
    /// The snapshot's size in bytes.
    pub size: u64,
    /// The FNV-1a hash of the data. It distinguishes snapshots of the same state that servers have
    /// encoded differently.
    pub fingerprint: u64,
}

/// The sequence number of a write; writes are executed and confirmed in this order.
pub type Ticket = u64;

/// Data that the driver must make durable atomically, and then confirm with
/// [`Raft::stored`](crate::Raft::stored).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Write {
    /// The sequence number of this write.
    pub ticket: Ticket,
    /// The new hard state, if it changes.
    pub hard_state: Option<HardState>,
    /// A snapshot that replaces the previous one.
    pub snapshot: Option<Snapshot>,
    /// Whether `snapshot` replaces the entire log, rather than only the entries that it covers.
    pub discard_log: bool,
    /// The entries to append. They replace all stored entries at or after the first new entry's
    /// index.
    pub entries: Entries,
}

/// Work for the driver, the code that does I/O for a [`Raft`](crate::Raft). Execute actions in the
/// order in which they are returned.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send a message. The network may drop, duplicate or delay it.
    Send {
        /// The destination server.
        to: NodeId,
        /// The message to send.
        message: Message,
    },
    /// Make data durable. The driver may send later messages while the write is in progress.
    Write(Write),
    /// Apply committed entries, then confirm them with [`Raft::applied`](crate::Raft::applied).
    Apply(Entries),
    /// Replace the state machine's state by this snapshot, then pass its last index to
    /// [`Raft::applied`](crate::Raft::applied). It is a leader's snapshot, or at a start the
    /// server's own.
    Restore(Snapshot),
    /// A read may be served once the state machine has applied the entry at `index`.
    ReadReady {
        /// The ID that the caller gave the read.
        id: u64,
        /// The index that the state machine must have applied.
        index: Index,
    },
    /// A read will not be served: this server is no longer the leader.
    ReadFailed {
        /// The ID that the caller gave the read.
        id: u64,
    },
}
