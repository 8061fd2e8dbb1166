//! The record types of the shared log, and the per-group state that replaying them produces.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft_log::{Entry, HardState, Index, Membership, PersistentState, Position, Snapshot};
use serde::{Deserialize, Serialize};

use crate::driver::Digest;
use crate::identity::ClusterId;
use crate::{GroupId, NodeId};

/// Version 1 is only read.
pub(super) const MAGIC_1: &[u8] = b"RAFTMUX\x01";
/// Version 2 adds `Record::ClusterId`.
pub(super) const MAGIC_2: &[u8] = b"RAFTMUX\x02";

/// The header of a commit, which is written twice. The first copy is followed by the entries of
/// each `Record::Append`.
#[derive(Serialize, Deserialize)]
pub(super) struct Commit {
    /// The number of the commit with the oldest image, at which replay starts.
    pub(super) first_needed: u64,
    pub(super) progress: u64,
    pub(super) records: Vec<Record>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Record {
    Node(Box<NodeMeta>),
    /// Replaces all earlier records of the group. An `Append` with its entries follows.
    Image(GroupId, Box<Image>),
    Meta(GroupId, GroupMeta),
    HardState(GroupId, HardState),
    /// Replaces the entries from `first` on.
    Append {
        group: GroupId,
        first: Index,
        last: Position,
    },
    /// Follows each `Node` record of a node that has an ID.
    ClusterId(ClusterId),
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct NodeMeta {
    pub(crate) cluster: String,
    pub(crate) id: NodeId,
    pub(crate) dir_id: u64,
    pub(crate) starts: u64,
    pub(crate) peers: BTreeMap<NodeId, PeerMeta>,
    #[serde(skip)]
    pub(crate) cluster_id: Option<ClusterId>,
}

/// The persistent record of a peer. Its numbers are 0 until the first contact.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct PeerMeta {
    pub(crate) dir_id: u64,
    pub(crate) incarnation: u64,
    pub(crate) starts: u64,
    pub(crate) progress: u64,
    /// The peer's startup count at the time when it advertised its address, and that address. The
    /// count is 0 if the application supplied the address.
    pub(crate) address: (u64, String),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct GroupMeta {
    /// A hash of the initial members and state. It keeps groups with the same ID from merging.
    pub(crate) origin: u32,
    /// A random ID that distinguishes this replica's checkpoints from those of an earlier replica.
    pub(crate) replica_id: u64,
    /// The ID of the removed replica that this one follows. The engine may still have its
    /// checkpoint.
    #[serde(skip)]
    pub(crate) predecessor: Option<u64>,
    pub(crate) has_diverged: bool,
    /// The latest state digest that a quorum agreed on. Replaying the log must reproduce this
    /// digest.
    pub(crate) verified: Option<Digest>,
    /// Set if the replica was removed. It then leaves a tombstone, which keeps its vote and the end
    /// of its log.
    pub(crate) removal: Option<Removal>,
    pub(crate) is_destroyed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Removal {
    Member,
    Group,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Image {
    meta: GroupMeta,
    hard_state: HardState,
    snapshot: (Position, Membership, Vec<u8>),
}

pub(crate) struct GroupLog {
    pub(crate) meta: GroupMeta,
    pub(crate) boot: PersistentState,
    /// The last log position that this replica has acknowledged. It is beyond the stored entries if
    /// some entries were lost.
    pub(super) end: Position,
    entry_bytes: u64,
    image_bytes: u64,
}

impl GroupLog {
    pub(super) fn new(meta: GroupMeta, boot: PersistentState) -> Self {
        Self {
            meta,
            end: boot.snapshot.last(),
            image_bytes: image_bytes(&boot.snapshot),
            boot,
            entry_bytes: 0,
        }
    }

    pub(super) fn from_image(
        Image {
            meta,
            hard_state,
            snapshot: (last, members, data),
        }: Image,
    ) -> Self {
        let snapshot = Snapshot::new(last, Arc::new(members), data.into());
        Self::new(
            meta,
            PersistentState {
                hard_state,
                snapshot,
                ..PersistentState::joining()
            },
        )
    }

    pub(super) fn image(&self) -> Image {
        let PersistentState {
            hard_state,
            snapshot,
            ..
        } = &self.boot;
        let snapshot = (
            snapshot.last(),
            Membership::clone(snapshot.membership()),
            snapshot.data().to_vec(),
        );
        Image {
            meta: self.meta,
            hard_state: *hard_state,
            snapshot,
        }
    }

    /// An upper bound for the size of an image with its entries.
    pub(super) fn bytes(&self) -> u64 {
        self.entry_bytes + self.image_bytes
    }

    /// Whether the replica has voted or stored an entry.
    pub(crate) fn has_taken_part(&self) -> bool {
        self.boot.hard_state.voted_for.is_some()
            || !self.boot.entries.is_empty()
            || self.meta.verified.is_some()
            || self.meta.removal.is_some()
    }

    pub(crate) fn last(&self) -> Position {
        self.boot
            .entries
            .last()
            .map_or_else(|| self.boot.snapshot.last(), |entry| entry.at)
    }

    pub(super) fn compact(&mut self, snapshot: Snapshot, discards_log: bool) {
        let (boot, last) = (&mut self.boot, snapshot.last().index);
        boot.entries
            .retain(|entry| !discards_log && entry.at.index > last);
        boot.entries.shrink_to_fit();
        self.image_bytes = image_bytes(&snapshot);
        boot.snapshot = snapshot;
        self.entry_bytes = boot.entries.iter().map(Entry::size).sum();
        self.end = self.last();
    }

    /// Replays an append record. `entries` is empty if the stored entries are corrupt; this leaves
    /// a gap, and all later entries are dropped.
    pub(super) fn append(
        &mut self,
        first: Index,
        last: Position,
        entries: impl IntoIterator<Item = Entry>,
    ) {
        while let Some(replaced) = self.boot.entries.pop_if(|entry| entry.at.index >= first) {
            self.entry_bytes -= replaced.size();
        }
        self.end = last;
        if first.checked_sub(1) == Some(self.last().index) {
            self.boot.entries.extend(
                entries
                    .into_iter()
                    .inspect(|entry| self.entry_bytes += entry.size()),
            );
        }
    }
}

fn image_bytes(snapshot: &Snapshot) -> u64 {
    512 + 32 * snapshot.membership().members().len() as u64
}
