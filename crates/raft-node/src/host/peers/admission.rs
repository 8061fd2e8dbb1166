//! Decides whom this node talks to, and when another node's word must stop it.
//!
//! A link needs the consent of both nodes. Each refuses a directory that has taken the place of the
//! one it knows, and ignores the nodes of other clusters. Raft's safety rests on that alone. A
//! refused node stops only so that it cannot serve beside the cluster that has refused it.

use std::mem;

use raft_log::Time;

use super::packet::{Body, Hello, Packet, Standing, Unreadable};
use super::{LinkEvent, Peer, Peers};
use crate::config::ADDRESS_MAX;
use crate::host::Output;
use crate::host::message::PROTOCOL;
use crate::identity::{ClusterId, IdSource};
use crate::{NodeError, NodeId};

/// How far a node has come with its first group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::host) enum Phase {
    /// The node cannot tell itself from a member that has lost its disk.
    Empty,
    /// The node has a backup, but has not voted or stored an entry.
    Restored,
    Member,
}

impl Peers {
    pub(in crate::host) fn cluster_id(&self) -> Option<ClusterId> {
        self.node.cluster_id
    }

    /// Stores the ID, and tells the peers before any message that is queued.
    pub(in crate::host) fn set_cluster_id(&mut self, id: ClusterId) {
        log::info!(
            "node {}: the cluster's ID is {:016x}",
            self.node.id,
            id.random
        );
        self.node.cluster_id = Some(id);
        self.has_changed = true;
        for peer in self.peers.values_mut() {
            peer.needs_heartbeat |= peer.is_up;
        }
    }

    /// Notes that a peer has a replica of one of this node's groups, and so is of its cluster.
    pub(in crate::host) fn share_group_with(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.get_mut(&id)
            && !mem::replace(&mut peer.shares_group, true)
        {
            self.has_changed |= !mem::replace(&mut peer.is_known, true);
            self.adopt_cluster_id_of(id);
        }
    }

    fn adopt_cluster_id_of(&mut self, id: NodeId) {
        let peer = self.peers.get(&id).filter(|peer| peer.shares_group);
        if let Some(theirs) = peer.and_then(|peer| peer.cluster_id)
            && (self.cluster_id()).is_none_or(|own| theirs < own && !own.is_final())
        {
            self.set_cluster_id(theirs);
        }
    }

    /// Whether this node has ever shared a group with a node of this ID.
    pub(in crate::host) fn is_known(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.is_known)
    }

    pub(super) fn standing(&self) -> Standing {
        Standing {
            protocol: PROTOCOL,
            cluster_id: self.cluster_id(),
            has_quorum: self.has_quorum,
            lease_timeout: if self.grants_leases { self.timeout } else { 0 },
        }
    }

    /// Logs why a packet is dropped. An outdated node that expects this one stops it, unless it is
    /// a member already: that node's cluster may still serve, and this node would found a second.
    pub(super) fn drop_unreadable(&mut self, packet: &Unreadable) -> Result<(), NodeError> {
        match *packet {
            Unreadable::Duplicate => {}
            Unreadable::Corrupt => {
                self.warn("dropped a packet that is corrupt or has another protocol".to_owned());
            }
            Unreadable::Outdated { from, to, cluster } => {
                let cause = format!(
                    "refused node {from}, which runs a raft-node older than 0.1.3: stop it, and \
                     upgrade it"
                );
                let expects_this_node = cluster == self.hello.cluster && to == self.node.id;
                if expects_this_node && self.phase != Phase::Member {
                    return Err(NodeError::Config(cause));
                }
                self.warn(cause);
            }
        }
        Ok(())
    }

    /// Returns whether to handle a packet.
    pub(super) fn admit(
        &mut self,
        now: Time,
        packet: &Packet<'_>,
        standing: Option<Standing>,
        outputs: &mut Vec<Output>,
    ) -> Result<bool, NodeError> {
        let from = packet.from;
        let (Body::Heartbeat { to, hello, refused }, Some(standing)) = (&packet.body, standing)
        else {
            let theirs = self.peers.get(&from).and_then(|peer| peer.cluster_id);
            return Ok(!self.is_stranger(from, theirs));
        };
        let address = hello.address.escape_debug();
        if hello.cluster != self.hello.cluster || *to != self.node.id || from == *to {
            self.warn(format!(
                "refused node {from} at {address}, which expects node {to} of its cluster here: \
                 check names and addresses"
            ));
            return Ok(false);
        }
        if self.has_wrong_directory(packet, hello) {
            if refused.is_none() {
                outputs.push(self.refuse_incarnation(now, packet, hello));
            }
            return Ok(false);
        }
        let theirs = standing.cluster_id;
        let is_refusal = match refused {
            Some(refused) if *refused != self.incarnation => return Ok(false),
            refused => refused.is_some(),
        };
        if !is_refusal && !self.is_stranger(from, theirs) {
            self.record_heartbeat(packet, hello, standing);
            return Ok(true);
        }
        if is_refusal && self.is_superseded(from, theirs) {
            return Err(NodeError::Superseded(from));
        }
        if self.would_be_second_cluster(standing) {
            return Err(NodeError::Config(format!(
                "node {from} at {address} belongs to another cluster of this name, and expects \
                 this node: let this node join that cluster with a new ID and an empty directory, \
                 or stop that cluster first"
            )));
        }
        self.warn(format!(
            "ignores node {from} at {address}, which belongs to another cluster of this name: stop \
             it, or check its volume and its addresses"
        ));
        let linked = self.peers.get_mut(&from);
        if let Some(peer) = linked.filter(|it| it.meta.incarnation == packet.incarnation) {
            // A node without an ID has joined another cluster. Its other packets must not count.
            peer.cluster_id = theirs;
        }
        Ok(false)
    }

    fn is_stranger(&self, from: NodeId, theirs: Option<ClusterId>) -> bool {
        match (self.cluster_id(), theirs) {
            (Some(own), Some(theirs)) if own == theirs => false,
            (Some(own), Some(theirs)) if own.is_final() || theirs.is_final() => true,
            (Some(_), Some(_)) => !self.is_known(from),
            (None, Some(theirs)) => {
                theirs.is_final() && self.phase == Phase::Member && !self.is_known(from)
            }
            (_, None) => false,
        }
    }

    /// Whether the node `from`, which knows another or a newer directory of this node, is right.
    /// Otherwise it remembers a node of an earlier cluster.
    fn is_superseded(&self, from: NodeId, theirs: Option<ClusterId>) -> bool {
        let own = match self.cluster_id() {
            Some(own) if self.phase != Phase::Empty => own,
            _ => return true,
        };
        if theirs == Some(own) || self.is_known(from) {
            return true;
        }
        // Nobody has decided to found this cluster, so a wiped node of an earlier release may have
        // done that. It is trusted only if it has other nodes, and does not count on `from`.
        let is_member = self.peers.get(&from).is_some_and(|peer| peer.is_member);
        own.source == IdSource::Leader && (self.is_alone() || is_member)
    }

    fn is_alone(&self) -> bool {
        self.peers.values().all(|peer| !peer.is_known)
    }

    /// Whether a stranger that expects this node keeps it from founding its cluster. A backup is
    /// restored because the quorum is lost, so survivors without one are no obstacle.
    fn would_be_second_cluster(&self, stranger: Standing) -> bool {
        match self.phase {
            Phase::Empty => true,
            Phase::Restored => stranger.has_quorum,
            // A wiped founder may have repeated its first start while its peers were down.
            Phase::Member => self.is_alone() && stranger.has_quorum,
        }
    }

    /// Whether to refuse a peer that has restarted. Raft requires that a node never forgets a vote
    /// or an entry (Raft paper, figure 2). The new incarnation must therefore have the same data
    /// directory, with all the writes that the previous incarnation reported.
    fn has_wrong_directory(&self, packet: &Packet<'_>, hello: &Hello) -> bool {
        let peer = self.peers.get(&packet.from).filter(|peer| peer.is_known);
        peer.is_some_and(|Peer { meta: known, .. }| {
            let is_later = (hello.progress_at_start, hello.starts) > (known.progress, known.starts);
            known.incarnation != packet.incarnation && (known.dir_id != hello.dir_id || !is_later)
        })
    }

    fn record_heartbeat(&mut self, packet: &Packet<'_>, hello: &Hello, standing: Standing) {
        let from = packet.from;
        let peer = self.peers.get_mut(&from);
        let is_new = (peer.as_ref()).is_none_or(|it| it.meta.incarnation != packet.incarnation);
        if is_new && peer.is_some_and(|peer| mem::take(&mut peer.is_up)) {
            self.events.push_back(LinkEvent::Down(from));
        }
        // A stranger's count of starts would outrank the address of the real node.
        let is_accepted = self.is_known(from) || packet.echo == self.incarnation;
        let starts = if is_accepted { hello.starts } else { 0 };
        self.learn_address(from, (starts, hello.address.clone()));
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        peer.release = Some(hello.release);
        peer.lease_timeout = standing.lease_timeout;
        // Add the peer's advertised address again, because other addresses may have displaced it
        // from the list.
        if hello.address.len() <= ADDRESS_MAX {
            peer.add_address(&hello.address, false);
        }
        if is_new {
            peer.previous_incarnation = peer.meta.incarnation;
            (peer.meta.dir_id, peer.meta.starts) = (hello.dir_id, hello.starts);
            (peer.meta.incarnation, peer.meta.progress) =
                (packet.incarnation, hello.progress_at_start);
            (peer.received, peer.heard_until) = (0, 0);
            peer.outbound.clear();
            self.has_changed |= peer.is_known;
        }
        if packet.sequence > peer.received {
            peer.cluster_id = standing.cluster_id;
            self.adopt_cluster_id_of(from);
        }
    }

    fn refuse_incarnation(&mut self, now: Time, packet: &Packet<'_>, hello: &Hello) -> Output {
        let to = packet.from;
        // A late packet from before a restart is no sign of a wrong directory. If that process is
        // still running beside a clone, the refusal stops it with its own message.
        if (self.peers.get(&to)).is_none_or(|it| it.previous_incarnation != packet.incarnation) {
            self.warn(format!(
                "refused node {to} at {}: its data directory was wiped, cloned or restored from a \
                 copy, or belongs to another cluster",
                hello.address.escape_debug()
            ));
        }
        let body = Body::Heartbeat {
            to,
            hello: self.hello.clone(),
            refused: Some(packet.incarnation),
        };
        let mut refused = Peer {
            addresses: [hello.address.as_str().into()].into(),
            ..Peer::default()
        };
        let sender = (self.node.id, self.incarnation, self.progress);
        let refusal = refused.next_packet(now, sender, body);
        refused.output(refusal.encode_with(self.standing()))
    }
}
