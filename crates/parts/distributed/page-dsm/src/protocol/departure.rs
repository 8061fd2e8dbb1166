//! Graceful departure: a leaving node transfers its pages to the remaining nodes.

use std::collections::BTreeMap;

use super::message::Body;
use super::node::{Memory, Node, PageState};
use crate::{NodeId, NodeSet, PageId, ProtocolError, Time};

/// The state of graceful departures, with counts of the pages transferred since the last failure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Departure {
    is_leaving: bool,
    is_announced: bool,
    /// Peers that have acknowledged all pages transferred to them.
    acknowledged_by: NodeSet,
    /// Other nodes that are leaving, and accept no more pages.
    leaving: NodeSet,
    sent: BTreeMap<NodeId, u64>,
    received: BTreeMap<NodeId, u64>,
    /// The leaving nodes that are waiting for our acknowledgement, each with the number of pages
    /// that it has sent us.
    pending_acks: BTreeMap<NodeId, u64>,
}

impl Departure {
    /// Resets the transfer counts after a node failure, because recovery discards all pages in
    /// transit.
    pub(super) fn reset_after_loss(&mut self) {
        *self = Self {
            is_leaving: self.is_leaving,
            leaving: self.leaving,
            ..Self::default()
        };
    }
}

impl<P> Node<P> {
    /// Starts transferring this node's pages to the other nodes. The caller must have stopped its
    /// application threads, and must keep driving the node until [`has_left`](Self::has_left)
    /// returns `true`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`tick`](Self::tick).
    pub fn leave(
        &mut self,
        now: Time,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        if !std::mem::replace(&mut self.departure.is_leaving, true) {
            self.offer_all();
        }
        self.process_local_messages(now, memory)
    }

    /// Returns whether the departure is complete. The other nodes can then treat this node as down
    /// without losing data.
    #[must_use]
    pub fn has_left(&self) -> bool {
        let departure = &self.departure;
        departure.is_announced && departure.acknowledged_by.includes(self.other_live_nodes())
    }

    /// Returns whether `node` has announced a graceful departure.
    #[must_use]
    pub fn is_expected_to_leave(&self, node: NodeId) -> bool {
        self.departure.leaving.contains(node)
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.departure.is_leaving
    }

    fn eligible_successors(&self) -> NodeSet {
        self.other_live_nodes().minus(self.departure.leaving)
    }

    pub(super) fn offer_all(&mut self) {
        for page in (0..self.config.pages).map(PageId) {
            self.offer(page);
        }
    }

    pub(super) fn offer(&mut self, page: PageId) {
        if !self.page_state(page).is_ok_and(needs_transfer) {
            return;
        }
        let successors = self.eligible_successors();
        let index = usize::try_from(page.0).unwrap_or(0) % successors.len().max(1);
        if let Some(successor) = successors.iter().nth(index) {
            self.send(successor, Body::Offer { page });
        }
    }

    /// Accepts a page from a leaving node by requesting write access, which transfers ownership.
    pub(super) fn handle_offer(&mut self, from: NodeId, page: PageId) -> Result<(), ProtocolError> {
        self.departure.leaving = self.departure.leaving.with(from);
        let is_leaving = self.is_leaving();
        let state = self.page_state_mut(page)?;
        if is_leaving {
            self.send(from, Body::Decline { page });
        } else if state.pending.is_some() {
            state.is_offered = true;
        } else if !state.owns {
            self.send_request(page, true);
        }
        Ok(())
    }

    pub(super) fn handle_decline(
        &mut self,
        from: NodeId,
        page: PageId,
    ) -> Result<(), ProtocolError> {
        self.page_state(page)?;
        if !self.is_leaving() {
            return Err(ProtocolError::NoDeparture(from));
        }
        self.departure.leaving = self.departure.leaving.with(from);
        self.offer(page);
        Ok(())
    }

    pub(super) fn count_sent(&mut self, to: NodeId, write: bool) {
        if write {
            *self.departure.sent.entry(to).or_default() += 1;
        }
    }

    pub(super) fn count_received(&mut self, from: NodeId, write: bool) {
        if write {
            *self.departure.received.entry(from).or_default() += 1;
            self.try_ack_departure(from);
        }
    }

    /// Sends `Farewell` to ask the peers to confirm that all transferred pages have arrived. Does
    /// nothing while there are still pages to transfer and nodes that can take them.
    pub(super) fn try_announce_departure(&mut self) {
        let is_busy = |state: &PageState| state.pending.is_some() || needs_transfer(state);
        if !self.is_leaving()
            || !self.copies.is_idle()
            || !self.is_recovered()
            || self.departure.is_announced
            || (self.pages.iter().any(is_busy) && !self.eligible_successors().is_empty())
        {
            return;
        }
        self.departure.is_announced = true;
        for node in self.other_live_nodes().iter() {
            let pages = self.departure.sent.get(&node).copied().unwrap_or(0);
            self.send(node, Body::Farewell { pages });
        }
    }

    pub(super) fn handle_departure(
        &mut self,
        from: NodeId,
        pages: u64,
    ) -> Result<(), ProtocolError> {
        self.departure.leaving = self.departure.leaving.with(from);
        self.departure.pending_acks.insert(from, pages);
        self.try_ack_departure(from);
        Ok(())
    }

    fn try_ack_departure(&mut self, from: NodeId) {
        let received = self.departure.received.get(&from).copied().unwrap_or(0);
        let expected = self.departure.pending_acks.get(&from);
        // `Farewell` may overtake pages, so acknowledge it only once all of them have arrived.
        if expected.is_some_and(|&pages| pages <= received) {
            self.departure.pending_acks.remove(&from);
            self.send(from, Body::Goodbye);
        }
    }

    pub(super) fn handle_departure_ack(&mut self, from: NodeId) -> Result<(), ProtocolError> {
        if !self.departure.is_announced {
            return Err(ProtocolError::NoDeparture(from));
        }
        self.departure.acknowledged_by = self.departure.acknowledged_by.with(from);
        Ok(())
    }
}

/// Returns whether the page must be transferred before leaving. Pages that were never written are
/// skipped, because every node has a copy.
fn needs_transfer(state: &PageState) -> bool {
    state.owns && state.version > 0
}
