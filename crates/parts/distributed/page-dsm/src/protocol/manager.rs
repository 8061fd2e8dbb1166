//! The manager's side of the protocol. A manager serves one request per page at a time, and waits
//! for the requester's confirmation before it serves the next.

use std::collections::VecDeque;

use super::message::{Body, Grant};
use super::node::Node;
use crate::rules::Rules;
use crate::{NodeId, NodeSet, PageId, ProtocolError};

/// The manager's directory entry for a page.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct DirectoryEntry {
    pub(super) owner: NodeId,
    /// Nodes with a valid copy, including the owner.
    pub(super) copies: NodeSet,
    pub(super) version: u64,
    /// The node whose request is being served. It must confirm before the next request is served.
    pub(super) in_progress: Option<NodeId>,
    /// Whether the request of the `in_progress` node needs no `Confirm`. It then counts as
    /// confirmed as soon as this node has sent all its messages for the request.
    pub(super) has_implicit_confirm: bool,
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

impl DirectoryEntry {
    pub(super) fn new(owner: NodeId, copies: NodeSet, version: u64) -> Self {
        Self {
            owner,
            copies,
            version,
            in_progress: None,
            has_implicit_confirm: false,
            queue: VecDeque::new(),
        }
    }
}

impl<P> Node<P> {
    pub(super) fn handle_request(&mut self, request: PageRequest) -> Result<(), ProtocolError> {
        self.check_node(request.origin)?;
        let (manager, since) = self.page_state(request.page)?.manager;
        if let Some(entry) = self.directory.get_mut(&request.page) {
            if entry
                .queue
                .iter()
                .any(|other| other.origin == request.origin)
            {
                return Err(duplicate_request(request));
            }
            entry.queue.push_back(request);
            self.serve(request.page);
        } else if manager == self.me || since < request.since {
            // This node is about to become the manager, so queue the request until then.
            let is_same =
                |other: &PageRequest| other.page == request.page && other.origin == request.origin;
            if self.early_requests.iter().any(is_same) {
                return Err(duplicate_request(request));
            }
            self.early_requests.push(request);
        } else {
            // Each hop leads to a more recent manager, so forwarding cannot loop.
            self.forward(request, manager, since);
        }
        Ok(())
    }

    pub(super) fn handle_confirm(
        &mut self,
        from: NodeId,
        page: PageId,
    ) -> Result<(), ProtocolError> {
        self.page_state(page)?;
        let rules = self.config.rules();
        match self.directory.get_mut(&page) {
            Some(entry) if rules.accepts_confirmation(entry.in_progress, from) => {
                entry.in_progress = None;
            }
            _ => return Err(ProtocolError::Unasked { from, page }),
        }
        self.serve(page);
        Ok(())
    }

    /// Becomes the manager of a page, and serves the waiting requests first.
    pub(super) fn become_manager(&mut self, page: PageId, mut entry: DirectoryEntry) {
        let early_requests = std::mem::take(&mut self.early_requests);
        let (now, later): (Vec<_>, _) = early_requests
            .into_iter()
            .partition(|request| request.page == page);
        self.early_requests = later;
        entry.queue.extend(now);
        self.directory.insert(page, entry);
        self.serve(page);
    }

    /// Serves the next queued request for `page`, unless another request for the page is in
    /// progress.
    pub(super) fn serve(&mut self, page: PageId) {
        // After a failure, no page moves until every node has acknowledged the recovery result.
        if !self.unacknowledged.is_empty() {
            return;
        }
        while let Some(entry) = self.directory.get_mut(&page) {
            if entry.in_progress.is_some() {
                return;
            }
            let Some(request) = entry.queue.pop_front() else {
                return;
            };
            if request.write {
                self.serve_writer(request);
            } else {
                self.serve_reader(request);
            }
        }
    }

    fn serve_reader(&mut self, request: PageRequest) {
        let manager = self.me;
        let Some(entry) = self.directory.get_mut(&request.page) else {
            return;
        };
        let grant = Grant {
            page: request.page,
            write: false,
            version: entry.version,
            copies: NodeSet::EMPTY,
            manager,
        };
        let (owner, has_copy) = (entry.owner, entry.copies.contains(request.origin));
        entry.copies = entry.copies.with(request.origin);
        entry.in_progress = self.config.rules().confirmation_to_await(request.origin);
        self.send_grant(owner, request.origin, grant, has_copy);
    }

    fn serve_writer(&mut self, request: PageRequest) {
        let manager = self.me;
        let Some(entry) = self.directory.get_mut(&request.page) else {
            return;
        };
        let (page, writer, owner) = (request.page, request.origin, entry.owner);
        entry.version = entry.version.saturating_add(1);
        let version = entry.version;
        let has_copy = entry.copies.contains(writer);
        let mut others = entry.copies.without(writer);
        if !has_copy {
            // `Fetch` already revokes the owner's copy, so it needs no `Invalidate`.
            others = others.without(owner);
        }
        entry.owner = writer;
        entry.copies = NodeSet::EMPTY.with(writer);
        entry.in_progress = self.config.rules().confirmation_to_await(writer);
        if self.config.is_dynamic() {
            self.transfer_manager(page, writer, version);
        }
        for copy in others.iter() {
            self.send(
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
        self.send_grant(owner, writer, grant, has_copy);
    }

    fn send_grant(&mut self, owner: NodeId, to: NodeId, grant: Grant, has_copy: bool) {
        let source = if has_copy { self.me } else { owner };
        let has_implicit_confirm = self.has_implicit_confirm(source, to, &grant);
        if let Some(entry) = self.directory.get_mut(&grant.page) {
            entry.has_implicit_confirm = has_implicit_confirm;
        }
        if has_copy {
            let contents = None;
            self.send(to, Body::Give { grant, contents });
            if grant.copies.is_empty() {
                self.confirm_implicitly(to, grant.page);
            }
        } else {
            self.send(owner, Body::Fetch { to, grant });
        }
    }

    /// Returns whether the requester can omit its `Confirm`.
    ///
    /// This is safe on FIFO channels if the manager itself sends everything that the requester
    /// waits for, because the manager's later messages cannot overtake the grant. It is not safe
    /// with replication, which delays grants.
    pub(super) fn has_implicit_confirm(&self, from: NodeId, to: NodeId, grant: &Grant) -> bool {
        let manager = grant.manager;
        let has_no_other_copies = NodeSet::EMPTY.with(manager).includes(grant.copies);
        self.is_ordered
            && !self.is_replicated()
            && from == manager
            && to != manager
            && has_no_other_copies
    }

    /// Completes the current request for a page that this node manages, if it needs no `Confirm`.
    pub(super) fn confirm_implicitly(&mut self, to: NodeId, page: PageId) {
        if let Some(entry) = self.directory.get_mut(&page)
            && entry.has_implicit_confirm
            && entry.in_progress == Some(to)
        {
            entry.in_progress = None;
        }
    }

    /// Makes the next writer the manager of the page, and passes the waiting requests on.
    fn transfer_manager(&mut self, page: PageId, writer: NodeId, version: u64) {
        self.learn_manager(page, writer, version);
        let waiting = self.directory.remove(&page).map(|entry| entry.queue);
        for request in waiting.into_iter().flatten() {
            self.forward(request, writer, version);
        }
    }

    fn forward(&mut self, request: PageRequest, to: NodeId, since: u64) {
        let PageRequest {
            page,
            write,
            origin,
            ..
        } = request;
        self.send(
            to,
            Body::Request {
                page,
                write,
                origin,
                since,
            },
        );
    }

    /// Records `manager` as the page's manager if `version` is newer than this node's current
    /// information.
    pub(super) fn learn_manager(&mut self, page: PageId, manager: NodeId, version: u64) {
        if !self.config.is_dynamic() {
            return;
        }
        if let Ok(state) = self.page_state_mut(page)
            && state.manager.1 < version
        {
            state.manager = (manager, version);
        }
    }
}

fn duplicate_request(request: PageRequest) -> ProtocolError {
    ProtocolError::Twice {
        from: request.origin,
        page: request.page,
    }
}
