//! The messages between nodes.
//!
//! Each node announces the highest version of the protocol that it speaks, and is sent only
//! messages of that version or earlier ones. A later version may append variants, but never changes
//! one.

use raft_log::follower_reads::ReadMessage;
use raft_log::snapshot_files::FileMessage;
use raft_log::{Index, Membership, Position};
use serde::{Deserialize, Serialize};

use super::Response;
use super::request::Operation;
use crate::driver::HealthMessage;
use crate::{Error, GroupId, Health, NodeId};

/// The version of the protocol that this node speaks, which is also the lowest that it accepts.
pub(super) const PROTOCOL: u64 = 3;

#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// A message for one group. Holds the group's ID, its origin hash, and the message.
    Group(
        GroupId,
        #[serde(with = "postcard::fixint::le")] u32,
        GroupMessage,
    ),
    /// Messages between the two nodes may have been lost.
    Reset,
    /// A node, and its address as in `PeerMeta`. With the sender's own ID and an empty address,
    /// the number announces the sender's version of the protocol. A node of 0.1.3 that has
    /// restarted reports no health until it gets that announcement.
    Address(NodeId, (u64, String)),
}

/// Identifies a forwarded request by the forwarding replica's session and its request key.
pub(super) type ForwardId = (u64, u64);

#[derive(Serialize, Deserialize)]
pub(super) enum GroupMessage {
    Raft(raft_log::Message),
    Read(ReadMessage),
    File(FileMessage),
    Health(HealthMessage),
    Forward(ForwardId, Box<Operation>),
    Answer(ForwardId, Box<Result<Response, Error>>),
    /// Tells the receiver the group's initial members. It is sent before the first vote request.
    Create(Box<Membership>),
    /// The sender has no leader, and asks the leader to contact it.
    Wake,
    /// The sender is no longer the leader.
    Resign,
    /// The receiver is not a member as of this committed entry.
    Removed(Position),
    Deleted,
    /// The sender hosts a different group with the same ID.
    Conflict,
    /// A replica sends this to its leader when its health changes.
    Replica(Box<ReplicaReport>),
    /// Asks for a `Replica` message.
    AskReplica,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ReplicaReport {
    pub(super) health: Health,
    pub(super) outage: Option<String>,
    pub(super) has_diverged: bool,
    pub(super) applied: Index,
    /// A number that changes while the state machine makes progress.
    pub(super) steps: u64,
}
