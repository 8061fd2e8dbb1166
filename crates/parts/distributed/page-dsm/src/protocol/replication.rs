//! Replication, so that a page survives the failure of its owner.
//!
//! A node replicates all its writes so far before any other node can observe one of them. To ensure
//! this, it sends a page only after its latest replication batch has been acknowledged. If the node
//! fails, the replicas therefore reflect its memory at a point after every write that other nodes
//! have seen.

use std::collections::BTreeMap;

use super::message::{Body, Grant};
use super::node::{Memory, Node, PageState};
use super::snapshot::SavedPage;
use crate::{Access, NodeId, NodeSet, PageId, ProtocolError};

/// The replicas stored for other nodes, and the grants that wait for replication.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Replication<P> {
    /// The latest copy of each page, and the batch that it came with.
    replicas: BTreeMap<PageId, (u64, SavedPage<P>)>,
    batch: u64,
    /// Nodes that have not confirmed the last batch.
    unconfirmed: NodeSet,
    /// Pages that are sent to other nodes once the batch is confirmed.
    ready: Vec<(NodeId, Grant, P)>,
    /// Pages that wait for the next batch.
    waiting: Vec<(NodeId, Grant, P)>,
}

impl<P> Default for Replication<P> {
    fn default() -> Self {
        Self {
            replicas: BTreeMap::new(),
            batch: 0,
            unconfirmed: NodeSet::EMPTY,
            ready: Vec::new(),
            waiting: Vec::new(),
        }
    }
}

impl<P> Replication<P> {
    pub(super) fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.waiting.is_empty()
    }

    /// Pages that are granted to other nodes and were not sent yet.
    pub(super) fn pending_pages(&self) -> impl Iterator<Item = PageId> {
        self.ready
            .iter()
            .chain(&self.waiting)
            .map(|(_, grant, _)| grant.page)
    }

    /// Drops the pending grants after a node failure; their requesters will ask again.
    pub(super) fn reset_after_loss(&mut self) {
        self.unconfirmed = NodeSet::EMPTY;
        self.ready.clear();
        self.waiting.clear();
    }

    /// Returns the version and batch number of the page's local replica, if the replica is newer
    /// than `version`.
    pub(super) fn replica_newer_than(&self, page: PageId, version: u64) -> Option<(u64, u64)> {
        let (batch, saved) = self.replicas.get(&page)?;
        (saved.version > version).then_some((saved.version, *batch))
    }

    pub(super) fn take(&mut self, page: PageId) -> Option<P> {
        self.replicas.remove(&page).map(|(_, saved)| saved.contents)
    }
}

impl PageState {
    /// Returns the protection to apply to the page. With replication, a clean page is
    /// write-protected so that the next write faults and marks it dirty.
    pub(super) fn effective_access(&self, is_replicated: bool) -> Access {
        if is_replicated && !self.is_dirty {
            self.access.min(Access::Read)
        } else {
            self.access
        }
    }
}

impl<P> Node<P> {
    pub(super) fn is_replicated(&self) -> bool {
        self.config.copies > 1
    }

    /// Sends a page, but only after this node's writes have been replicated.
    pub(super) fn replicate_and_send(
        &mut self,
        to: NodeId,
        grant: Grant,
        contents: P,
        memory: &mut impl Memory<Page = P>,
    ) {
        if self.is_replicated() {
            self.copies.waiting.push((to, grant, contents));
            self.replicate_next_batch(memory);
        } else {
            self.send_page(to, grant, contents);
        }
    }

    fn send_page(&mut self, to: NodeId, grant: Grant, contents: P) {
        self.count_sent(to, grant.write);
        let contents = Some(contents);
        self.send(to, Body::Give { grant, contents });
    }

    /// Replicates all dirty pages as a new batch, if grants are waiting and no batch is in flight.
    fn replicate_next_batch(&mut self, memory: &mut impl Memory<Page = P>) {
        if !self.copies.unconfirmed.is_empty() || self.copies.waiting.is_empty() {
            return;
        }
        self.copies.ready = std::mem::take(&mut self.copies.waiting);
        let pages: Vec<PageId> = (0..)
            .map(PageId)
            .zip(&mut self.pages)
            .filter_map(|(page, state)| std::mem::take(&mut state.is_dirty).then_some(page))
            .collect();
        let targets = self.replica_nodes();
        if pages.is_empty() || targets.is_empty() {
            return self.send_ready();
        }
        // Write-protect all pages before copying any of them, so that the batch is consistent.
        for &page in &pages {
            if self.is_writable(page) {
                memory.allow(page, Access::Read);
            }
        }
        self.copies.batch += 1;
        self.copies.unconfirmed = targets;
        let batch = self.copies.batch;
        for target in targets.iter() {
            let save = |&page: &PageId| SavedPage {
                page,
                version: self.page_state(page).map_or(0, |state| state.version),
                contents: memory.load(page),
            };
            let pages = pages.iter().map(save).collect();
            self.send(target, Body::Keep { batch, pages });
        }
    }

    fn send_ready(&mut self) {
        for (to, grant, contents) in std::mem::take(&mut self.copies.ready) {
            self.send_page(to, grant, contents);
        }
    }

    /// Returns the next `copies - 1` live nodes in ring order.
    fn replica_nodes(&self) -> NodeSet {
        let others = self.other_live_nodes();
        let after = others.iter().filter(|&node| node > self.me);
        let before = others.iter().filter(|&node| node < self.me);
        after
            .chain(before)
            .take(usize::from(self.config.copies) - 1)
            .collect()
    }

    pub(super) fn handle_replicate(
        &mut self,
        from: NodeId,
        batch: u64,
        pages: Vec<SavedPage<P>>,
    ) -> Result<(), ProtocolError> {
        for saved in &pages {
            self.page_state(saved.page)?;
        }
        for saved in pages {
            let known = self.copies.replicas.get(&saved.page);
            // Replace the stored replica unless it has a higher version. Equal versions come from
            // the same owner, whose batches arrive in order. A later owner always has a higher
            // version.
            if known.is_none_or(|(_, known)| known.version <= saved.version) {
                self.copies.replicas.insert(saved.page, (batch, saved));
            }
        }
        self.send(from, Body::Kept { batch });
        Ok(())
    }

    pub(super) fn handle_replicate_ack(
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
            self.replicate_next_batch(memory);
        }
        Ok(())
    }
}
