//! Encodes a [`Release`] for the log and for peers.

use raft_log::{Body, Message, NodeId};
use raft_node::internal::Release;

/// The reserved node ID under which the agreed release is logged, encoded as that node's address.
pub(crate) const RECORD_NODE: NodeId = NodeId::MAX;

pub(crate) fn to_record(release: Release) -> String {
    format!("release {} {}", release.version, release.variants)
}

pub(crate) fn from_record(node: NodeId, address: &str) -> Option<Release> {
    let record = address
        .strip_prefix("release ")
        .filter(|_| node == RECORD_NODE)?;
    let (version, variants) = record.split_once(' ')?;
    Some(Release {
        version: version.parse().ok()?,
        variants: variants.parse().ok()?,
    })
}

/// Encodes a release for peers, as a heartbeat acknowledgement of term 0, which Raft never sends.
pub(crate) fn to_announcement(release: Release) -> Message {
    let round = 1 << 48 | u64::from(release.version) << 16 | u64::from(release.variants);
    Message {
        term: 0,
        body: Body::HeartbeatAck { round },
    }
}

pub(crate) fn from_announcement(message: &Message) -> Option<Release> {
    match message.body {
        Body::HeartbeatAck { round } if message.term == 0 && round >> 48 != 0 => Some(Release {
            version: u32::try_from(round >> 16 & 0xffff_ffff).ok()?,
            variants: u16::try_from(round & 0xffff).ok()?,
        }),
        _ => None,
    }
}
