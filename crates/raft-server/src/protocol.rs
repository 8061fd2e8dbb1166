//! The messages of clients, and the contents of the log.

use std::collections::BTreeSet;
use std::fmt;

use raft_log::NodeId;
use serde::{Deserialize, Serialize};

use crate::identity::{DataDirId, Greeting};
use crate::incarnations::IncarnationHistory;

/// The first frame on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hello {
    /// A server of an early release, which does not send the number of its cluster. It is rejected.
    Peer {
        /// The name of its cluster.
        cluster: String,
        /// Its number.
        from: NodeId,
        /// The number of the server that it expects here.
        to: NodeId,
        /// Its address.
        address: String,
    },
    /// A client. Its requests follow.
    Client {
        /// The name of the cluster that it expects; empty for any.
        cluster: String,
    },
    /// A server of the previous release. Its messages follow. The reply is an
    /// [`Answer`](crate::identity::Answer).
    Server(Greeting),
    /// Another server. Its messages follow. The reply is an `Answer` and a
    /// [`PeerView`](crate::incarnations::PeerView). A server that cannot decode this closes the connection, and
    /// gets the greeting `Server` next.
    Introduced(Greeting, IncarnationHistory),
}

/// A request or reply with its number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbered<T> {
    /// Chosen by the client; the reply has the same.
    pub number: u64,
    /// The request or reply.
    pub body: T,
}

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request<'a, O> {
    /// Opens a session, in which each write runs once.
    Open,
    /// Writes.
    Write {
        /// The session.
        session: u64,
        /// Greater than that of the previous write. A write that is sent again keeps its number.
        sequence: u64,
        /// The write.
        operation: O,
    },
    /// Reads a value.
    Get {
        /// Its key.
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        /// How recent the value must be.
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
    /// Isolates the server from these others, for tests.
    Cut {
        /// Replaces the previous set.
        from: BTreeSet<NodeId>,
    },
}

/// How recent a value must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename = "Currency")]
pub enum ReadConsistency {
    /// The latest value: a majority confirms the leader.
    Linearizable,
    /// The latest value by the leader's lease, if the clocks of servers differ in speed by less
    /// than one percent.
    Lease,
    /// The value that the server has, which may be old.
    Stale,
}

// A re-export, because `use Currency::*` does not compile with a type alias.
/// The former name of [`ReadConsistency`].
#[deprecated = "renamed to `ReadConsistency`"]
pub use ReadConsistency as Currency;

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// It was done.
    Done,
    /// It had a condition, and was done only if that was true.
    Swapped(bool),
    /// A session with this number was opened.
    Opened(u64),
    /// The session does not exist or has ended. The write may have run earlier.
    Expired,
    /// The session has run a later write.
    Superseded,
    /// It was not done, as the value would be longer than [`VALUE_MAX`].
    TooLong,
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The result of a write.
    Effect(Effect),
    /// The value, or `None` if there is none.
    Value(#[serde(with = "serde_bytes")] Option<Vec<u8>>),
    /// The server does not lead. The write may still run.
    NotLeader {
        /// The leader and its address, if known.
        leader: Option<(NodeId, String)>,
    },
    /// The server is busy; the request can be sent again.
    Busy(String),
    /// The change of members or leader has begun.
    Accepted,
    /// The request was rejected, and why.
    Refused(String),
    /// The status.
    Status(Box<Status>),
}

/// The status of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Its number.
    pub node: NodeId,
    /// Its term.
    pub term: u64,
    /// Its role, one word.
    pub role: String,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The last entry that it knows to be committed.
    pub commit: u64,
    /// The last entry that it has run.
    pub applied: u64,
    /// The last entry of its log.
    pub last: u64,
    /// The last entry that its snapshot contains.
    pub snapshot: u64,
    /// Members that vote.
    pub voters: BTreeSet<NodeId>,
    /// Members that voted before, during a change.
    pub outgoing: BTreeSet<NodeId>,
    /// Members that only receive the log.
    pub learners: BTreeSet<NodeId>,
    /// The last entry that each member has stored, if this server leads.
    pub matched: Vec<(NodeId, u64)>,
    /// Entries that the disk had lost when the server started.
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

/// A command in the log. An entry contains the leader's clock, and then any number of commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<'a, O> {
    /// Opens a session.
    Open,
    /// Runs a write once.
    Run {
        /// The session.
        session: u64,
        /// The number of the write in its session.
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
    /// Records the folder of a member, unless one is recorded. The first folder of all is the
    /// number of the cluster. Each later number of a member is that of its last start; the previous
    /// release ignores it.
    Folder {
        /// The member.
        node: NodeId,
        /// The number of the folder or start.
        folder: DataDirId,
    },
}

/// A range of entries.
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
