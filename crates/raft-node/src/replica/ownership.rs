//! Decides whether a replica may overwrite what it finds in its storage engine.
//!
//! After a volume was lost or swapped, the engine may have the only copy of somebody's data.

use raft_log::Snapshot;

use super::checkpoint::EngineCheckpoint;
use super::load::read_checkpoint;
use super::{Replica, manifest_snapshot_file};
use crate::StateMachine;

/// What a replica knows of its engine, besides its own ID.
pub(super) struct Ownership {
    /// As `GroupMeta::predecessor`.
    pub(super) predecessor: Option<u64>,
    /// Whether the replica has had a state in the engine.
    pub(super) has_used_engine: bool,
    /// Whether a checkpoint that names no owner must be kept. Programs that do not say how their
    /// node starts rely on the node to clear such an engine.
    pub(super) needs_proof: bool,
}

impl<M: StateMachine> Replica<M> {
    pub(super) fn may_overwrite(
        &self,
        found: &EngineCheckpoint,
        snapshot: Option<&Snapshot>,
    ) -> bool {
        let ownership = &self.ownership;
        let is_own = |id: u64| id == self.applied.replica_id || Some(id) == ownership.predecessor;
        match found {
            EngineCheckpoint::Missing => true,
            EngineCheckpoint::Damaged {
                replica_id,
                is_id_intact,
            } => {
                let is_likely_own = ownership.has_used_engine && !is_id_intact;
                replica_id.is_some_and(is_own) || is_likely_own && !ownership.needs_proof
            }
            EngineCheckpoint::Intact(checkpoint) if is_own(checkpoint.replica_id) => true,
            // A snapshot of an engine's files has the sender's checkpoint, which stays in the
            // engine if the node stops right after `load`.
            EngineCheckpoint::Intact(checkpoint) => snapshot
                .and_then(|snapshot| manifest_snapshot_file(snapshot.data()))
                .and_then(|file| read_checkpoint(&self.store, file))
                .is_some_and(|of_snapshot| of_snapshot.covers(checkpoint)),
        }
    }
}
