//! A stream, and the server or client at its other end.

use std::time::Duration;

use raft_log::NodeId;

use crate::stream::Stream;

/// The other end of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remote {
    /// It has not sent its first frame.
    Unknown,
    Client,
    /// A client above the maximum number. Its requests are rejected, except for the status.
    ExcessClient,
    /// A server that has connected to this one.
    InboundPeer(NodeId),
    /// A server that this one has connected to.
    OutboundPeer(NodeId),
    /// A server that does not belong to this cluster. Its messages are ignored; if the stream were
    /// closed, it would connect again at once.
    Refused,
}

impl Remote {
    /// Whether the other end may still use another protocol.
    pub(super) fn may_be_other_protocol(self) -> bool {
        matches!(self, Self::Unknown | Self::OutboundPeer(_))
    }

    /// Whether the stream may be closed for a new one.
    pub(super) fn is_evictable(self) -> bool {
        matches!(self, Self::Unknown | Self::ExcessClient | Self::Refused)
    }

    pub(super) fn is_client(self) -> bool {
        matches!(self, Self::Client | Self::ExcessClient)
    }
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) stream: Stream,
    pub(super) remote: Remote,
    /// Distinguishes streams that have the same place one after the other.
    pub(super) generation: u64,
    /// When something last arrived.
    pub(super) last_received: Duration,
    /// Memory for received and waiting bytes.
    pub(super) buffer_bytes: usize,
    pub(super) closing: bool,
}
