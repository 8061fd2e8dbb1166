//! Dispatches packets from peers to the protocols, and sends their replies.

use std::io;
use std::os::fd::AsFd;

use chandy_lamport::{Envelope, Marker, SnapshotId};
use serde_bytes::ByteBuf;

use super::frame::Packet;
use super::links::{Link, Received};
use super::pages::now;
use super::partition::may_continue;
use super::region::RegionError;
use super::service::Service;
use super::statistics::add_to_counter;
use crate::protocol::Body;
use crate::protocol::snapshot::SnapshotAction;
use crate::release::ReleaseMessage;
use crate::{Message, NodeId, NodeSet, ProtocolError};

impl Service {
    /// Reads and processes messages from one peer. Each call reads a bounded amount, so that other
    /// peers are not starved.
    pub(super) fn receive_from_peer(&mut self, from: NodeId) -> Result<(), RegionError> {
        let index = usize::from(from.0);
        let Some(link) = self.links.get_mut(index).and_then(Option::as_mut) else {
            self.unread = self.unread.without(from);
            return Ok(());
        };
        let received = link.receive(self.shared.events.may_miss_hangup());
        // Epoll is edge-triggered, so track which sockets have not been drained.
        if matches!(received, Received::All | Received::Nothing) && !self.closing.contains(from) {
            self.unread = self.unread.without(from);
        } else {
            self.unread = self.unread.with(from);
        }
        while let Some(link) = &mut self.links[index] {
            match link.next_packet() {
                Ok(Some(packet)) => self.handle_packet(from, packet)?,
                Ok(None) => break,
                Err(_) => return self.disconnect_peer(from),
            }
        }
        if received == Received::End {
            return self.disconnect_peer(from);
        }
        Ok(())
    }

    fn handle_packet(&mut self, from: NodeId, packet: Packet) -> Result<(), RegionError> {
        let wire = match packet {
            Packet::Release(message) => {
                let result = self.handle_release(from, message);
                return self.finish_input(result, Some(from));
            }
            Packet::Sequential(message) if self.snapshots.is_empty() => {
                let result = self.handle_sequential(from, message);
                return self.finish_input(result, Some(from));
            }
            Packet::Sequential(message) => Envelope::Data {
                colour: SnapshotId(0),
                message,
            },
            Packet::Marker(id) => {
                let id = SnapshotId(id);
                let snapshot = self.snapshots.entry(id).or_default();
                snapshot.markers_received = snapshot.markers_received.with(from);
                let marker = Marker::InTurn;
                Envelope::Marker { id, marker }
            }
        };
        match self.channels.receive(from, wire) {
            Ok(actions) => self.apply_snapshot_actions(actions),
            Err(_) => self.disconnect_peer(from),
        }
    }

    fn handle_release(
        &mut self,
        from: NodeId,
        message: ReleaseMessage<ByteBuf>,
    ) -> Result<(), ProtocolError> {
        if let ReleaseMessage::Copy(page, contents) = &message
            && !self.release_pages.is_page_sized(contents)
        {
            return Err(ProtocolError::Unasked { from, page: *page });
        }
        self.release_node
            .receive(from, message, &mut self.release_pages)
    }

    fn handle_sequential(
        &mut self,
        from: NodeId,
        message: Message<ByteBuf>,
    ) -> Result<(), ProtocolError> {
        // The protocol treats page contents as opaque, so their size is validated here.
        let wrong_size = match &message.body {
            Body::Give {
                grant,
                contents: Some(contents),
            } if !self.pages.is_page_sized(contents) => Some(grant.page),
            Body::Keep { pages, .. } => {
                let wrong_size = pages
                    .iter()
                    .find(|saved| !self.pages.is_page_sized(&saved.contents));
                wrong_size.map(|saved| saved.page)
            }
            _ => None,
        };
        if let Some(page) = wrong_size {
            return Err(ProtocolError::Unasked { from, page });
        }
        self.node.receive(now(), from, message, &mut self.pages)
    }

    /// Executes the actions of the snapshot protocol, in order.
    pub(super) fn apply_snapshot_actions(
        &mut self,
        actions: Vec<SnapshotAction<ByteBuf>>,
    ) -> Result<(), RegionError> {
        for action in actions {
            match action {
                SnapshotAction::Receive(from, message) => {
                    let result = self.handle_sequential(from, message);
                    self.finish_input(result, Some(from))?;
                }
                SnapshotAction::Send(to, Envelope::Data { message, .. }) => {
                    self.write(to, &Packet::Sequential(message))?;
                }
                SnapshotAction::Send(to, Envelope::Marker { id, .. }) => {
                    self.write(to, &Packet::Marker(id.0))?;
                }
                SnapshotAction::Send(_, Envelope::End) => {}
                SnapshotAction::TakeState(id) => {
                    let mut state = self.node.state(&mut self.pages);
                    let release_state = self.release_node.state(&mut self.release_pages);
                    state.extend(
                        release_state
                            .into_iter()
                            .map(|saved| self.release_pages.with_global_id(saved)),
                    );
                    self.snapshots.entry(id).or_default().pages.extend(state);
                }
                SnapshotAction::Add(id, page) => {
                    self.snapshots.entry(id).or_default().pages.push(page);
                }
                SnapshotAction::Complete(id) => {
                    self.snapshots.entry(id).or_default().is_complete = true;
                }
            }
        }
        Ok(())
    }

    /// Handles the result of one protocol step, and queues its messages before any later snapshot
    /// marker. A peer that violates the protocol is disconnected.
    pub(super) fn finish_input(
        &mut self,
        result: Result<(), ProtocolError>,
        from: Option<NodeId>,
    ) -> Result<(), RegionError> {
        let failure = self
            .pages
            .failure
            .take()
            .or_else(|| self.release_pages.failure.take());
        if let Some(failure) = failure {
            return Err(RegionError::Memory(failure));
        }
        match (result, from) {
            (Ok(()), _) => self.queue_messages(),
            (Err(error @ ProtocolError::Excluded(_)), _) => {
                self.announce_own_loss();
                Err(RegionError::Excluded(error))
            }
            (Err(_), Some(from)) => self.disconnect_peer(from),
            (Err(error), None) => Err(RegionError::Memory(io::Error::other(error))),
        }
    }

    fn queue_messages(&mut self) -> Result<(), RegionError> {
        self.notify_excluded_peers()?;
        // Snapshot markers are queued immediately, so these messages cannot overtake one.
        while let Some((to, message)) = self.node.next_message() {
            if matches!(message.body, Body::Request { .. }) {
                self.awaiting_reply = self.awaiting_reply.with(to);
            }
            self.write(to, &Packet::Sequential(message))?;
        }
        while let Some((to, message)) = self.release_node.next_message() {
            self.write(to, &Packet::Release(message))?;
        }
        Ok(())
    }

    /// A node that another peer has lost may still be connected to this one. It stops at any
    /// message that counts it as lost, but the protocol sends it none.
    fn notify_excluded_peers(&mut self) -> Result<(), RegionError> {
        let lost = self.node.lost_nodes();
        if lost == self.notified {
            return Ok(());
        }
        // This precedes the reports, so that a minority cannot finish its recovery.
        let newly_lost = lost.minus(self.notified);
        let is_graceful = |node| self.node.is_expected_to_leave(node);
        if !newly_lost.iter().all(is_graceful) {
            self.check_majority()?;
        }
        for node in newly_lost.iter() {
            let link = self.links.get(usize::from(node.0)).and_then(Option::as_ref);
            if link.is_some_and(Link::is_tcp) {
                let body = Body::Heard;
                self.write(node, &Packet::Sequential(Message { lost, body }))?;
            }
        }
        self.notified = lost;
        Ok(())
    }

    fn write(&mut self, to: NodeId, packet: &Packet) -> Result<(), RegionError> {
        let Some(link) = &mut self.links[usize::from(to.0)] else {
            return Ok(());
        };
        let before = link.outbox.len();
        tcp_mesh::frame::encode(packet, &mut link.outbox).map_err(RegionError::Memory)?;
        add_to_counter(&self.shared.counters.messages, 1);
        add_to_counter(&self.shared.counters.bytes, link.outbox.len() - before);
        Ok(())
    }

    fn disconnect_peer(&mut self, node: NodeId) -> Result<(), RegionError> {
        let Some(link) = self.links[usize::from(node.0)].take() else {
            return Ok(());
        };
        let is_graceful = self.node.is_expected_to_leave(node);
        let has_ended = link.close();
        // This includes a node that was leaving, because the other side may count it until it has.
        if !has_ended {
            self.cut_off = self.cut_off.with(node);
        }
        // A node that has crashed, or has left before it confirmed a loss, may have been counted by
        // both sides.
        let has_unconfirmed_loss = !self.lost.is_empty();
        if !is_graceful || has_unconfirmed_loss {
            self.check_majority()?;
        }
        // Drop the snapshots that can no longer complete. A snapshot can still complete only if the
        // peer left gracefully after sending its marker.
        self.snapshots.retain(|_, snapshot| {
            is_graceful && (snapshot.is_complete || snapshot.markers_received.contains(node))
        });
        self.release_node.peer_down(node, &mut self.release_pages);
        if is_graceful {
            // Poison the release-consistent pages whose home was the departed node. They are lost
            // even in a graceful departure, as documented on `Region::leave`.
            let lost_pages = std::mem::take(&mut self.release_pages.poisoned);
            let poisoned = self.shared.poison_pages(&lost_pages);
            self.poisoned.extend(lost_pages);
            poisoned.map_err(RegionError::Memory)?;
        } else {
            self.lost.push(node);
        }
        let result = self.node.peer_down(now(), node, &mut self.pages);
        self.finish_input(result, None)
    }

    /// Fails if the nodes that are cut off may continue without this one.
    fn check_majority(&self) -> Result<(), RegionError> {
        let peers = (0..).map(NodeId).zip(&self.links);
        let peers = peers.filter_map(|(node, link)| link.is_some().then_some(node));
        let connected = peers.fold(NodeSet::EMPTY.with(self.me), NodeSet::with);
        let supporters = connected.minus(self.node.lost_nodes());
        // A node that only a peer has lost may be cut off from this one too, without a timeout yet.
        let doubtful = self.cut_off.union(connected.minus(supporters));
        if self.cut_off.is_empty() || may_continue(supporters, doubtful) {
            return Ok(());
        }
        self.announce_own_loss();
        let cut_off = Vec::from_iter(doubtful.iter().map(|node| node.0));
        let text = format!(
            "the nodes {cut_off:?} are cut off, and may continue without this one: check them, or \
             restart all nodes from a snapshot"
        );
        let error = io::Error::new(io::ErrorKind::HostUnreachable, text);
        Err(RegionError::Memory(error))
    }

    /// Tells the application that this node stops, and thereby loses all pages.
    fn announce_own_loss(&self) {
        let nodes = Vec::from_iter(self.cut_off.iter());
        self.shared.record_loss_of_all(&nodes);
    }

    /// Writes queued output to each socket until it would block.
    pub(super) fn send(&mut self) -> Result<(), RegionError> {
        for node in (0..self.links.len()).filter_map(|node| u8::try_from(node).ok()) {
            let node = NodeId(node);
            let Some(link) = &mut self.links[usize::from(node.0)] else {
                continue;
            };
            let mut sent = link.send();
            let is_full = link.has_output();
            // Watch for writability only while the socket is full. An `EPOLLEXCLUSIVE` registration
            // cannot be modified, so it is removed and added again.
            if std::mem::replace(&mut link.is_full, is_full) != is_full && sent.is_ok() {
                let events = &self.shared.events;
                let removed = events.remove(link.as_fd());
                sent = removed.and_then(|()| events.add(node, link.as_fd(), is_full));
            }
            if sent.is_err() {
                self.disconnect_peer(node)?;
            }
        }
        Ok(())
    }

    pub(super) fn has_output(&self) -> bool {
        self.links.iter().flatten().any(Link::has_output)
    }
}
