//! Linearizable reads on followers and learners (Ongaro 2014, section 6.4).
//!
//! The follower asks the leader for a read index, which the leader confirms with a quorum. The
//! follower serves the read once it has applied that index. On every server, the driver
//!
//! 1. starts a read with [`FollowerReads::request`] if the server is not the leader,
//! 2. passes each received [`ReadMessage`] to [`FollowerReads::receive`], and
//! 3. passes each [`Action`] through [`FollowerReads::route`].
//!
//! A read ends with [`Action::ReadReady`] or [`Action::ReadFailed`], as on the leader. If a message
//! is lost, the read is never answered, so the driver needs a timeout. If a message is duplicated,
//! the read is answered twice.
//!
//! The read IDs from 2^63 are reserved, so the driver must pass lower ones to [`Raft::read`].

use alloc::collections::BTreeMap;

use crate::error::ReadError;
use crate::{Action, Index, NodeId, Raft, ReadMode, Time};

/// The first read ID that is reserved for followers' reads.
const FIRST_RESERVED_ID: u64 = 1 << 63;

/// A request for a read index, or the response to one. The network may drop, duplicate or delay it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ReadMessage {
    incarnation: u64,
    id: u64,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
enum Kind {
    Request,
    Ready(Index),
    Failed,
}

/// What the driver must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Routed {
    /// Execute this action as usual.
    Local(Action),
    /// Send the message to this server.
    Send(NodeId, ReadMessage),
}

/// The follower-read state of one server, in both the follower and the leader role.
#[derive(Clone, Debug)]
pub struct FollowerReads {
    incarnation: u64,
    /// The followers' requests that are waiting for a quorum. There are at most `Options::reads` of
    /// them.
    pending: BTreeMap<u64, (NodeId, ReadMessage)>,
    next_id: u64,
}

impl FollowerReads {
    /// Creates the follower-read state of a server.
    ///
    /// `incarnation` must be different each time the server starts, so a random number is suitable.
    /// Otherwise a late response could answer a newer read that has the same ID.
    pub fn new(incarnation: u64) -> Self {
        Self {
            incarnation,
            pending: BTreeMap::new(),
            next_id: FIRST_RESERVED_ID,
        }
    }

    /// Starts a read. `id` must not have been used since the server started. Returns the leader's
    /// ID and the message to send to the leader.
    ///
    /// # Errors
    ///
    /// [`ReadError::NotLeader`] if the leader is unknown, or this server is the leader or a
    /// witness.
    pub fn request(&self, raft: &Raft, id: u64) -> Result<(NodeId, ReadMessage), ReadError> {
        let has_state = !raft.log().membership().is_witness(raft.id());
        match raft.leader() {
            Some(leader) if leader != raft.id() && has_state => {
                let (incarnation, kind) = (self.incarnation, Kind::Request);
                Ok((
                    leader,
                    ReadMessage {
                        incarnation,
                        id,
                        kind,
                    },
                ))
            }
            leader => Err(ReadError::NotLeader { leader }),
        }
    }

    /// Processes a request or response. The call may also queue new [`Raft::actions`].
    pub fn receive(
        &mut self,
        raft: &mut Raft,
        now: Time,
        from: NodeId,
        message: ReadMessage,
    ) -> Option<Routed> {
        let id = message.id;
        match message.kind {
            Kind::Request => {
                if raft.read(now, self.next_id, ReadMode::Quorum).is_err() {
                    let kind = Kind::Failed;
                    return Some(Routed::Send(from, ReadMessage { kind, ..message }));
                }
                self.pending.insert(self.next_id, (from, message));
                self.next_id += 1;
                None
            }
            // A response from before a restart may have an index that is too old for a new read
            // with the same ID.
            _ if message.incarnation != self.incarnation => None,
            Kind::Ready(index) => Some(Routed::Local(Action::ReadReady { id, index })),
            Kind::Failed => Some(Routed::Local(Action::ReadFailed { id })),
        }
    }

    /// If `action` completes a follower's read, converts it into the response for that follower.
    /// Returns other actions unchanged.
    #[inline]
    pub fn route(&mut self, action: Action) -> Routed {
        let (id, kind) = match action {
            Action::ReadReady { id, index } => (id, Kind::Ready(index)),
            Action::ReadFailed { id } => (id, Kind::Failed),
            _ => return Routed::Local(action),
        };
        match self.pending.remove(&id) {
            Some((to, request)) => Routed::Send(to, ReadMessage { kind, ..request }),
            None => Routed::Local(action),
        }
    }
}
