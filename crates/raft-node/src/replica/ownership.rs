//! Decides whether a replica may overwrite what it finds in its storage engine.
//!
//! After a volume was lost or swapped, the engine may have the only copy of somebody's data.

use raft_log::Snapshot;

use super::checkpoint::EngineCheckpoint;
use super::load::read_checkpoint;
use super::{Replica, manifest_snapshot_file};
use crate::StateMachine;

impl<M: StateMachine> Replica<M> {
    pub(super) fn may_overwrite(
        &self,
        found: &EngineCheckpoint,
        snapshot: Option<&Snapshot>,
    ) -> bool {
        let is_own = |id: u64| id == self.applied.replica_id || Some(id) == self.predecessor;
        match found {
            EngineCheckpoint::Missing => true,
            EngineCheckpoint::Damaged { replica_id } => replica_id.is_some_and(is_own),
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
