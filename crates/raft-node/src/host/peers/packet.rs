//! The packets on a link, in forms that all releases can read or ignore.

use serde::{Deserialize, Serialize};

use crate::identity::ClusterId;
use crate::release::Release;
use crate::{NodeId, codec, frame};

/// The version of `Packet`. That of the messages in it is negotiated.
pub(super) const PACKET_FORMAT: u8 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct Packet<'a> {
    pub(super) format: u8,
    pub(super) from: NodeId,
    /// A nonzero random ID that the sender chooses each time it starts.
    pub(super) incarnation: u64,
    /// Echoes the receiver's incarnation ID if the sender is receiving packets from it. Otherwise
    /// 0.
    pub(super) echo: u64,
    pub(super) sequence: u64,
    pub(super) received: u64,
    pub(super) progress: u64,
    #[serde(borrow)]
    pub(super) body: Body<'a>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Body<'a> {
    /// A heartbeat. If `refused` is set, the sender rejects that incarnation of the receiver.
    Heartbeat {
        to: NodeId,
        hello: Hello,
        refused: Option<u64>,
    },
    /// A part of a batch of messages.
    Fragment {
        offset: usize,
        is_last: bool,
        #[serde(with = "serde_bytes")]
        bytes: &'a [u8],
    },
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) cluster: u64,
    pub(super) dir_id: u64,
    pub(super) starts: u64,
    pub(super) progress_at_start: u64,
    pub(super) address: String,
    pub(super) unix_micros: u64,
    pub(super) release: Release,
}

/// What a heartbeat says about its sender's cluster, since version 3 of the protocol. Later
/// versions may append fields.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) protocol: u64,
    pub(super) cluster_id: Option<ClusterId>,
    pub(super) has_quorum: bool,
}

/// Returns an even incarnation ID. Those of earlier versions of the protocol are odd.
pub(super) fn new_incarnation(random: u64) -> u64 {
    (random | 2) & !1
}

/// Whether the node with this incarnation ID sends and reads heartbeats with a [`Standing`].
pub(super) fn has_standing(incarnation: u64) -> bool {
    incarnation.is_multiple_of(2)
}

impl<'a> Packet<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(256);
        frame::push(self, &mut bytes).expect("fragments and addresses are short");
        bytes
    }

    /// Encodes a heartbeat with `standing`. Earlier versions accept no further field, so both are
    /// wrapped in a fragment with the number 0, which those versions drop as a late packet.
    pub(super) fn encode_with(&self, standing: Standing) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(128);
        codec::append(&(self.sequence, &self.body, standing), &mut bytes);
        let wrapper = Packet {
            sequence: 0,
            body: Body::Fragment {
                offset: 0,
                is_last: true,
                bytes: &bytes,
            },
            ..*self
        };
        wrapper.encode()
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Option<(Self, Option<Standing>)> {
        let (payload, _) = frame::first(bytes).ok()??;
        let packet = frame::decode::<Self>(payload).ok();
        let packet = packet.filter(|packet| packet.format == PACKET_FORMAT)?;
        match packet.body {
            Body::Fragment { bytes, .. } if packet.sequence == 0 => {
                let (sequence, body, standing) = postcard::from_bytes(bytes).ok()?;
                let heartbeat = Self {
                    sequence,
                    body,
                    ..packet
                };
                Some((heartbeat, Some(standing)))
            }
            _ => Some((packet, None)),
        }
    }
}
