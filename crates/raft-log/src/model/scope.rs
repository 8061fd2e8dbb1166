//! The cluster that the model checker explores, and what its operator does.

use alloc::vec::Vec;

use super::Bounds;
use crate::{Membership, NodeId};

/// Extends [`Bounds`] with membership changes and snapshots. Create it from bounds, then set its
/// fields.
///
/// ```
/// use raft_log::Membership;
/// use raft_log::model::{Bounds, Scope, State, explore};
///
/// let mut scope = Scope::from(Bounds::terms(1));
/// scope.changes.push(Membership::of([2, 3])); // removes the leader
/// (scope.elected, scope.ordered) = (true, true);
/// let result = explore(State::new(scope), 1_000);
/// assert!(result.violation.is_none());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scope {
    /// The limits on elections, commands, reads, heartbeats and crashes.
    pub bounds: Bounds,
    /// Number of initial voters, whose IDs start at 1. The default is 3. Servers with higher IDs
    /// start with an empty disk, and know no members.
    pub voters: u64,
    /// The memberships that the operator asks for, in this order. Any leader may be asked at any
    /// time, until one accepts. An accepted change can still be lost with its leader.
    pub changes: Vec<Membership>,
    /// Number of snapshots that the servers take. Each removes all applied entries from the log,
    /// and is sent in two chunks.
    pub snapshots: u64,
    /// Whether the search starts after the first election. Server 1 then leads term 1, all voters
    /// have applied its first entry, and the network is empty.
    pub elected: bool,
    /// Whether the messages from one server to another arrive in order and at most once. They can
    /// still be delayed or lost. Such a network has far fewer states.
    pub ordered: bool,
}

impl Scope {
    /// The highest ID that a server can have.
    pub const SERVERS_MAX: NodeId = 9;

    /// Returns the number of servers, including those that join later.
    pub(super) fn servers(&self) -> NodeId {
        let ids = self.changes.iter().flat_map(Membership::members);
        let ids = ids.chain([self.voters]).inspect(|id| {
            assert!(
                (1..=Self::SERVERS_MAX).contains(id),
                "the model has no server {id}: use IDs from 1 to {}",
                Self::SERVERS_MAX
            );
        });
        ids.fold(0, NodeId::max)
    }
}

impl From<Bounds> for Scope {
    fn from(bounds: Bounds) -> Self {
        Self {
            bounds,
            voters: 3,
            changes: Vec::new(),
            snapshots: 0,
            elected: false,
            ordered: false,
        }
    }
}
