//! The messages between nodes.

use raft_log::follower_reads::ReadMessage;
use raft_log::snapshot_files::FileMessage;
use raft_log::{Membership, Position};
use serde::{Deserialize, Serialize};

use super::Response;
use super::request::Operation;
use crate::driver::HealthMessage;
use crate::{Error, GroupId, NodeId};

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
    /// A node, and its address as in `PeerMeta`.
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
}
