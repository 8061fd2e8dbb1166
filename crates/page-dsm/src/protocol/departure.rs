//! How a node leaves: others take over its pages, and confirm it.

use std::collections::BTreeMap;

use super::message::Body;
use super::node::{Held, Memory, Node};
use crate::{NodeId, NodeSet, PageId, ProtocolError, Time};

/// The progress of departures, and the number of pages that have moved permanently since the last
/// loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Departure {
    is_leaving: bool,
    has_sent_farewell: bool,
    /// Nodes that have received everything that this node handed to them.
    goodbyes: NodeSet,
    /// Other nodes that are leaving, and accept no more pages.
    leaving: NodeSet,
    sent: BTreeMap<NodeId, u64>,
    received: BTreeMap<NodeId, u64>,
    /// Leaving nodes that wait for confirmation, with the number of pages that they have handed
    /// over.
    farewells: BTreeMap<NodeId, u64>,
}

impl Departure {
    /// After a loss, pages in transit are void, and are not counted.
    pub(super) fn reset_after_loss(&mut self) {
        *self = Self {
            is_leaving: self.is_leaving,
            leaving: self.leaving,
            ..Self::default()
        };
    }
}

impl<P> Node<P> {
    /// Hands all pages to other nodes. The driver must have stopped its threads, and continues to
    /// drive the node until [`has_left`](Self::has_left).
    ///
    /// # Errors
    ///
    /// The same errors as [`tick`](Self::tick).
    pub fn leave(
        &mut self,
        now: Time,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        if !std::mem::replace(&mut self.departure.is_leaving, true) {
            self.offer_all();
        }
        self.settle(now, memory)
    }

    /// Whether no node needs this one any more: the others can then treat it as lost without losing
    /// data.
    #[must_use]
    pub fn has_left(&self) -> bool {
        let departure = &self.departure;
        departure.has_sent_farewell && departure.goodbyes.includes(self.others())
    }

    /// Whether this node has announced its departure, and so does not count as lost.
    #[must_use]
    pub fn is_expected_to_leave(&self, node: NodeId) -> bool {
        self.departure.leaving.contains(node)
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.departure.is_leaving
    }

    fn successors(&self) -> NodeSet {
        self.others().minus(self.departure.leaving)
    }

    pub(super) fn offer_all(&mut self) {
        for page in (0..self.config.pages).map(PageId) {
            self.offer(page);
        }
    }

    pub(super) fn offer(&mut self, page: PageId) {
        if !self.held(page).is_ok_and(is_needed) {
            return;
        }
        let heirs = self.successors();
        let turn = usize::try_from(page.0).unwrap_or(0) % heirs.len().max(1);
        if let Some(heir) = heirs.iter().nth(turn) {
            self.post(heir, Body::Offer { page });
        }
    }

    /// A leaving node offers its pages; to take one over is to write it.
    pub(super) fn take_over(&mut self, from: NodeId, page: PageId) -> Result<(), ProtocolError> {
        self.departure.leaving = self.departure.leaving.with(from);
        let is_leaving = self.is_leaving();
        let held = self.held_mut(page)?;
        if is_leaving {
            self.post(from, Body::Decline { page });
        } else if held.want.is_some() {
            held.is_offered = true;
        } else if !held.owns {
            self.ask(page, true);
        }
        Ok(())
    }

    pub(super) fn handle_decline(
        &mut self,
        from: NodeId,
        page: PageId,
    ) -> Result<(), ProtocolError> {
        self.held(page)?;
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
            self.answer_farewell(from);
        }
    }

    /// Once no page is left to hand over, or no node to receive it, asks for confirmation that all
    /// have arrived.
    pub(super) fn send_farewell(&mut self) {
        let is_busy = |held: &Held| held.want.is_some() || is_needed(held);
        if !self.is_leaving()
            || !self.copies.is_idle()
            || !self.is_recovered()
            || self.departure.has_sent_farewell
            || (self.pages.iter().any(is_busy) && !self.successors().is_empty())
        {
            return;
        }
        self.departure.has_sent_farewell = true;
        for node in self.others().iter() {
            let pages = self.departure.sent.get(&node).copied().unwrap_or(0);
            self.post(node, Body::Farewell { pages });
        }
    }

    pub(super) fn handle_farewell(
        &mut self,
        from: NodeId,
        pages: u64,
    ) -> Result<(), ProtocolError> {
        self.departure.leaving = self.departure.leaving.with(from);
        self.departure.farewells.insert(from, pages);
        self.answer_farewell(from);
        Ok(())
    }

    fn answer_farewell(&mut self, from: NodeId) {
        let received = self.departure.received.get(&from).copied().unwrap_or(0);
        let wanted = self.departure.farewells.get(&from);
        if wanted.is_some_and(|&pages| pages <= received) {
            self.departure.farewells.remove(&from);
            self.post(from, Body::Goodbye);
        }
    }

    pub(super) fn handle_goodbye(&mut self, from: NodeId) -> Result<(), ProtocolError> {
        if !self.departure.has_sent_farewell {
            return Err(ProtocolError::NoDeparture(from));
        }
        self.departure.goodbyes = self.departure.goodbyes.with(from);
        Ok(())
    }
}

/// Every node has a copy of a page that was never written.
fn is_needed(held: &Held) -> bool {
    held.owns && held.version > 0
}
