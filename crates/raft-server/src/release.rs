//! Decides which commands all members can apply, without I/O.
//!
//! Each server announces its release to its peers. The leader records the part that all members
//! support in the log, and accepts only the commands that this record covers.

use raft_log::{Body, Message, NodeId};
use serde::de::{Error, Visitor, value};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use crate::program::Program;

/// The agreed release is logged as the address of this node. Servers that predate the record can
/// therefore decode it, and keep it in their snapshots.
pub(crate) const RECORD_NODE: NodeId = NodeId::MAX;

/// What a build of the application supports, or what a command requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Release {
    pub(crate) version: u32,
    /// The number of variants of the command type, or 0 if it is no enum.
    pub(crate) variants: u16,
}

/// Whether a command may be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Support {
    Agreed,
    /// No member is known to lack it, but the log does not record it yet.
    Pending,
    LackingAt(NodeId),
}

impl Release {
    /// Assumed for a server that announces no release.
    pub(crate) const UNANNOUNCED: Self = Self {
        version: 0,
        variants: u16::MAX,
    };

    pub(crate) fn of<P: Program>() -> Self {
        Self {
            version: P::VERSION,
            variants: P::variants(),
        }
    }

    pub(crate) fn covers(self, other: Self) -> bool {
        self.intersection(other) == other
    }

    pub(crate) fn intersection(self, other: Self) -> Self {
        Self {
            version: self.version.min(other.version),
            variants: self.variants.min(other.variants),
        }
    }

    pub(crate) fn union(self, other: Self) -> Self {
        Self {
            version: self.version.max(other.version),
            variants: self.variants.max(other.variants),
        }
    }

    /// Checks the requirement `self` against the log's record and the members that were heard.
    pub(crate) fn support(
        self,
        agreed: Option<Self>,
        mut members: impl Iterator<Item = (NodeId, Self)>,
    ) -> Support {
        if agreed.is_some_and(|agreed| agreed.covers(self)) {
            return Support::Agreed;
        }
        match members.find(|(_, release)| !release.covers(self)) {
            Some((node, _)) => Support::LackingAt(node),
            None if agreed.is_none() && self.version == 0 => Support::Agreed,
            None => Support::Pending,
        }
    }

    pub(crate) fn to_record(self) -> String {
        format!("release {} {}", self.version, self.variants)
    }

    pub(crate) fn from_record(node: NodeId, address: &str) -> Option<Self> {
        let record = address
            .strip_prefix("release ")
            .filter(|_| node == RECORD_NODE)?;
        let (version, variants) = record.split_once(' ')?;
        Some(Self {
            version: version.parse().ok()?,
            variants: variants.parse().ok()?,
        })
    }

    /// A heartbeat acknowledgement of term 0, which earlier releases ignore.
    pub(crate) fn to_announcement(self) -> Message {
        let round = 1 << 48 | u64::from(self.version) << 16 | u64::from(self.variants);
        Message {
            term: 0,
            body: Body::HeartbeatAck { round },
        }
    }

    pub(crate) fn from_announcement(message: &Message) -> Option<Self> {
        match message.body {
            Body::HeartbeatAck { round } if message.term == 0 && round >> 48 != 0 => Some(Self {
                version: u32::try_from(round >> 16 & 0xffff_ffff).ok()?,
                variants: u16::try_from(round & 0xffff).ok()?,
            }),
            _ => None,
        }
    }
}

/// The number of variants of `T`, or 0 if it is no enum. serde also counts their aliases.
pub(crate) fn count_variants<'de, T: Deserialize<'de>>() -> u16 {
    let mut count = 0;
    let _no_value = T::deserialize(VariantCounter(&mut count));
    count
}

struct VariantCounter<'a>(&'a mut u16);

impl<'de> Deserializer<'de> for VariantCounter<'_> {
    type Error = value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, value::Error> {
        Err(Error::custom("no input"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &[&str],
        visitor: V,
    ) -> Result<V::Value, value::Error> {
        *self.0 = u16::try_from(variants.len()).unwrap_or(u16::MAX);
        self.deserialize_any(visitor)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
