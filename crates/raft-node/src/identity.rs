//! The stored identity of a cluster, and the ways in which a node may come by it.

use serde::{Deserialize, Serialize};

use crate::GroupId;

/// What the operator knows about a node that starts. Each variant is documented at the method of
/// `Node` with its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// The node founds a cluster.
    Bootstrap,
    /// The node waits until a cluster adds it.
    Join,
    /// The node has run before.
    Reopen,
}

/// Tells clusters of the same name apart.
///
/// In a cluster that an earlier release has founded without [`Start::Bootstrap`], several nodes can
/// each have drawn an ID. Nodes that share a group then keep the lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ClusterId {
    pub(crate) source: IdSource,
    pub(crate) random: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum IdSource {
    /// The operator has founded the cluster on one node. This ID never changes.
    Bootstrap,
    /// A node of an earlier release has restored a backup, without being told that it is the first.
    Restore,
    /// The leader of a group has found that its node had no ID.
    Leader,
}

impl ClusterId {
    pub(crate) fn is_final(self) -> bool {
        self.source == IdSource::Bootstrap
    }
}

/// Names one history of commands. A group's log and its checkpoints carry it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupIdentity {
    pub(crate) cluster: ClusterId,
    pub(crate) group: GroupId,
}
