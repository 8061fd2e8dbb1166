//! Peer connections, and this server's admission state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_log::NodeId;
use raft_node::internal::Release;

use super::admission::Admission;
use super::handshake::InboundPeer;
use super::links::Links;
use super::sockets::Sockets;
use crate::identity::DataDirId;
use crate::incarnations::{IncarnationFile, IncarnationId};

#[derive(Debug)]
pub(super) struct Peers {
    pub(super) links: Links,
    /// Servers from which a test has isolated this one.
    pub(super) partitioned: BTreeSet<NodeId>,
    /// The release of each server that this server has heard from.
    pub(super) releases: BTreeMap<NodeId, Release>,
    /// The earliest time to propose the agreed release again.
    pub(super) propose_release_after: Duration,
    /// The ID of this server's data directory.
    pub(super) dir_id: DataDirId,
    pub(super) incarnations: IncarnationFile,
    pub(super) admission: Admission,
    /// Peers that have sent a handshake, by the slot of their connection. A peer that reconnects
    /// has two for a moment, and the handshake of the abandoned one may be read last.
    pub(super) inbound: BTreeMap<usize, InboundPeer>,
    /// The earliest time to propose registrations again.
    pub(super) register_after: Duration,
}

impl Peers {
    pub(super) fn new(
        links: Links,
        dir_id: DataDirId,
        incarnations: IncarnationFile,
        admission: Admission,
    ) -> Self {
        Self {
            links,
            partitioned: BTreeSet::new(),
            releases: BTreeMap::new(),
            propose_release_after: Duration::ZERO,
            dir_id,
            incarnations,
            admission,
            inbound: BTreeMap::new(),
            register_after: Duration::ZERO,
        }
    }

    /// Starts participating in Raft if the server may bootstrap or its startup probe has passed.
    pub(super) fn try_activate(&mut self, timed_out: bool, now: Duration, sockets: &mut Sockets) {
        let admission = &mut self.admission;
        if admission.may_bootstrap(timed_out) || admission.probe_complete(timed_out, now) {
            admission.activate();
        }
        if self.incarnations.history.asks && !self.admission.is_probing() {
            self.incarnations.history.asks = false;
            self.announce_history(sockets);
        }
    }

    /// Repeats the handshakes after the incarnation history has changed.
    pub(super) fn announce_history(&mut self, sockets: &mut Sockets) {
        self.links
            .announce_history(self.incarnations.history.clone(), sockets);
    }

    /// Returns the inbound peers that have this node ID but a different incarnation.
    pub(super) fn other_incarnations(
        &self,
        node: NodeId,
        incarnation: IncarnationId,
    ) -> impl Iterator<Item = &InboundPeer> {
        let all = self.inbound.values();
        all.filter(move |peer| peer.greeting.from == node && peer.incarnation() != incarnation)
    }
}
