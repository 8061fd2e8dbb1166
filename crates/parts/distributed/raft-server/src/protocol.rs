//! The client protocol, and the commands stored in log entries.

use std::collections::BTreeSet;
use std::fmt;

use raft_log::{NodeId, Position};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::identity::{DataDirId, Greeting};
use crate::incarnations::IncarnationHistory;

/// The first frame on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hello {
    /// The obsolete peer handshake without a cluster ID. It is always rejected.
    Peer {
        /// The sender's cluster name.
        cluster: String,
        /// The server's node ID.
        from: NodeId,
        /// The node ID of the intended receiver.
        to: NodeId,
        /// The sender's advertised address.
        address: String,
    },
    /// A client. Its requests follow.
    Client {
        /// The name of the cluster that the client expects. An empty name matches any cluster.
        cluster: String,
    },
    /// The obsolete peer handshake without incarnations. It is always rejected.
    Server(Greeting),
    /// The peer handshake. Raft messages follow. The reply is an `Answer` and a `PeerView`.
    Introduced(Greeting, IncarnationHistory),
}

/// A request or reply with its request ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbered<T> {
    /// The request ID, chosen by the client and echoed in the reply. A reply with ID 0 rejects the
    /// connection.
    pub number: u64,
    /// The request or reply.
    pub body: T,
}

/// The request ID prefix of a conditional `Request::Members`. The change applies only if the
/// remaining bits of the ID match a hash of the current members.
const CONDITIONAL_PREFIX: u64 = 0xc0_4d17;

/// Returns the request ID that makes a membership change conditional on these current members.
pub(crate) fn conditional_id(voters: &BTreeSet<NodeId>, learners: &BTreeSet<NodeId>) -> u64 {
    let members = postcard::to_vec(&(voters, learners)).unwrap_or_default();
    CONDITIONAL_PREFIX << 40 | XxHash3_64::oneshot(&members) >> 24
}

pub(crate) fn is_conditional(request_id: u64) -> bool {
    request_id >> 40 == CONDITIONAL_PREFIX
}

/// A `Request::Snapshot` whose ID has this prefix asks for a chunk of a backup. The rest of the ID
/// is the chunk's number. Each chunk is a `Reply::Value`: first a `BackupHeader`, then the pieces
/// of a snapshot, then `None`.
const BACKUP_PREFIX: u64 = 0xba_c0b5;

pub(crate) fn backup_id(chunk: u64) -> u64 {
    BACKUP_PREFIX << 40 | chunk
}

pub(crate) fn backup_chunk(request_id: u64) -> Option<u64> {
    (request_id >> 40 == BACKUP_PREFIX).then(|| request_id - backup_id(0))
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BackupHeader {
    pub(crate) cluster: String,
    pub(crate) server: NodeId,
    pub(crate) last: Position,
}

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request<'a, O> {
    /// Opens a session, which deduplicates retried writes.
    Open,
    /// Submits a write.
    Write {
        /// The session.
        session: u64,
        /// The sequence number, from 1. It increases with each new write, but not for a retry.
        sequence: u64,
        /// The write.
        operation: O,
    },
    /// Reads a value.
    Get {
        /// The key, or the encoded query of a state machine.
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        /// The consistency level of the read.
        currency: ReadConsistency,
    },
    /// Asks for the server's status.
    Status,
    /// Changes the members of the cluster.
    Members {
        /// Members that vote.
        voters: BTreeSet<NodeId>,
        /// Members that only receive the log.
        learners: BTreeSet<NodeId>,
    },
    /// Sets the address of a server.
    Address {
        /// The server.
        node: NodeId,
        /// Host and port.
        address: String,
    },
    /// Transfers leadership.
    Transfer {
        /// The next leader.
        to: NodeId,
    },
    /// Takes a snapshot.
    Snapshot,
    /// Simulates a network partition, for tests.
    Cut {
        /// The peers whose Raft messages are dropped in both directions. Replaces the previous set.
        from: BTreeSet<NodeId>,
    },
}

/// The consistency level of a read (Raft dissertation, section 6.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum ReadConsistency {
    /// The latest value, served by the leader or a follower after a quorum has confirmed the
    /// leader's commit index (read index).
    Linearizable,
    /// The latest value, served under the leader's lease. Assumes that clock rates differ by less
    /// than one percent.
    Lease,
    /// The contacted server's local value, which may be out of date.
    Stale,
}

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// The write was applied.
    Done,
    /// The result of a conditional write: whether the condition held and the value was written.
    Swapped(bool),
    /// A session with this ID was opened.
    Opened(u64),
    /// The session is unknown or has expired. An earlier attempt may have been applied.
    Expired,
    /// The session has already applied a write with a higher sequence number.
    Superseded,
    /// The write was rejected because the value would exceed [`VALUE_MAX`].
    TooLong,
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The result of a write.
    Effect(Effect),
    /// The value, or `None` if there is none; or the encoded result from a state machine.
    Value(#[serde(with = "serde_bytes")] Option<Vec<u8>>),
    /// The server is not the leader. A write that it had already proposed may still commit.
    NotLeader {
        /// The leader and its address, if known.
        leader: Option<(NodeId, String)>,
    },
    /// The server is busy; the request can be sent again.
    Busy(String),
    /// The administrative request was accepted, but may not have completed yet.
    Accepted,
    /// The request was rejected, and why.
    Refused(String),
    /// The status.
    Status(Box<Status>),
}

/// The status of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The server's node ID.
    pub node: NodeId,
    /// The current term.
    pub term: u64,
    /// `leader`, `follower`, `candidate`, `asks` (pre-candidate), `waits` (not yet admitted),
    /// `installing` (fetching or restoring a snapshot), `copy` (fenced), `removed`, `diverged` (its
    /// state differs) or `outdated` (the log needs a later release).
    pub role: String,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The commit index.
    pub commit: u64,
    /// The applied index.
    pub applied: u64,
    /// The last log index.
    pub last: u64,
    /// The last index included in the snapshot.
    pub snapshot: u64,
    /// Members that vote.
    pub voters: BTreeSet<NodeId>,
    /// The voters of the old configuration, during joint consensus.
    pub outgoing: BTreeSet<NodeId>,
    /// Members that only receive the log.
    pub learners: BTreeSet<NodeId>,
    /// The match index of each member, if this server is the leader.
    pub matched: Vec<(NodeId, u64)>,
    /// Acknowledged entries that were corrupt or missing at startup.
    pub lost: Option<Lost>,
    /// Whether the log contains all entries that the server has ever acknowledged.
    pub whole: bool,
    /// The address of each server.
    pub addresses: Vec<(NodeId, String)>,
}

/// Maximum length of a key in bytes.
pub const KEY_MAX: usize = 4 << 10;
/// Maximum length of a value in bytes.
pub const VALUE_MAX: usize = 1 << 20;
/// Maximum length of an encoded request or reply in bytes. The rest of a frame is reserved for the
/// headers that replication adds.
pub const MESSAGE_MAX: usize = crate::frame::PAYLOAD_MAX - (4 << 10);

/// A command in the log. An entry holds the leader's timestamp, followed by a batch of commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<'a, O> {
    /// Opens a session.
    Open,
    /// Applies a write, unless its session has already applied it.
    Run {
        /// The session.
        session: u64,
        /// The write's sequence number in its session.
        sequence: u64,
        /// The write.
        operation: O,
    },
    /// Sets the address of a server.
    Address {
        /// The server.
        node: NodeId,
        /// Host and port.
        address: &'a str,
    },
    /// Registers an ID for a member. The member's first ID is that of its data directory; any
    /// different ID after that is its latest incarnation. The very first ID in the log also
    /// becomes the cluster ID.
    Folder {
        /// The member.
        node: NodeId,
        /// The data directory ID or incarnation ID.
        folder: DataDirId,
    },
}

/// An inclusive range of acknowledged entries that are corrupt or missing on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// The first entry.
    pub first: u64,
    /// The last entry.
    pub last: u64,
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { first, last } if first == last => write!(f, "entry {first}"),
            Self { first, last } => write!(f, "entries {first} to {last}"),
        }
    }
}
