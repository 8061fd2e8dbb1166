//! Passes the leadership on before the node stops, so that the group needs no election timeout.

use super::Group;
use crate::host::Shared;
use crate::{Health, NodeId};

impl Group {
    /// Takes the next step. Returns whether the group still needs this node.
    pub(super) fn hand_over(&mut self, shared: &Shared) -> bool {
        let raft = self.driver.raft();
        if !self.driver.is_leader() {
            // The successor may need this replica's vote.
            return self.successor.is_some() && raft.leader().is_none() && self.has_quorum(shared);
        }
        if self
            .successor
            .is_some_and(|it| self.may_succeed(shared, it))
        {
            return true;
        }
        let candidates = raft.progress().filter(|it| self.may_succeed(shared, it.0));
        let successor = candidates.max_by_key(|(_, progress)| progress.matched);
        let successor = successor.map(|(node, _)| node);
        let raft = self.driver.raft_mut();
        self.successor = successor.filter(|node| raft.transfer(shared.now, *node).is_ok());
        self.successor.is_some()
    }

    fn may_succeed(&self, shared: &Shared, node: NodeId) -> bool {
        let report = self.reports.of(node);
        self.driver.raft().log().membership().is_voter(node)
            && shared.peers.is_up(node)
            && self.driver.has_caught_up(node)
            && report.is_none_or(|it| it.health == Health::Serving)
    }
}
