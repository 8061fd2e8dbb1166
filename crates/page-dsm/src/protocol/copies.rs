//! Copies on several nodes, so that the contents of a page survive its owner.
//!
//! No node can see a write before other nodes store copies of all writes so far: contents leave the
//! node only when its last batch of copies has been confirmed. So the surviving copies are the
//! node's memory at a time after every write that others have seen.

use std::collections::BTreeMap;

use super::message::{Body, Grant};
use super::node::{Held, Memory, Node};
use super::snapshot::Saved;
use crate::{Access, NodeId, NodeSet, PageId, ProtocolError};

/// Copies stored for other nodes, and pages that wait until others store this node's writes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Copies<P> {
    /// The latest copy of each page, and the batch that it came with.
    kept: BTreeMap<PageId, (u64, Saved<P>)>,
    batch: u64,
    /// Nodes that have not confirmed the last batch.
    unconfirmed: NodeSet,
    /// Pages that are sent to other nodes once the batch is confirmed.
    ready: Vec<(NodeId, Grant, P)>,
    /// Pages that wait for the next batch.
    waiting: Vec<(NodeId, Grant, P)>,
}

impl<P> Default for Copies<P> {
    fn default() -> Self {
        Self {
            kept: BTreeMap::new(),
            batch: 0,
            unconfirmed: NodeSet::EMPTY,
            ready: Vec::new(),
            waiting: Vec::new(),
        }
    }
}

impl<P> Copies<P> {
    pub(super) fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.waiting.is_empty()
    }

    /// Pages that are granted to other nodes and were not sent yet.
    pub(super) fn leaving(&self) -> impl Iterator<Item = PageId> {
        self.ready
            .iter()
            .chain(&self.waiting)
            .map(|(_, grant, _)| grant.page)
    }

    /// After a loss, no message is in flight.
    pub(super) fn reset_after_loss(&mut self) {
        self.unconfirmed = NodeSet::EMPTY;
        self.ready.clear();
        self.waiting.clear();
    }

    /// The version and batch of the copy stored here, if its version is later than this one.
    pub(super) fn later_than(&self, page: PageId, version: u64) -> Option<(u64, u64)> {
        let (batch, saved) = self.kept.get(&page)?;
        (saved.version > version).then_some((saved.version, *batch))
    }

    pub(super) fn take(&mut self, page: PageId) -> Option<P> {
        self.kept.remove(&page).map(|(_, saved)| saved.contents)
    }
}

impl Held {
    /// The right that threads get immediately. A page that was not written since its last copy is
    /// write-protected, so that the next write is detected.
    pub(super) fn right(&self, has_copies: bool) -> Access {
        if has_copies && !self.is_new {
            self.access.min(Access::Read)
        } else {
            self.access
        }
    }
}

impl<P> Node<P> {
    pub(super) fn has_copies(&self) -> bool {
        self.config.copies > 1
    }

    /// Sends a page, after copies of all writes of this node.
    pub(super) fn give(
        &mut self,
        to: NodeId,
        grant: Grant,
        contents: P,
        memory: &mut impl Memory<Page = P>,
    ) {
        if self.has_copies() {
            self.copies.waiting.push((to, grant, contents));
            self.copy(memory);
        } else {
            self.send_page(to, grant, contents);
        }
    }

    fn send_page(&mut self, to: NodeId, grant: Grant, contents: P) {
        self.count_sent(to, grant.write);
        let contents = Some(contents);
        self.post(to, Body::Give { grant, contents });
    }

    /// Starts the next batch, if pages wait for one.
    fn copy(&mut self, memory: &mut impl Memory<Page = P>) {
        if !self.copies.unconfirmed.is_empty() || self.copies.waiting.is_empty() {
            return;
        }
        self.copies.ready = std::mem::take(&mut self.copies.waiting);
        let pages: Vec<PageId> = (0..)
            .map(PageId)
            .zip(&mut self.pages)
            .filter_map(|(page, held)| std::mem::take(&mut held.is_new).then_some(page))
            .collect();
        let keepers = self.replica_nodes();
        if pages.is_empty() || keepers.is_empty() {
            return self.send_ready();
        }
        // All rights to write are revoked before any page is read, as for a snapshot.
        for &page in &pages {
            if self.writes(page) {
                memory.allow(page, Access::Read);
            }
        }
        self.copies.batch += 1;
        self.copies.unconfirmed = keepers;
        let batch = self.copies.batch;
        for keeper in keepers.iter() {
            let save = |&page: &PageId| Saved {
                page,
                version: self.held(page).map_or(0, |held| held.version),
                contents: memory.load(page),
            };
            let pages = pages.iter().map(save).collect();
            self.post(keeper, Body::Keep { batch, pages });
        }
    }

    fn send_ready(&mut self) {
        for (to, grant, contents) in std::mem::take(&mut self.copies.ready) {
            self.send_page(to, grant, contents);
        }
    }

    /// The nodes after this one, as many as needed.
    fn replica_nodes(&self) -> NodeSet {
        let others = self.others();
        let after = others.iter().filter(|&node| node > self.me);
        let before = others.iter().filter(|&node| node < self.me);
        after
            .chain(before)
            .take(usize::from(self.config.copies) - 1)
            .collect()
    }

    pub(super) fn keep(
        &mut self,
        from: NodeId,
        batch: u64,
        pages: Vec<Saved<P>>,
    ) -> Result<(), ProtocolError> {
        for saved in &pages {
            self.held(saved.page)?;
        }
        for saved in pages {
            let known = self.copies.kept.get(&saved.page);
            // Copies of a later owner have higher versions, and the batches of one owner arrive in
            // order.
            if known.is_none_or(|(_, known)| known.version <= saved.version) {
                self.copies.kept.insert(saved.page, (batch, saved));
            }
        }
        self.post(from, Body::Kept { batch });
        Ok(())
    }

    pub(super) fn handle_kept(
        &mut self,
        from: NodeId,
        batch: u64,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        if batch != self.copies.batch || !self.copies.unconfirmed.contains(from) {
            let page = PageId(0);
            return Err(ProtocolError::Unasked { from, page });
        }
        self.copies.unconfirmed = self.copies.unconfirmed.without(from);
        if self.copies.unconfirmed.is_empty() {
            self.send_ready();
            self.copy(memory);
        }
        Ok(())
    }
}
