//! The peer handshake, which verifies cluster ID, data directory ID and incarnation.
//!
//! Both sides check. The responder ignores Raft messages from a peer that contradicts the member
//! registry. The initiator passes the reply to [`super::admission`], and may fence itself.

use std::time::Duration;

use anyhow::{Result, bail};
use raft_log::{Body, Membership, NodeId, Position, Term};

use super::admission::{Decision, LocalIdentity};
use super::clients::ReplyHandle;
use super::connection::Remote;
use super::dispatch::ReceiveError;
use super::links::HandshakeInfo;
use super::{RestartRequired, Server};
use crate::frame;
use crate::identity::{Answer, Greeting};
use crate::incarnations::{DataDirState, IncarnationHistory, IncarnationId, PeerView};
use crate::message::Envelope;
use crate::program::Program;

/// The data directory or the peers of this server belong to another cluster.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Misplaced(String);

/// Maximum number of inbound peers, with headroom for restarted and rejected servers.
const INBOUND_PEERS_MAX: usize = 2 * Membership::MEMBERS_MAX;
/// A peer counts as alive for at least this long after its last message.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of distinct messages that `report_once` logs.
const REPORTED_MAX: usize = 64;

/// A peer that has connected and sent its handshake.
#[derive(Debug)]
pub(super) struct InboundPeer {
    pub(super) reply_to: ReplyHandle,
    pub(super) greeting: Greeting,
    pub(super) history: IncarnationHistory,
}

impl InboundPeer {
    pub(super) fn incarnation(&self) -> IncarnationId {
        self.history.current()
    }
}

impl<P: Program> Server<P> {
    /// Replies to a peer's handshake, and decides whether to accept its Raft messages.
    pub(super) fn handle_handshake(
        &mut self,
        slot: usize,
        remote: &mut Remote,
        greeting: Greeting,
        history: IncarnationHistory,
    ) -> Result<(), ReceiveError> {
        let (from, id) = (greeting.from, self.settings.id);
        let sockets = &self.sockets;
        let is_connected =
            |handle: ReplyHandle| sockets.generation(handle.slot) == handle.generation;
        self.peers
            .inbound
            .retain(|_, peer| is_connected(peer.reply_to));
        if self.peers.inbound.len() >= INBOUND_PEERS_MAX {
            return Err(ReceiveError::Connection);
        }
        if greeting.cluster != self.settings.cluster || greeting.to != id || from == id {
            self.report_once(&format!(
                "rejected server {from} of cluster {}, which expected server {} here",
                greeting.cluster, greeting.to
            ));
            return Err(ReceiveError::Connection);
        }
        self.peers
            .admission
            .record_peer_log(from, greeting.is_empty);
        let reply_to = self.reply_handle(slot, 0);
        let peer = InboundPeer {
            reply_to,
            greeting,
            history,
        };
        self.sockets.push(slot, &self.handshake_reply(&peer));
        if let (Some(theirs), Some(ours)) = (
            peer.greeting.cluster_id,
            self.state.registry().identity.cluster,
        ) && theirs != ours
        {
            let decision = self
                .peers
                .admission
                .handle_cluster_mismatch(from, theirs, ours);
            self.apply_decision(decision)?;
        }
        let rejection_reason = self.rejection_reason(&peer);
        let is_probe = peer.history.asks;
        *remote = match rejection_reason.is_none() && !is_probe {
            true => Remote::InboundPeer(from),
            false => Remote::Refused,
        };
        match rejection_reason {
            None if is_probe => {}
            None => {
                self.peers.links.set_address(from, &peer.greeting.address);
                self.reject_other_incarnations(&peer);
            }
            Some(reason) => {
                let address = &peer.greeting.address;
                self.report_once(&format!("rejected server {from} at {address}: {reason}"));
            }
        }
        if !is_probe {
            self.peers.inbound.insert(slot, peer);
        }
        Ok(())
    }

    /// Ignores connections from a restarted peer's other incarnations, whose delayed messages must
    /// not reach Raft.
    fn reject_other_incarnations(&mut self, peer: &InboundPeer) {
        let node = peer.greeting.from;
        let others = self.peers.other_incarnations(node, peer.incarnation());
        let others = others.filter(|other| self.is_connected(other.reply_to));
        for slot in others.map(|other| other.reply_to.slot).collect::<Vec<_>>() {
            self.sockets.set_remote(slot, Remote::Refused);
        }
    }

    /// Forgets the handshake of a peer that runs another service, so that neither its later
    /// messages nor a change of the registry can get it accepted.
    pub(super) fn reject_other_service(&mut self, slot: usize) {
        let Some(peer) = self.inbound_peer(slot) else {
            return;
        };
        let from = peer.greeting.from;
        let message = format!(
            "rejected server {from} at {}: it runs another service than {}. Check the addresses \
             of the peers",
            peer.greeting.address,
            P::NAME
        );
        self.peers.inbound.remove(&slot);
        self.report_once(&message);
    }

    fn inbound_peer(&self, slot: usize) -> Option<&InboundPeer> {
        let mut all = self.peers.inbound.values();
        all.find(|peer| peer.reply_to.slot == slot && self.is_connected(peer.reply_to))
    }

    /// Sends the handshake reply again as a keepalive. It is the only frame that a peer
    /// accepts from the accepting side of a connection.
    pub(super) fn repeat_handshake_reply(&mut self, slot: usize) {
        if let Some(peer) = self.inbound_peer(slot) {
            self.sockets.push(slot, &self.handshake_reply(peer));
        }
    }

    /// Accepts a peer whose data directory ID differs from the registered one, if its message
    /// proves that the local registry is outdated.
    ///
    /// The message proves this if it shows that the peer is the leader, or has a more up-to-date
    /// log. A wiped server can reach either state only by being added to the cluster again, and a
    /// replaced server lacks the entries that removed it.
    pub(super) fn accept_replacement(&mut self, slot: usize, payload: &[u8]) -> Option<NodeId> {
        let (greeting, identity) = (
            &self.inbound_peer(slot)?.greeting,
            &self.state.registry().identity,
        );
        if greeting.cluster_id? != identity.cluster?
            || *identity.folders.get(&greeting.from)? == greeting.folder
        {
            return None;
        }
        let Envelope(message) = frame::decode(payload).ok()?;
        match message.body {
            Body::Heartbeat { .. } | Body::Append { .. }
                if message.term >= self.log.raft().term() => {}
            Body::RequestVote { last, .. } if last > self.log.raft().log().last() => {}
            _ => return None,
        }
        let (from, address) = (greeting.from, greeting.address.clone());
        self.peers.links.set_address(from, &address);
        Some(from)
    }

    /// Builds the reply to a peer's handshake.
    fn handshake_reply(&self, peer: &InboundPeer) -> (Answer, PeerView) {
        let node = peer.greeting.from;
        let view = PeerView {
            recorded: self.state.registry().incarnation(node),
            elsewhere: self.duplicate_address(peer).map(str::to_owned),
            term: self.log.raft().term(),
        };
        (self.build_answer(node), view)
    }

    /// Returns the address of another live incarnation of `peer`, if there is one.
    pub(super) fn duplicate_address(&self, peer: &InboundPeer) -> Option<&str> {
        let now = self.started.elapsed();
        let timeout = LIVENESS_TIMEOUT.max(2 * self.settings.election_timeout);
        let node = peer.greeting.from;
        let mut others = self.peers.other_incarnations(node, peer.incarnation());
        let other = others.find(|other| {
            let connection = self.sockets.get(other.reply_to.slot);
            let is_alive = connection.is_some_and(|it| {
                it.remote == Remote::InboundPeer(node)
                    && now.saturating_sub(it.last_received) < timeout
            });
            self.is_connected(other.reply_to) && is_alive
        });
        other.map(|other| other.greeting.address.as_str())
    }

    /// Returns the reason to ignore a peer's Raft messages, or `None` to accept them.
    pub(super) fn rejection_reason(&self, peer: &InboundPeer) -> Option<String> {
        let (greeting, registry) = (&peer.greeting, self.state.registry());
        let identity = &registry.identity;
        if let (Some(theirs), Some(ours)) = (greeting.cluster_id, identity.cluster)
            && theirs != ours
        {
            return Some(format!(
                "it belongs to another cluster ({theirs:016x}; the local cluster ID is \
                 {ours:016x})"
            ));
        }
        // A single-node cluster accepts no peers until it has a cluster ID. Otherwise another
        // cluster's leader could overwrite its log.
        let members = self.log.raft().log().membership();
        let alone = members.is_voter(self.settings.id) && members.members().len() == 1;
        if alone && identity.cluster.is_none() && !self.peers.admission.is_uninitialized() {
            return Some("this server is a single-node cluster".to_owned());
        }
        let known = identity.folders.get(&greeting.from);
        if known.is_some_and(|known| *known != greeting.folder) {
            let reason = "its data directory is not the registered one: unless it was \
                          replaced meanwhile, remove it, then add it again";
            return Some(reason.to_owned());
        }
        let history = &peer.history;
        let recorded = registry.incarnation(greeting.from);
        if recorded.is_some_and(|(incarnation, _)| incarnation == history.current()) {
            return None;
        }
        if let Some(address) = self.duplicate_address(peer) {
            return Some(format!(
                "its data directory is a copy of that of server {}, running at {address}",
                greeting.from
            ));
        }
        (history.standing != DataDirState::Whole || history.lacks(recorded))
            .then(|| "its data directory is a stale copy".to_owned())
    }

    /// Builds the `Answer` to a handshake from `node`, which tells that peer whether this server
    /// knows it as a member, and with which data directory ID.
    fn build_answer(&self, node: NodeId) -> Answer {
        let (log, identity, commit) = (
            self.log.raft().log(),
            &self.state.registry().identity,
            self.log.raft().commit(),
        );
        let members = log.membership_at(commit);
        Answer {
            cluster_id: identity.cluster,
            is_empty: log.last().index == 0,
            commit,
            is_member: members.is_voter(node) || members.learners.contains(&node),
            folder: identity.folders.get(&node).copied(),
        }
    }

    /// Handles a peer's reply to this server's handshake.
    pub(super) fn handle_handshake_reply(
        &mut self,
        from: NodeId,
        payload: &[u8],
    ) -> Result<(), ReceiveError> {
        let (answer, view): (Answer, PeerView) = frame::decode(payload)?;
        let clusters = answer
            .cluster_id
            .zip(self.state.registry().identity.cluster);
        let is_foreign = clusters.is_some_and(|(theirs, ours)| theirs != ours);
        let is_repeated =
            self.peers
                .links
                .record_handshake_reply(from, self.started.elapsed(), is_foreign);
        if is_repeated && self.log.driver.is_leader() && !self.peers.partitioned.contains(&from) {
            let now = self.log.now();
            self.log.raft_mut().record_progress(now, from);
            // Ignore a repeated reply that has a different directory ID for this server. The ID may
            // be outdated, because a follower's registry lags behind its commit index while it
            // installs a snapshot.
            if answer
                .folder
                .is_some_and(|dir_id| dir_id != self.peers.dir_id)
            {
                return Ok(());
            }
        }
        let local = LocalIdentity {
            id: self.settings.id,
            dir_id: self.peers.dir_id,
            cluster: self.state.registry().identity.cluster,
            membership_index: self.log.raft().log().membership_index(),
        };
        if answer.folder.is_none_or(|known| known == self.peers.dir_id) {
            let now = self.started.elapsed();
            let decision = (self.peers.admission).check_incarnation(
                from,
                &view,
                &self.peers.incarnations.history,
                now,
            );
            self.apply_decision(decision)?;
        }
        let decision = self.peers.admission.handle_reply(from, &answer, local);
        self.apply_decision(decision)?;
        Ok(())
    }

    fn apply_decision(&mut self, decision: Decision) -> Result<()> {
        match decision {
            Decision::Continue => {}
            Decision::Warn(reason) => self.report_once(&reason),
            Decision::Stop(reason) => bail!(Misplaced(reason)),
            Decision::Join => self.join(None)?,
            Decision::Rejoin(at, term) => {
                self.report("readmitted to the cluster; resynchronizing from the leader");
                // Discard the local state, because it may include entries that the cluster has
                // since overwritten.
                self.wait_for_state()?;
                self.state.store.restore(Position::default(), &[])?;
                self.log.applied_index.reset();
                self.join(Some(term))?;
                self.peers.incarnations.readmit(at)?;
                self.peers.announce_history(&mut self.sockets);
            }
            Decision::Fence(dir_state, reason) => self.fence(dir_state, reason)?,
        }
        Ok(())
    }

    /// Durably marks the data directory as stale or cloned. Always returns an error, which restarts
    /// the server in the fenced state.
    pub(super) fn fence(&mut self, dir_state: DataDirState, reason: String) -> Result<()> {
        self.peers.incarnations.persist_dir_state(dir_state)?;
        bail!(RestartRequired(reason))
    }

    /// Starts participating with an empty log, after the cluster has admitted this server.
    fn join(&mut self, term: Option<Term>) -> Result<()> {
        self.wait_for_state()?;
        self.snapshots.reset();
        self.log.reset_for_join(&self.settings, term)?;
        self.peers.admission.activate();
        Ok(())
    }

    /// Handshakes with all peers while admission is undecided, or while the local log does not list
    /// this server as a member. Raft itself may open no connections in those states.
    pub(super) fn probe_peers(&mut self) {
        let now = self.started.elapsed();
        let timed_out = now >= self.settings.election_timeout;
        self.peers.try_activate(timed_out, now, &mut self.sockets);
        let is_member = self.log.driver.is_member(self.settings.id);
        if !self.peers.admission.needs_replies()
            && (is_member || self.peers.admission.was_removed())
        {
            return;
        }
        let local = self.handshake_info();
        for node in self.peers.links.other_server_ids() {
            self.peers
                .links
                .connect(node, now, local, &mut self.sockets);
        }
    }

    pub(super) fn handshake_info(&self) -> HandshakeInfo {
        HandshakeInfo {
            dir_id: self.peers.dir_id,
            cluster: self.state.registry().identity.cluster,
            is_empty: self.log.raft().log().last().index == 0,
        }
    }

    /// Rechecks all inbound peers against the changed registry, and sends them new handshake
    /// replies.
    pub(super) fn handle_registry_change(&mut self, had_cluster: bool) {
        self.peers.register_after = Duration::ZERO;
        let connected = self
            .peers
            .inbound
            .values()
            .filter(|peer| self.is_connected(peer.reply_to));
        let updates = connected.map(|peer| {
            let remote = match self.rejection_reason(peer) {
                Some(_) => Remote::Refused,
                None => Remote::InboundPeer(peer.greeting.from),
            };
            (peer.reply_to.slot, remote, self.handshake_reply(peer))
        });
        for (slot, remote, answer) in updates.collect::<Vec<_>>() {
            self.sockets.set_remote(slot, remote);
            self.sockets.push(slot, &answer);
        }
        // Repeat the outbound handshakes, which were sent without a cluster ID.
        if !had_cluster {
            self.flush();
            self.peers.links.reconnect_all(&mut self.sockets);
        }
    }

    /// Logs a message unless it has been logged before.
    pub(super) fn report_once(&mut self, message: &str) {
        if self.reported.len() < REPORTED_MAX && self.reported.insert(message.to_owned()) {
            self.report(message);
        }
    }
}
