//! Recovery from node failures: the managers rebuild their directories from the survivors' reports.
//!
//! When a node learns of a failure, it drops all requests in progress and reports its page states
//! to the managers. Every message carries the set of failed nodes known to its sender. As a result,
//! a message sent before the sender's report is never processed after the receiver's report, or
//! vice versa. The reports therefore form a consistent cut, in which every accessible copy of a
//! page is current.

use std::collections::BTreeMap;

use super::manager::DirectoryEntry;
use super::message::{Body, Report};
use super::node::{Memory, Node};
use crate::rules::Rules;
use crate::{Access, NodeId, NodeSet, PageId, ProtocolError};

/// The outcome of recovery for one page.
#[derive(Debug)]
enum RecoveredPage {
    Owned,
    /// The page has no owner, but the given node has its current contents.
    Copy(NodeId, u64),
    Lost,
}

impl<P> Node<P> {
    pub(super) fn start_recovery(&mut self, nodes: NodeSet) {
        self.failed = self.failed.union(nodes);
        self.departure.reset_after_loss();
        self.copies.reset_after_loss();
        self.directory.clear();
        self.early_requests.clear();
        self.deferred.clear();
        self.reports.clear();
        self.loopback.clear();
        self.pending_lost_pages.clear();
        self.recovered_managers = NodeSet::EMPTY;
        self.unacknowledged = NodeSet::EMPTY;
        self.is_rebuilding = true;
        self.send_reports();
        // The managers have dropped their queues, so repeat the pending requests.
        for page in (0..self.config.pages).map(PageId) {
            let pending = self
                .page_state(page)
                .ok()
                .and_then(|state| state.pending.as_ref());
            if let Some(write) = pending.map(|pending| pending.write) {
                self.send_request(page, write);
            }
        }
        if self.is_leaving() {
            self.offer_all();
        }
    }

    fn send_reports(&mut self) {
        let mut reports: BTreeMap<NodeId, Vec<Report>> = BTreeMap::new();
        for node in self.other_live_nodes().with(self.me).iter() {
            reports.insert(node, Vec::new());
        }
        let is_replicated = self.is_replicated();
        for page in (0..self.config.pages).map(PageId) {
            let home = self.config.home(page, self.failed);
            let replica = self
                .page_state(page)
                .ok()
                .filter(|state| state.access == Access::None);
            let replica =
                replica.and_then(|state| self.copies.replica_newer_than(page, state.version));
            let Ok(state) = self.page_state_mut(page) else {
                continue;
            };
            state.manager = (home, 0);
            // The failed nodes may have held this page's replicas, so replicate it again.
            state.is_dirty |= is_replicated && state.owns;
            reports.entry(home).or_default().push(Report {
                page,
                version: replica.map_or(state.version, |(version, _)| version),
                access: state.access,
                owns: state.owns,
                taker: state.taker,
                batch: replica.map(|(_, batch)| batch),
            });
        }
        for (home, reports) in reports {
            self.send(home, Body::Report(reports));
        }
    }

    pub(super) fn handle_report(
        &mut self,
        from: NodeId,
        reports: Vec<Report>,
    ) -> Result<(), ProtocolError> {
        let mut last = None;
        for report in &reports {
            let page = report.page;
            self.page_state(page)?;
            if last >= Some(page) {
                return Err(ProtocolError::Twice { from, page });
            }
            if self.config.home(page, self.failed) != self.me {
                return Err(ProtocolError::Unasked { from, page });
            }
            last = Some(page);
        }
        if !self.is_rebuilding || self.reports.contains_key(&from) {
            let page = last.unwrap_or(PageId(0));
            return Err(ProtocolError::Twice { from, page });
        }
        self.reports.insert(from, reports);
        if self.reports.len() == self.other_live_nodes().len() + 1 {
            self.rebuild_directory();
        }
        Ok(())
    }

    fn rebuild_directory(&mut self) {
        self.is_rebuilding = false;
        let mut found: BTreeMap<PageId, Vec<(NodeId, Report)>> = BTreeMap::new();
        for (node, reports) in std::mem::take(&mut self.reports) {
            for report in reports {
                found.entry(report.page).or_default().push((node, report));
            }
        }
        self.unacknowledged = self.other_live_nodes().with(self.me);
        let mut lost = Vec::new();
        let mut restored: BTreeMap<NodeId, Vec<(PageId, u64)>> = BTreeMap::new();
        for (page, reports) in found {
            match self.rebuild_page(page, &reports) {
                RecoveredPage::Owned => {}
                RecoveredPage::Copy(node, version) => {
                    restored.entry(node).or_default().push((page, version));
                }
                RecoveredPage::Lost => lost.push(page),
            }
        }
        for node in self.other_live_nodes().with(self.me).iter() {
            let verdict = Body::Verdict {
                lost: lost.clone(),
                restored: restored.remove(&node).unwrap_or_default(),
            };
            self.send(node, verdict);
        }
    }

    fn rebuild_page(&mut self, page: PageId, reports: &[(NodeId, Report)]) -> RecoveredPage {
        let version = reports.iter().map(|(_, report)| report.version).max();
        let version = version.unwrap_or(0);
        let valid = reports
            .iter()
            .filter(|(_, report)| report.access != Access::None);
        let copies: NodeSet = valid.clone().map(|&(node, _)| node).collect();
        let owner = valid.clone().find(|(_, report)| report.owns);
        if let Some(&(owner, _)) = owner {
            self.become_manager(page, DirectoryEntry::new(owner, copies, version));
            return RecoveredPage::Owned;
        }
        let reader = valid.clone().next().map(|&(node, _)| node);
        // The page has no owner, so choose one. Prefer a node with a readable copy, then the sender
        // of a copy whose transfer never completed, and then the node with the latest replica.
        let last = || {
            self.holder_of_undelivered_page(version, reports)
                .or_else(|| self.latest_copy(reports))
        };
        let Some(owner) = reader.or_else(last) else {
            return RecoveredPage::Lost;
        };
        self.become_manager(
            page,
            DirectoryEntry::new(owner, copies.with(owner), version),
        );
        RecoveredPage::Copy(owner, version)
    }

    /// Returns the node with the most recent copy, provided that the number of failed nodes is
    /// below the replication factor. Among copies of the same version, a node's own page is
    /// preferred, because it is at least as recent as any replica.
    fn latest_copy(&self, reports: &[(NodeId, Report)]) -> Option<NodeId> {
        // Count nodes that left gracefully as failures too, because they do not transfer their
        // replicas. An owner replicates again only before it next sends a page, so all surviving
        // copies may be outdated.
        let is_enough = self.failed.len() < usize::from(self.config.copies);
        let recency =
            |(_, report): &&(NodeId, Report)| (report.version, report.batch.unwrap_or(u64::MAX));
        let last = reports.iter().filter(|_| is_enough).max_by_key(recency);
        last.map(|&(node, _)| node)
    }

    /// Returns the previous holder of a page whose transfer to a live writer never completed.
    fn holder_of_undelivered_page(
        &self,
        version: u64,
        reports: &[(NodeId, Report)],
    ) -> Option<NodeId> {
        let is_undelivered = |report: &Report| {
            if report.batch.is_some() {
                return false;
            }
            let Some(taker) = report.taker else {
                return false;
            };
            let rules = self.config.rules();
            rules.is_relinquished_copy_current(taker, self.failed)
        };
        let mut last = reports
            .iter()
            .filter(|(_, report)| report.version == version);
        last.find(|(_, report)| is_undelivered(report))
            .map(|&(node, _)| node)
    }

    /// Handles a `Verdict`, which carries one manager's recovery result. Pages are marked as lost
    /// only once the results of all managers have arrived.
    pub(super) fn handle_recovery_result(
        &mut self,
        from: NodeId,
        lost: Vec<PageId>,
        restored: Vec<(PageId, u64)>,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        for &page in &lost {
            if self.page_state(page)?.access != Access::None {
                return Err(ProtocolError::Unasked { from, page });
            }
        }
        for &(page, version) in &restored {
            if self.page_state(page)?.version > version {
                return Err(ProtocolError::NotHere { from, page });
            }
        }
        for state in self
            .pages
            .iter_mut()
            .filter(|state| state.manager == (from, 0))
        {
            state.taker = None;
        }
        for (page, version) in restored {
            self.restore(page, version, memory);
        }
        self.send(from, Body::Heard);
        self.recovered_managers = self.recovered_managers.with(from);
        self.pending_lost_pages.extend(lost);
        if self.is_recovered() {
            for page in std::mem::take(&mut self.pending_lost_pages) {
                self.mark_lost(page, memory);
            }
        }
        Ok(())
    }

    /// Handles an acknowledgement of the recovery result, and resumes serving requests after the
    /// last one.
    pub(super) fn handle_recovery_ack(&mut self, from: NodeId) -> Result<(), ProtocolError> {
        if !self.unacknowledged.contains(from) {
            let page = PageId(0);
            return Err(ProtocolError::Unasked { from, page });
        }
        self.unacknowledged = self.unacknowledged.without(from);
        if self.unacknowledged.is_empty() {
            let pages: Vec<PageId> = self.directory.keys().copied().collect();
            pages.into_iter().for_each(|page| self.serve(page));
        }
        Ok(())
    }

    fn restore(&mut self, page: PageId, version: u64, memory: &mut impl Memory<Page = P>) {
        let is_replicated = self.is_replicated();
        let known = self
            .page_state(page)
            .map_or((Access::None, 0), |state| (state.access, state.version));
        if known.0 == Access::None
            && self.copies.replica_newer_than(page, known.1).is_some()
            && let Some(contents) = self.copies.take(page)
        {
            memory.store(page, contents);
        }
        let Ok(state) = self.page_state_mut(page) else {
            return;
        };
        state.owns = true;
        state.is_dirty = is_replicated;
        state.version = version;
        state.taker = None;
        if state.access == Access::None {
            state.access = Access::Read;
            memory.allow(page, Access::Read);
        }
        if self.is_leaving() {
            self.offer(page);
        }
    }

    fn mark_lost(&mut self, page: PageId, memory: &mut impl Memory<Page = P>) {
        if let Ok(state) = self.page_state_mut(page) {
            state.pending = None;
            state.owns = false;
        }
        self.early_requests.retain(|request| request.page != page);
        self.lost_pages.insert(page);
        memory.lose(page);
    }

    /// Returns whether every manager has reported the pages lost in the last node failure.
    #[must_use]
    pub fn is_recovered(&self) -> bool {
        self.failed.is_empty()
            || self
                .recovered_managers
                .includes(self.other_live_nodes().with(self.me))
    }
}
