//! The leader registers the directory and incarnation IDs from handshakes through the log.

use raft_log::NodeId;

use super::Server;
use super::clients::ReplyHandle;
use super::handshake::InboundPeer;
use crate::incarnations::{DataDirState, IncarnationId};
use crate::program::Program;
use crate::protocol::Command;

impl<P: Program> Server<P> {
    /// On the leader, proposes to register the members' new directory and incarnation IDs.
    pub(super) fn propose_registrations(&mut self) {
        let now = self.started.elapsed();
        if !self.log.driver.is_leader() || now < self.peers.register_after {
            return;
        }
        let local = self.unrecorded_id(
            self.settings.id,
            self.peers.dir_id,
            self.peers.incarnations.history.current(),
        );
        let local = local.map(|id| (self.settings.id, id));
        let others = self.peers.inbound.values().filter_map(|peer| {
            let (node, dir_id) = (peer.greeting.from, peer.greeting.folder);
            let id = self.unrecorded_id(node, dir_id, peer.incarnation())?;
            let is_eligible = self.rejection_reason(peer).is_none() || self.may_readmit(peer);
            (self.is_connected(peer.reply_to) && is_eligible).then_some((node, id))
        });
        let unrecorded: Vec<_> = local.into_iter().chain(others).collect();
        for (node, id) in unrecorded {
            // The proposal may be lost, so retry after an election timeout.
            self.peers.register_after = now + self.settings.election_timeout;
            self.enqueue_command(ReplyHandle::NONE, &Command::Folder { node, folder: id });
        }
    }

    /// Returns the next ID to register for a member: first its directory ID, then its incarnation.
    fn unrecorded_id(&self, node: NodeId, dir_id: u64, incarnation: IncarnationId) -> Option<u64> {
        let registry = self.state.registry();
        if !self.log.driver.is_member(node) {
            return None;
        }
        if !registry.identity.folders.contains_key(&node) {
            return Some(dir_id);
        }
        let is_known = registry
            .incarnation(node)
            .is_some_and(|(known, _)| known == incarnation);
        (incarnation != 0 && !is_known).then_some(incarnation)
    }

    /// Whether a fenced peer may be readmitted.
    ///
    /// Readmission is safe because its log entry commits without the fenced peer. A quorum of the
    /// other servers then has every committed entry that the peer may have lost.
    fn may_readmit(&self, peer: &InboundPeer) -> bool {
        let node = peer.greeting.from;
        let registry = self.state.registry();
        let dir_id = registry.identity.folders.get(&node);
        let was_added_again = registry.incarnation(node).is_none();
        let needs_readmission = match peer.history.standing {
            DataDirState::Whole => false,
            DataDirState::Old => true,
            DataDirState::Copy => was_added_again,
        };
        needs_readmission
            && dir_id.is_none_or(|dir_id| *dir_id == peer.greeting.folder)
            && self.duplicate_address(peer).is_none()
    }
}
