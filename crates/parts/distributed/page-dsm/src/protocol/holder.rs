//! The requester's and the owner's side of the protocol.

use super::manager::DirectoryEntry;
use super::message::{Body, Grant};
use super::node::{Memory, Node, PendingRequest};
use crate::rules::Rules;
use crate::{Access, NodeId, NodeSet, PageId, ProtocolError, Time};

impl<P> Node<P> {
    pub(super) fn send_request(&mut self, page: PageId, write: bool) {
        let me = self.me;
        let Ok(state) = self.page_state_mut(page) else {
            return;
        };
        state.pending = Some(PendingRequest {
            write,
            grant: None,
            has_implicit_confirm: false,
            invalidated: NodeSet::EMPTY,
        });
        let (manager, since) = state.manager;
        let request = Body::Request {
            page,
            write,
            origin: me,
            since,
        };
        self.send(manager, request);
    }

    /// Handles the manager's request to send a page to the node `to`.
    pub(super) fn handle_fetch(
        &mut self,
        now: Time,
        from: NodeId,
        to: NodeId,
        grant: Grant,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        self.check_node(to)?;
        let page = grant.page;
        let state = self.page_state_mut(page)?;
        if state.access == Access::None {
            return Err(ProtocolError::NotHere { from, page });
        }
        // Defer the request until the hold time ends, so that contended pages do not thrash.
        if now < state.hold_until {
            let hold_until = state.hold_until;
            self.deferred
                .push((hold_until, from, Body::Fetch { to, grant }));
            return Ok(());
        }
        // Revoke write access before copying the contents. In the opposite order, a write between
        // the two steps would be lost.
        if grant.write {
            state.access = Access::None;
            state.owns = false;
            state.taker = Some(to);
            memory.allow(page, Access::None);
            self.learn_manager(page, to, grant.version);
        } else if state.access == Access::Write {
            state.access = Access::Read;
            memory.allow(page, Access::Read);
        }
        let contents = memory.load(page);
        self.replicate_and_send(to, grant, contents, memory);
        self.confirm_implicitly(to, page);
        self.serve(page);
        Ok(())
    }

    pub(super) fn handle_invalidate(
        &mut self,
        now: Time,
        from: NodeId,
        (page, writer, version): (PageId, NodeId, u64),
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        self.check_node(writer)?;
        let state = self.page_state_mut(page)?;
        if state.access == Access::None {
            return Err(ProtocolError::NotHere { from, page });
        }
        if now < state.hold_until {
            let later = Body::Invalidate {
                page,
                writer,
                version,
            };
            let hold_until = state.hold_until;
            self.deferred.push((hold_until, from, later));
            return Ok(());
        }
        state.access = Access::None;
        state.owns = false;
        state.taker = Some(writer);
        memory.allow(page, Access::None);
        self.learn_manager(page, writer, version);
        self.send(writer, Body::Gone { page });
        self.confirm_implicitly(writer, page);
        self.serve(page);
        Ok(())
    }

    /// Handles a grant, which includes the contents unless this node has a valid copy.
    pub(super) fn handle_grant(
        &mut self,
        now: Time,
        from: NodeId,
        grant: Grant,
        contents: Option<P>,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        self.check_node(grant.manager)?;
        let (me, page) = (self.me, grant.page);
        let has_implicit_confirm = self.has_implicit_confirm(from, me, &grant);
        let state = self.page_state_mut(page)?;
        let unsolicited = ProtocolError::Unasked { from, page };
        let pending = state.pending.as_mut().ok_or(unsolicited)?;
        if pending.write != grant.write || pending.grant.is_some() {
            return Err(unsolicited);
        }
        // The grant must include the contents if and only if this node has no valid copy.
        if contents.is_some() != (state.access == Access::None) {
            return Err(unsolicited);
        }
        pending.grant = Some(grant);
        pending.has_implicit_confirm = has_implicit_confirm;
        let has_contents = contents.is_some();
        if let Some(contents) = contents {
            memory.store(page, contents);
            // A write grant carries the version that this node is going to create. Until all other
            // copies are invalidated, this node holds only a copy of the previous version.
            state.version = grant.version.saturating_sub(u64::from(grant.write));
            state.taker = Some(me);
        }
        if has_contents {
            self.count_received(from, grant.write);
        }
        self.try_complete_request(now, page, memory);
        Ok(())
    }

    pub(super) fn handle_invalidate_ack(
        &mut self,
        now: Time,
        from: NodeId,
        page: PageId,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        let rules = self.config.rules();
        let pending = self.page_state_mut(page)?.pending.as_mut();
        let write = pending.filter(|pending| pending.write);
        if !rules.accepts_acknowledgement(write.as_ref().map(|write| write.invalidated), from) {
            return Err(ProtocolError::Unasked { from, page });
        }
        if let Some(write) = write {
            write.invalidated = write.invalidated.with(from);
        }
        self.try_complete_request(now, page, memory);
        Ok(())
    }

    /// Completes the pending request if its grant has arrived and, for a write, all other copies
    /// have been invalidated. Application threads can then access the page.
    fn try_complete_request(
        &mut self,
        now: Time,
        page: PageId,
        memory: &mut impl Memory<Page = P>,
    ) {
        let (me, hold, is_dynamic) = (self.me, self.config.hold, self.config.is_dynamic());
        let is_replicated = self.is_replicated();
        let rules = self.config.rules();
        let Ok(state) = self.page_state_mut(page) else {
            return;
        };
        let Some(PendingRequest {
            grant: Some(grant),
            has_implicit_confirm,
            invalidated,
            ..
        }) = state.pending
        else {
            return;
        };
        if !rules.may_write(invalidated, grant.copies) {
            return;
        }
        state.pending = None;
        state.taker = None;
        state.version = grant.version;
        state.hold_until = now.saturating_add(hold);
        state.access = if grant.write {
            Access::Write
        } else {
            Access::Read
        };
        state.owns |= grant.write;
        state.is_dirty |= is_replicated && grant.write;
        let needs_ownership = state.is_offered && !state.owns;
        state.is_offered = false;
        memory.allow(page, state.access);
        // With dynamic managers, the writer becomes the manager, and has no one to confirm to.
        if grant.write && is_dynamic {
            let entry = DirectoryEntry::new(me, NodeSet::EMPTY.with(me), grant.version);
            self.learn_manager(page, me, grant.version);
            self.become_manager(page, entry);
        } else {
            self.learn_manager(page, grant.manager, grant.version);
            if !has_implicit_confirm {
                self.send(grant.manager, Body::Confirm { page });
            }
        }
        if needs_ownership {
            self.send_request(page, true);
        } else if self.is_leaving() {
            self.offer(page);
        }
    }
}
