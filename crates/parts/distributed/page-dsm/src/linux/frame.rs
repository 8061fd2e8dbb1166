//! The messages between nodes. Each is sent as a [`tcp_mesh::frame`].

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::release::ReleaseMessage;
use crate::{Config, Message};

/// The first message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) magic: [u8; 8],
    pub(super) node: u8,
    pub(super) sequential: Config,
    pub(super) release: Config,
    pub(super) parts: u8,
    /// The number of the snapshot from which the region is restored, or 0 for none.
    pub(super) snapshot: u64,
}

impl Hello {
    /// Returns the greeting of `node`, if that has the same options.
    pub(super) fn of_node(&self, node: u8) -> Self {
        Self {
            node,
            ..self.clone()
        }
    }
}

/// Identifies this version of the protocol.
pub(super) const MAGIC: [u8; 8] = *b"pagedsm2";
/// The part of [`MAGIC`] that all versions share.
pub(super) const PROTOCOL_NAME: &[u8] = b"pagedsm";

/// A message after the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Packet {
    /// A message about pages with sequential consistency.
    Sequential(Message<ByteBuf>),
    /// A message about pages with release consistency.
    Release(ReleaseMessage<ByteBuf>),
    /// A Chandy-Lamport marker. The sender has recorded its state for the snapshot with this
    /// number.
    Marker(u64),
}
