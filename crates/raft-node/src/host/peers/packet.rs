//! The packets on a link.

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

/// What a heartbeat says about its sender's cluster. Later versions may append fields.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) protocol: u64,
    pub(super) cluster_id: Option<ClusterId>,
    pub(super) has_quorum: bool,
    /// How long the sender withholds its vote after a leader's message, or 0. It is appended,
    /// because 0.1.3 neither sends nor reads it.
    #[serde(skip)]
    pub(super) lease_timeout: u64,
}

/// Why a packet is dropped unread.
pub(super) enum Unreadable {
    Corrupt,
    /// A heartbeat without a [`Standing`], which 0.1.3 sends to a silent peer beside the real one.
    Duplicate,
    /// A heartbeat of a protocol before version 3.
    Outdated {
        from: NodeId,
        to: NodeId,
        cluster: u64,
    },
}

/// Returns an even incarnation ID, because version 3 of the protocol takes an odd one for that of
/// an outdated node.
pub(super) fn new_incarnation(random: u64) -> u64 {
    (random | 2) & !1
}

impl<'a> Packet<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(256);
        frame::push(self, &mut bytes).expect("fragments and addresses are short");
        bytes
    }

    /// Encodes a heartbeat with `standing`. Both are wrapped in a fragment with the number 0, which
    /// no other packet has.
    pub(super) fn encode_with(&self, standing: Standing) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(128);
        codec::append(&(self.sequence, &self.body, standing), &mut bytes);
        codec::append(&standing.lease_timeout, &mut bytes);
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

    /// Returns a heartbeat with its sender's standing, or a fragment without one.
    pub(super) fn decode(bytes: &'a [u8]) -> Result<(Self, Option<Standing>), Unreadable> {
        let packet = Self::from_frame(bytes).ok_or(Unreadable::Corrupt)?;
        match packet.body {
            Body::Fragment { bytes, .. } if packet.sequence == 0 => {
                let ((sequence, body, mut standing), rest): ((_, _, Standing), _) =
                    postcard::take_from_bytes(bytes).map_err(|_| Unreadable::Corrupt)?;
                standing.lease_timeout = postcard::from_bytes(rest).unwrap_or(0);
                let heartbeat = Self {
                    sequence,
                    body,
                    ..packet
                };
                Ok((heartbeat, Some(standing)))
            }
            Body::Fragment { .. } => Ok((packet, None)),
            Body::Heartbeat { .. } if packet.incarnation.is_multiple_of(2) => {
                Err(Unreadable::Duplicate)
            }
            Body::Heartbeat { to, hello, .. } => Err(Unreadable::Outdated {
                from: packet.from,
                to,
                cluster: hello.cluster,
            }),
        }
    }

    fn from_frame(bytes: &'a [u8]) -> Option<Self> {
        let (payload, _) = frame::first(bytes).ok()??;
        let packet = frame::decode::<Self>(payload).ok()?;
        (packet.format == PACKET_FORMAT).then_some(packet)
    }
}
