//! Builds the reply to a status request.

use raft_log::StateRole;

use super::Server;
use super::health::Outage;
use crate::program::Program;
use crate::protocol::Status;

impl<P: Program> Server<P> {
    fn role(&self) -> &'static str {
        match self.log.raft().role() {
            _ if self.peers.admission.is_uninitialized() => "waits",
            _ if self.peers.admission.was_removed() => "removed",
            _ if self.peers.admission.is_fenced() => "copy",
            StateRole::Follower if self.outage() == Some(Outage::Diverged) => "diverged",
            StateRole::Follower if self.outage() == Some(Outage::Outdated) => "outdated",
            StateRole::Follower if self.is_installing() => "installing",
            StateRole::Follower => "follower",
            StateRole::PreCandidate => "asks",
            StateRole::Candidate => "candidate",
            StateRole::Leader => "leader",
        }
    }

    /// Whether a snapshot from the leader is being fetched or restored.
    pub(super) fn is_installing(&self) -> bool {
        let is_downloading = self.snapshots.files.downloading(self.log.raft()).is_some()
            || self.snapshots.inline_download > self.log.raft().commit();
        let snapshot = self.log.raft().log().snapshot().last();
        is_downloading && self.snapshots.is_transferring()
            || self.state.store.applied().index < snapshot.index
    }

    pub(super) fn status(&self) -> Status {
        let log = self.log.raft().log();
        let members = log.membership();
        let floor = self.log.raft().hard_state().floor;
        Status {
            node: self.settings.id,
            term: self.log.raft().term(),
            role: self.role().to_owned(),
            leader: self.log.raft().leader(),
            commit: self.log.raft().commit(),
            applied: self.state.store.applied().index,
            last: log.last().index,
            snapshot: log.snapshot().last().index,
            voters: members.voters.clone(),
            outgoing: members.outgoing.clone(),
            learners: members.learners.clone(),
            matched: self
                .log
                .raft()
                .progress()
                .map(|(id, progress)| (id, progress.matched))
                .collect(),
            lost: self.log.lost,
            whole: log.last() >= floor,
            addresses: self.peers.links.addresses(),
        }
    }
}
