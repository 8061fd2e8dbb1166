//! The contents of WAL records, and the encoding of their payloads.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Kind;
use crate::{Entry, Membership, NodeId, Payload, Position, Snapshot};

/// The contents of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    HardState,
    Entry(Entry),
    Snapshot {
        snapshot: Snapshot,
        discard_log: bool,
    },
}

impl Record {
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::HardState => Kind::HardState,
            Self::Entry(entry) => match entry.payload {
                Payload::Empty => Kind::Empty,
                Payload::Command(_) => Kind::Command,
                Payload::Membership(_) => Kind::Membership,
                Payload::Withheld => Kind::Withheld,
            },
            Self::Snapshot {
                discard_log: false, ..
            } => Kind::Snapshot,
            Self::Snapshot {
                discard_log: true, ..
            } => Kind::SnapshotInstead,
        }
    }

    /// Returns the position of the entry, or of the last entry that the snapshot covers.
    pub(super) fn at(&self) -> Position {
        match self {
            Self::HardState => Position::default(),
            Self::Entry(entry) => entry.at,
            Self::Snapshot { snapshot, .. } => snapshot.last(),
        }
    }

    /// Returns the log's last position after this record, given its previous last position `last`.
    pub(super) fn end_of_log(&self, last: Position) -> Position {
        match self {
            Self::HardState => last,
            Self::Entry(entry) => entry.at,
            Self::Snapshot {
                snapshot,
                discard_log,
            } => {
                let at = snapshot.last();
                if *discard_log || at.index >= last.index {
                    at
                } else {
                    last
                }
            }
        }
    }

    pub(super) fn payload(&self) -> Vec<u8> {
        match self {
            Self::HardState => Vec::new(),
            Self::Entry(entry) => match &entry.payload {
                Payload::Empty | Payload::Withheld => Vec::new(),
                Payload::Command(bytes) => bytes.to_vec(),
                Payload::Membership(membership) => encode_membership(membership),
            },
            Self::Snapshot { snapshot, .. } => {
                let mut bytes = encode_membership(snapshot.membership());
                bytes.extend_from_slice(snapshot.data());
                bytes
            }
        }
    }

    /// Decodes a payload, or returns `None` if it is malformed. The checksum has already been
    /// verified, so a malformed payload means that the writer did not follow the format.
    pub(super) fn decode(kind: Kind, at: Position, payload: &[u8]) -> Option<Self> {
        let require_empty = || payload.is_empty().then_some(());
        let decoded = match kind {
            Kind::HardState => return require_empty().map(|()| Self::HardState),
            Kind::Snapshot | Kind::SnapshotInstead => return decode_snapshot(kind, at, payload),
            Kind::Empty => require_empty().map(|()| Payload::Empty)?,
            Kind::Withheld => require_empty().map(|()| Payload::Withheld)?,
            Kind::Command => Payload::Command(payload.into()),
            Kind::Membership => {
                let (membership, rest) = decode_membership(payload)?;
                rest.is_empty()
                    .then(|| Payload::Membership(Arc::new(membership)))?
            }
        };
        Some(Self::Entry(Entry {
            at,
            payload: decoded,
        }))
    }
}

fn decode_snapshot(kind: Kind, at: Position, payload: &[u8]) -> Option<Record> {
    let (membership, data) = decode_membership(payload)?;
    Some(Record::Snapshot {
        snapshot: Snapshot::new(at, Arc::new(membership), data.into()),
        discard_log: kind == Kind::SnapshotInstead,
    })
}

/// Encodes each set as its size and its members, in little-endian words.
fn encode_membership(membership: &Membership) -> Vec<u8> {
    let sets = [
        &membership.voters,
        &membership.outgoing,
        &membership.learners,
        &membership.witnesses,
    ];
    let mut bytes = Vec::new();
    for set in sets {
        let size = u64::try_from(set.len()).unwrap_or(u64::MAX);
        bytes.extend_from_slice(&size.to_le_bytes());
        for id in set {
            bytes.extend_from_slice(&id.to_le_bytes());
        }
    }
    bytes
}

fn decode_membership(bytes: &[u8]) -> Option<(Membership, &[u8])> {
    let (voters, rest) = decode_set(bytes)?;
    let (outgoing, rest) = decode_set(rest)?;
    let (learners, rest) = decode_set(rest)?;
    let (witnesses, rest) = decode_set(rest)?;
    let membership = Membership {
        voters,
        outgoing,
        learners,
        witnesses,
    };
    Some((membership, rest))
}

fn decode_set(bytes: &[u8]) -> Option<(BTreeSet<NodeId>, &[u8])> {
    let (size, rest) = bytes.split_first_chunk::<8>()?;
    let size = usize::try_from(u64::from_le_bytes(*size)).ok()?;
    if size > Membership::MEMBERS_MAX {
        return None;
    }
    let (ids, rest) = rest.split_at_checked(8 * size)?;
    let ids = ids
        .as_chunks::<8>()
        .0
        .iter()
        .map(|id| u64::from_le_bytes(*id));
    Some((ids.collect(), rest))
}
