//! Messages between nodes, in their order.

use std::io;
use std::os::fd::AsFd;

use chandy_lamport::{Envelope, Marker, SnapshotId};
use serde_bytes::ByteBuf;

use super::frame::{self, Packet};
use super::links::{Link, Received};
use super::pages::now;
use super::region::RegionError;
use super::service::Service;
use super::statistics::count;
use crate::{Body, Message, NodeId, ProtocolError, ReleaseMessage, Seen};

impl Service {
    /// Processes the messages of a node, up to a limit, so that other nodes are served as well.
    pub(super) fn serve_node(&mut self, from: NodeId) -> Result<(), RegionError> {
        let place = usize::from(from.0);
        let Some(link) = self.links.get_mut(place).and_then(Option::as_mut) else {
            self.unread = self.unread.without(from);
            return Ok(());
        };
        let received = link.receive(self.shared.events.hides_ends());
        if matches!(received, Received::All | Received::Nothing) && !self.ending.contains(from) {
            self.unread = self.unread.without(from);
        } else {
            self.unread = self.unread.with(from);
        }
        while let Some(link) = &mut self.links[place] {
            match link.inbox.next() {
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
                let heard = self.handle_release(from, message);
                return self.finish_input(heard, Some(from));
            }
            Packet::Sequential(message) if self.cuts.is_empty() => {
                let heard = self.handle_sequential(from, message);
                return self.finish_input(heard, Some(from));
            }
            Packet::Sequential(message) => Envelope::Data {
                colour: SnapshotId(0),
                message,
            },
            Packet::Marker(id) => {
                let id = SnapshotId(id);
                let cut = self.cuts.entry(id).or_default();
                cut.marked = cut.marked.with(from);
                let marker = Marker::InTurn;
                Envelope::Marker { id, marker }
            }
        };
        match self.channels.receive(from, wire) {
            Ok(seen) => self.follow(seen),
            Err(_) => self.disconnect_peer(from),
        }
    }

    fn handle_release(
        &mut self,
        from: NodeId,
        message: ReleaseMessage<ByteBuf>,
    ) -> Result<(), ProtocolError> {
        if let ReleaseMessage::Copy(page, contents) = &message
            && !self.release_pages.fits(contents)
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
        let odd = match &message.body {
            Body::Give {
                grant,
                contents: Some(contents),
            } if !self.pages.fits(contents) => Some(grant.page),
            Body::Keep { pages, .. } => {
                let odd = pages.iter().find(|saved| !self.pages.fits(&saved.contents));
                odd.map(|saved| saved.page)
            }
            _ => None,
        };
        if let Some(page) = odd {
            return Err(ProtocolError::Unasked { from, page });
        }
        self.node.receive(now(), from, message, &mut self.pages)
    }

    /// Executes the actions of the channels, in their order.
    pub(super) fn follow(&mut self, seen: Vec<Seen<ByteBuf>>) -> Result<(), RegionError> {
        for one in seen {
            match one {
                Seen::Receive(from, message) => {
                    let heard = self.handle_sequential(from, message);
                    self.finish_input(heard, Some(from))?;
                }
                Seen::Send(to, Envelope::Data { message, .. }) => {
                    self.write(to, &Packet::Sequential(message))?;
                }
                Seen::Send(to, Envelope::Marker { id, .. }) => {
                    self.write(to, &Packet::Marker(id.0))?;
                }
                Seen::Send(_, Envelope::End) => {}
                Seen::TakeState(id) => {
                    let mut state = self.node.state(&mut self.pages);
                    let more = self.release_node.state(&mut self.release_pages);
                    state.extend(
                        more.into_iter()
                            .map(|saved| self.release_pages.whole_of(saved)),
                    );
                    self.cuts.entry(id).or_default().pages.extend(state);
                }
                Seen::Add(id, page) => self.cuts.entry(id).or_default().pages.push(page),
                Seen::Complete(id) => self.cuts.entry(id).or_default().is_complete = true,
            }
        }
        Ok(())
    }

    /// Sends the results of an input before the next input, so that no marker gets between the two.
    /// A node that violates the protocol is treated as lost.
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
            (Ok(()), _) => self.post(),
            (Err(error @ ProtocolError::Excluded(_)), _) => Err(RegionError::Excluded(error)),
            (Err(_), Some(from)) => self.disconnect_peer(from),
            (Err(error), None) => Err(RegionError::Memory(io::Error::other(error))),
        }
    }

    fn post(&mut self) -> Result<(), RegionError> {
        // Markers are written as soon as they are due, so this message follows them.
        while let Some((to, message)) = self.node.next_message() {
            if matches!(message.body, Body::Request { .. }) {
                self.asked = self.asked.with(to);
            }
            self.write(to, &Packet::Sequential(message))?;
        }
        while let Some((to, message)) = self.release_node.next_message() {
            self.write(to, &Packet::Release(message))?;
        }
        Ok(())
    }

    fn write(&mut self, to: NodeId, packet: &Packet) -> Result<(), RegionError> {
        let Some(link) = &mut self.links[usize::from(to.0)] else {
            return Ok(());
        };
        let before = link.outbox.len();
        frame::write(packet, &mut link.outbox).map_err(RegionError::Memory)?;
        count(&self.shared.counters.messages, 1);
        count(&self.shared.counters.bytes, link.outbox.len() - before);
        Ok(())
    }

    fn disconnect_peer(&mut self, node: NodeId) -> Result<(), RegionError> {
        if self.links[usize::from(node.0)].take().is_none() {
            return Ok(());
        }
        let leaves = self.node.is_expected_to_leave(node);
        self.cuts
            .retain(|_, cut| leaves && (cut.is_complete || cut.marked.contains(node)));
        self.release_node.down(node, &mut self.release_pages);
        if leaves {
            // A departed node's home pages are lost with it, as `leave` documents.
            let gone = std::mem::take(&mut self.release_pages.broken);
            let broken = self.shared.break_pages(&gone);
            self.broken.extend(gone);
            broken.map_err(RegionError::Memory)?;
        } else {
            self.lost.push(node);
        }
        let heard = self.node.down(now(), node, &mut self.pages);
        self.finish_input(heard, None)
    }

    /// Sends as much as the sockets accept.
    pub(super) fn send(&mut self) -> Result<(), RegionError> {
        for node in (0..self.links.len()).filter_map(|node| u8::try_from(node).ok()) {
            let node = NodeId(node);
            let Some(link) = &mut self.links[usize::from(node.0)] else {
                continue;
            };
            let mut sent = link.send();
            let is_full = link.has_output();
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
