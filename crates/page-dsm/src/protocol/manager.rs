//! The role of the manager: it grants a page to one node at a time, and to the next one after a
//! confirmation.

use std::collections::VecDeque;

use super::message::{Body, Grant};
use super::node::Node;
use crate::config::Mutation;
use crate::{NodeId, NodeSet, PageId, ProtocolError};

/// The manager's data on a page.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) owner: NodeId,
    /// Nodes with a valid copy, including the owner.
    pub(super) copies: NodeSet,
    pub(super) version: u64,
    /// The node that must confirm before another is served.
    pub(super) busy: Option<NodeId>,
    /// Whether the `busy` node's confirmation is implied once this node has sent all its messages.
    pub(super) is_implied: bool,
    pub(super) queue: VecDeque<PageRequest>,
}

/// A request for a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct PageRequest {
    pub(super) page: PageId,
    pub(super) write: bool,
    pub(super) origin: NodeId,
    pub(super) since: u64,
}

impl Entry {
    pub(super) fn new(owner: NodeId, copies: NodeSet, version: u64) -> Self {
        Self {
            owner,
            copies,
            version,
            busy: None,
            is_implied: false,
            queue: VecDeque::new(),
        }
    }
}

impl<P> Node<P> {
    pub(super) fn request(&mut self, ask: PageRequest) -> Result<(), ProtocolError> {
        self.check_node(ask.origin)?;
        let (manager, since) = self.held(ask.page)?.manager;
        if let Some(entry) = self.directory.get_mut(&ask.page) {
            if entry.queue.iter().any(|other| other.origin == ask.origin) {
                return Err(twice(ask));
            }
            entry.queue.push_back(ask);
            self.serve(ask.page);
        } else if manager == self.me || since < ask.since {
            // The sender knows that the page is granted to this node; it has not arrived yet.
            let is_same =
                |other: &PageRequest| other.page == ask.page && other.origin == ask.origin;
            if self.early.iter().any(is_same) {
                return Err(twice(ask));
            }
            self.early.push(ask);
        } else {
            // Each node refers to a later manager than the one before, so that a request never
            // travels in a circle.
            self.forward(ask, manager, since);
        }
        Ok(())
    }

    pub(super) fn confirm(&mut self, from: NodeId, page: PageId) -> Result<(), ProtocolError> {
        self.held(page)?;
        if self.config.breaks(Mutation::NoConfirmation) {
            return Ok(());
        }
        match self.directory.get_mut(&page) {
            Some(entry) if entry.busy == Some(from) => entry.busy = None,
            _ => return Err(ProtocolError::Unasked { from, page }),
        }
        self.serve(page);
        Ok(())
    }

    /// Becomes the manager of a page, and serves the waiting requests first.
    pub(super) fn manage(&mut self, page: PageId, mut entry: Entry) {
        let early = std::mem::take(&mut self.early);
        let (now, later): (Vec<_>, _) = early.into_iter().partition(|ask| ask.page == page);
        self.early = later;
        entry.queue.extend(now);
        self.directory.insert(page, entry);
        self.serve(page);
    }

    /// Serves the next request, unless one is in progress.
    pub(super) fn serve(&mut self, page: PageId) {
        if !self.unacknowledged.is_empty() {
            return;
        }
        while let Some(entry) = self.directory.get_mut(&page) {
            if entry.busy.is_some() {
                return;
            }
            let Some(ask) = entry.queue.pop_front() else {
                return;
            };
            if ask.write {
                self.serve_writer(ask);
            } else {
                self.serve_reader(ask);
            }
        }
    }

    fn serve_reader(&mut self, ask: PageRequest) {
        let manager = self.me;
        let Some(entry) = self.directory.get_mut(&ask.page) else {
            return;
        };
        let grant = Grant {
            page: ask.page,
            write: false,
            version: entry.version,
            copies: NodeSet::EMPTY,
            manager,
        };
        let (owner, has_copy) = (entry.owner, entry.copies.contains(ask.origin));
        entry.copies = entry.copies.with(ask.origin);
        entry.busy = Some(ask.origin);
        if self.config.breaks(Mutation::NoConfirmation) {
            entry.busy = None;
        }
        self.hand_over(owner, ask.origin, grant, has_copy);
    }

    fn serve_writer(&mut self, ask: PageRequest) {
        let manager = self.me;
        let Some(entry) = self.directory.get_mut(&ask.page) else {
            return;
        };
        let (page, writer, owner) = (ask.page, ask.origin, entry.owner);
        entry.version = entry.version.saturating_add(1);
        let version = entry.version;
        let has_copy = entry.copies.contains(writer);
        let mut others = entry.copies.without(writer);
        if !has_copy {
            // The owner's copy is handed over with the page itself.
            others = others.without(owner);
        }
        entry.owner = writer;
        entry.copies = NodeSet::EMPTY.with(writer);
        entry.busy = Some(writer);
        if self.config.breaks(Mutation::NoConfirmation) {
            entry.busy = None;
        }
        if self.config.is_dynamic() {
            self.transfer_manager(page, writer, version);
        }
        for copy in others.iter() {
            self.post(
                copy,
                Body::Invalidate {
                    page,
                    writer,
                    version,
                },
            );
        }
        let grant = Grant {
            page,
            write: true,
            version,
            copies: others,
            manager,
        };
        self.hand_over(owner, writer, grant, has_copy);
    }

    fn hand_over(&mut self, owner: NodeId, to: NodeId, grant: Grant, has_copy: bool) {
        let source = if has_copy { self.me } else { owner };
        let is_implied = self.is_implied(source, to, &grant);
        if let Some(entry) = self.directory.get_mut(&grant.page) {
            entry.is_implied = is_implied;
        }
        if has_copy {
            let contents = None;
            self.post(to, Body::Give { grant, contents });
            if grant.copies.is_empty() {
                self.imply(to, grant.page);
            }
        } else {
            self.post(owner, Body::Fetch { to, grant });
        }
    }

    /// Whether the receiver of this right has it before any later message of the manager, because
    /// the manager sends everything that it needs. If copies must be stored first, a page is sent
    /// later than the manager assumes.
    pub(super) fn is_implied(&self, from: NodeId, to: NodeId, grant: &Grant) -> bool {
        let manager = grant.manager;
        let is_alone = NodeSet::EMPTY.with(manager).includes(grant.copies);
        self.is_ordered && !self.has_copies() && from == manager && to != manager && is_alone
    }

    /// This node has sent the last message that another needs for a right. If it manages the page,
    /// and no confirmation is expected, it can serve the next request.
    pub(super) fn imply(&mut self, to: NodeId, page: PageId) {
        if let Some(entry) = self.directory.get_mut(&page)
            && entry.is_implied
            && entry.busy == Some(to)
        {
            entry.busy = None;
        }
    }

    /// Makes the next writer the manager of the page, and passes the waiting requests on.
    fn transfer_manager(&mut self, page: PageId, writer: NodeId, version: u64) {
        self.learn_manager(page, writer, version);
        let waiting = self.directory.remove(&page).map(|entry| entry.queue);
        for ask in waiting.into_iter().flatten() {
            self.forward(ask, writer, version);
        }
    }

    fn forward(&mut self, ask: PageRequest, to: NodeId, since: u64) {
        let PageRequest {
            page,
            write,
            origin,
            ..
        } = ask;
        self.post(
            to,
            Body::Request {
                page,
                write,
                origin,
                since,
            },
        );
    }

    /// Records a manager that is later than the known one.
    pub(super) fn learn_manager(&mut self, page: PageId, manager: NodeId, version: u64) {
        if !self.config.is_dynamic() {
            return;
        }
        if let Ok(held) = self.held_mut(page)
            && held.manager.1 < version
        {
            held.manager = (manager, version);
        }
    }
}

fn twice(ask: PageRequest) -> ProtocolError {
    ProtocolError::Twice {
        from: ask.origin,
        page: ask.page,
    }
}
