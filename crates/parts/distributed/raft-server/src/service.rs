//! Announces the sender's [`Program::NAME`]. A client that announces none is accepted.

use std::any::TypeId;

use raft_log::{Body, Message};
use twox_hash::XxHash3_64;

use crate::frame;
use crate::key_value::{KeyValue, Operation};
use crate::program::Program;
use crate::protocol::{Numbered, Request};

/// The bits above the name's hash that mark a number as an announcement. The number stays below
/// 2^48, because higher heartbeat rounds announce a release.
const PREFIX: u64 = 0x5e;

/// A 40-bit hash of a service's name, after `PREFIX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceId(u64);

impl ServiceId {
    pub(crate) fn of<P: Program>() -> Self {
        Self(PREFIX << 40 | XxHash3_64::oneshot(P::NAME.as_bytes()) >> 24)
    }

    /// Whether a server of `P` serves the clients that announce this ID. A program that runs
    /// [`KeyValue`]'s operations under another name also serves the clients of `raft-kv`.
    pub(crate) fn is_served_by<P: Program>(self) -> bool {
        let runs_key_value =
            TypeId::of::<P::Operation<'static>>() == TypeId::of::<Operation<'static>>();
        self == Self::of::<P>() || (runs_key_value && self == Self::of::<KeyValue>())
    }

    fn from_number(number: u64) -> Option<Self> {
        (number >> 40 == PREFIX).then_some(Self(number))
    }

    /// A client's announcement is the ID of a status request. The client ignores a reply to it.
    pub(crate) fn to_request(self) -> Numbered<Request<'static, ()>> {
        Numbered {
            number: self.0,
            body: Request::Status,
        }
    }

    pub(crate) fn from_request(payload: &[u8]) -> Option<Self> {
        let id = Self::from_number(postcard::from_bytes(payload).ok()?)?;
        (frame::decode(payload).ok() == Some(id.to_request())).then_some(id)
    }

    /// A server's announcement is a heartbeat acknowledgement of term 0.
    pub(crate) fn to_message(self) -> Message {
        Message {
            term: 0,
            body: Body::HeartbeatAck { round: self.0 },
        }
    }

    pub(crate) fn from_message(message: &Message) -> Option<Self> {
        match message.body {
            Body::HeartbeatAck { round } if message.term == 0 => Self::from_number(round),
            _ => None,
        }
    }
}
