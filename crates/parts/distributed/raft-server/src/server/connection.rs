//! Per-connection state.

use std::time::Duration;

use raft_log::NodeId;
use raft_node::internal::Release;

use crate::stream::Stream;

/// The kind of endpoint at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remote {
    /// No handshake has been received yet.
    Unknown,
    Client,
    /// A client over the connection limit. Only its status requests are served.
    ExcessClient,
    /// A peer that connected to this server, and sends Raft messages.
    InboundPeer(NodeId),
    /// A peer that this server connected to. It sends only handshake replies on this connection.
    OutboundPeer(NodeId),
    /// A peer that was rejected or is only probing. Its messages are ignored. The connection stays
    /// open, because the peer would reconnect immediately.
    Refused,
}

impl Remote {
    /// Whether the input must be checked for unexpected TLS records.
    pub(super) fn may_be_other_protocol(self) -> bool {
        matches!(self, Self::Unknown | Self::OutboundPeer(_))
    }

    /// Whether the connection may be closed to free its slot.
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
    /// Distinguishes successive connections in one slot, so that a late reply cannot reach the
    /// wrong client.
    pub(super) generation: u64,
    /// When data was last received.
    pub(super) last_received: Duration,
    /// Buffer capacity charged to the clients' memory limit.
    pub(super) buffer_bytes: usize,
    /// Whether this server has sent its announcements to an outbound peer.
    pub(super) has_announced: bool,
    /// The release that an inbound peer has announced.
    pub(super) release: Option<Release>,
    /// Whether a client has announced another service than this server's.
    pub(super) is_of_other_service: bool,
    /// The earliest time at which to send the next keepalive while a message is only partly
    /// received.
    pub(super) keepalive_after: Duration,
    pub(super) closing: bool,
}
