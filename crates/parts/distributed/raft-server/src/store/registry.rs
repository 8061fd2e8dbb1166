//! The replicated registry of each member's data directory ID and latest incarnation. Handshakes
//! are checked against it to detect wiped, stale and cloned directories.

use raft_log::{Index, Membership, NodeId};
use redb::{ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use super::StoreError;
use crate::identity::{ClusterId, DataDirId};
use crate::incarnations::{IncarnationId, RecordedIncarnation};

const DATA_DIRS: TableDefinition<'_, u64, u64> = TableDefinition::new("folders");
const CLUSTER: TableDefinition<'_, (), u64> = TableDefinition::new("cluster");
const INCARNATIONS: TableDefinition<'_, u64, (u64, u64)> = TableDefinition::new("lives");

/// The cluster ID and the members' data directory IDs, as replicated on all servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterIdentity {
    /// The cluster ID; `None` until the first member is registered.
    pub(crate) cluster: Option<ClusterId>,
    /// The data directory ID of each registered member.
    pub(crate) folders: BTreeMap<NodeId, DataDirId>,
}

/// The cluster's identity, plus each member's latest incarnation and the index that registered it.
/// The two are stored separately because an old database has only the identity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberRegistry {
    pub(crate) identity: ClusterIdentity,
    pub(super) incarnations: BTreeMap<NodeId, (IncarnationId, Index)>,
}

impl MemberRegistry {
    pub(crate) fn incarnation(&self, node: NodeId) -> RecordedIncarnation {
        self.incarnations.get(&node).copied()
    }

    pub(super) fn read(transaction: &WriteTransaction) -> Result<Self, StoreError> {
        let rows = transaction.open_table(INCARNATIONS)?;
        let rows = rows
            .iter()?
            .map(|row| row.map(|(node, incarnation)| (node.value(), incarnation.value())));
        Ok(Self {
            incarnations: rows.collect::<Result<_, _>>()?,
            identity: ClusterIdentity::read(transaction)?,
        })
    }

    pub(super) fn write(&self, transaction: &WriteTransaction) -> Result<(), StoreError> {
        transaction.delete_table(INCARNATIONS)?;
        let mut incarnations = transaction.open_table(INCARNATIONS)?;
        for (node, incarnation) in &self.incarnations {
            incarnations.insert(node, incarnation)?;
        }
        self.identity.write(transaction)
    }

    /// Registers `id` for the member `node`. If the member has no directory ID yet, `id` becomes
    /// its directory ID; any different `id` becomes its latest incarnation. Returns whether an ID
    /// changed.
    pub(super) fn record(&mut self, node: NodeId, id: u64, at: Index) -> bool {
        let dir_id = self.identity.folders.get(&node);
        if dir_id.is_none_or(|dir_id| *dir_id == id) {
            return self.identity.record(node, id);
        }
        let before = self.incarnations.insert(node, (id, at));
        before.is_none_or(|(incarnation, _)| incarnation != id)
    }

    /// Like [`ClusterIdentity::retain_members`].
    pub(super) fn retain_members(&mut self, members: &Membership) -> bool {
        let changed = self.identity.retain_members(members);
        self.incarnations
            .retain(|node, _| self.identity.folders.contains_key(node));
        changed
    }
}

impl ClusterIdentity {
    pub(super) fn read(transaction: &WriteTransaction) -> Result<Self, StoreError> {
        let rows = transaction.open_table(DATA_DIRS)?;
        let rows = rows
            .iter()?
            .map(|row| row.map(|(node, dir_id)| (node.value(), dir_id.value())));
        let folders = rows.collect::<Result<_, _>>()?;
        let cluster = transaction.open_table(CLUSTER)?;
        let cluster = cluster.get(())?.map(|cluster| cluster.value());
        Ok(Self { cluster, folders })
    }

    pub(super) fn write(&self, transaction: &WriteTransaction) -> Result<(), StoreError> {
        transaction.delete_table(DATA_DIRS)?;
        let mut folders = transaction.open_table(DATA_DIRS)?;
        for (node, dir_id) in &self.folders {
            folders.insert(node, dir_id)?;
        }
        let mut cluster = transaction.open_table(CLUSTER)?;
        match self.cluster {
            Some(id) => cluster.insert((), id)?,
            None => cluster.remove(())?,
        };
        Ok(())
    }

    /// Registers a member's directory ID, which is then fixed until the member is removed. Returns
    /// whether the member was unregistered.
    pub(super) fn record(&mut self, node: NodeId, dir_id: DataDirId) -> bool {
        self.cluster.get_or_insert(dir_id);
        let is_new = !self.folders.contains_key(&node);
        self.folders.entry(node).or_insert(dir_id);
        is_new
    }

    /// Unregisters removed members, so that their node IDs can be reused. Returns whether anything
    /// changed.
    pub(super) fn retain_members(&mut self, members: &Membership) -> bool {
        let before = self.folders.len();
        let is_member = |node: NodeId| members.is_voter(node) || members.learners.contains(&node);
        self.folders.retain(|node, _| is_member(*node));
        before != self.folders.len()
    }
}
