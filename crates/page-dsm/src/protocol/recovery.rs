//! Recovery from a loss: every node reports its state, and each page gets a manager that knows the
//! result.
//!
//! A node that learns of a loss drops all requests in progress and reports. Messages name the lost
//! nodes known to their sender, so that none crosses from before a report to after it or back, and
//! all reports together are a consistent cut. In such a cut every copy that threads may use is
//! current.

use std::collections::BTreeMap;

use super::manager::Entry;
use super::message::{Body, Report};
use super::node::{Memory, Node};
use crate::config::Mutation;
use crate::{Access, NodeId, NodeSet, PageId, ProtocolError};

/// The remaining state of a page.
#[derive(Debug)]
enum Found {
    Owned,
    /// There is no owner, but this node has the current contents.
    Copy(NodeId, u64),
    Nothing,
}

impl<P> Node<P> {
    pub(super) fn lose_nodes(&mut self, nodes: NodeSet) {
        self.gone = self.gone.union(nodes);
        self.departure.reset_after_loss();
        self.copies.reset_after_loss();
        self.directory.clear();
        self.early.clear();
        self.late.clear();
        self.reports.clear();
        self.to_self.clear();
        self.condemned.clear();
        self.verdicts = NodeSet::EMPTY;
        self.unacknowledged = NodeSet::EMPTY;
        self.is_rebuilding = true;
        self.report();
        for page in (0..self.config.pages).map(PageId) {
            let want = self.held(page).ok().and_then(|held| held.want.as_ref());
            if let Some(write) = want.map(|want| want.write) {
                self.ask(page, write);
            }
        }
        if self.is_leaving() {
            self.offer_all();
        }
    }

    fn report(&mut self) {
        let mut reports: BTreeMap<NodeId, Vec<Report>> = BTreeMap::new();
        for node in self.others().with(self.me).iter() {
            reports.insert(node, Vec::new());
        }
        let has_copies = self.has_copies();
        for page in (0..self.config.pages).map(PageId) {
            let home = self.config.home(page, self.gone);
            let kept = self
                .held(page)
                .ok()
                .filter(|held| held.access == Access::None);
            let kept = kept.and_then(|held| self.copies.later_than(page, held.version));
            let Ok(held) = self.held_mut(page) else {
                continue;
            };
            held.manager = (home, 0);
            // The nodes that stored this page's copies may be lost.
            held.is_new |= has_copies && held.owns;
            reports.entry(home).or_default().push(Report {
                page,
                version: kept.map_or(held.version, |(version, _)| version),
                access: held.access,
                owns: held.owns,
                taker: held.taker,
                batch: kept.map(|(_, batch)| batch),
            });
        }
        for (home, reports) in reports {
            self.post(home, Body::Report(reports));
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
            self.held(page)?;
            if last >= Some(page) {
                return Err(ProtocolError::Twice { from, page });
            }
            if self.config.home(page, self.gone) != self.me {
                return Err(ProtocolError::Unasked { from, page });
            }
            last = Some(page);
        }
        if !self.is_rebuilding || self.reports.contains_key(&from) {
            let page = last.unwrap_or(PageId(0));
            return Err(ProtocolError::Twice { from, page });
        }
        self.reports.insert(from, reports);
        if self.reports.len() == self.others().len() + 1 {
            self.rebuild();
        }
        Ok(())
    }

    fn rebuild(&mut self) {
        self.is_rebuilding = false;
        let mut found: BTreeMap<PageId, Vec<(NodeId, Report)>> = BTreeMap::new();
        for (node, reports) in std::mem::take(&mut self.reports) {
            for report in reports {
                found.entry(report.page).or_default().push((node, report));
            }
        }
        self.unacknowledged = self.others().with(self.me);
        let mut lost = Vec::new();
        let mut restored: BTreeMap<NodeId, Vec<(PageId, u64)>> = BTreeMap::new();
        for (page, reports) in found {
            match self.rebuild_page(page, &reports) {
                Found::Owned => {}
                Found::Copy(node, version) => {
                    restored.entry(node).or_default().push((page, version));
                }
                Found::Nothing => lost.push(page),
            }
        }
        for node in self.others().with(self.me).iter() {
            let verdict = Body::Verdict {
                lost: lost.clone(),
                restored: restored.remove(&node).unwrap_or_default(),
            };
            self.post(node, verdict);
        }
    }

    fn rebuild_page(&mut self, page: PageId, reports: &[(NodeId, Report)]) -> Found {
        let version = reports.iter().map(|(_, report)| report.version).max();
        let version = version.unwrap_or(0);
        let valid = reports
            .iter()
            .filter(|(_, report)| report.access != Access::None);
        let copies: NodeSet = valid.clone().map(|&(node, _)| node).collect();
        let owner = valid.clone().find(|(_, report)| report.owns);
        if let Some(&(owner, _)) = owner {
            self.manage(page, Entry::new(owner, copies, version));
            return Found::Owned;
        }
        let reader = valid.clone().next().map(|&(node, _)| node);
        let last = || {
            self.undelivered(version, reports)
                .or_else(|| self.latest_copy(reports))
        };
        let Some(owner) = reader.or_else(last) else {
            return Found::Nothing;
        };
        self.manage(page, Entry::new(owner, copies.with(owner), version));
        Found::Copy(owner, version)
    }

    /// The node with the latest copy, if fewer nodes are lost than there are copies. A node's own
    /// page is as recent as any copy of the same version.
    fn latest_copy(&self, reports: &[(NodeId, Report)]) -> Option<NodeId> {
        let is_enough = self.gone.len() < usize::from(self.config.copies);
        let age =
            |(_, report): &&(NodeId, Report)| (report.version, report.batch.unwrap_or(u64::MAX));
        let last = reports.iter().filter(|_| is_enough).max_by_key(age);
        last.map(|&(node, _)| node)
    }

    /// The node that last handed the page on, if the page never arrived. If the receiver is lost,
    /// it is unknown whether the page arrived.
    fn undelivered(&self, version: u64, reports: &[(NodeId, Report)]) -> Option<NodeId> {
        let is_undelivered = |report: &Report| {
            if report.batch.is_some() {
                return false;
            }
            let Some(taker) = report.taker else {
                return false;
            };
            if self.config.breaks(Mutation::TrustOldCopies) {
                return true;
            }
            !self.gone.contains(taker)
        };
        let mut last = reports
            .iter()
            .filter(|(_, report)| report.version == version);
        last.find(|(_, report)| is_undelivered(report))
            .map(|&(node, _)| node)
    }

    /// Processes a manager's report on its pages. Once all managers have reported, the lost pages
    /// are known.
    pub(super) fn handle_verdict(
        &mut self,
        from: NodeId,
        lost: Vec<PageId>,
        restored: Vec<(PageId, u64)>,
        memory: &mut impl Memory<Page = P>,
    ) -> Result<(), ProtocolError> {
        for &page in &lost {
            if self.held(page)?.access != Access::None {
                return Err(ProtocolError::Unasked { from, page });
            }
        }
        for &(page, version) in &restored {
            if self.held(page)?.version > version {
                return Err(ProtocolError::NotHere { from, page });
            }
        }
        for held in self
            .pages
            .iter_mut()
            .filter(|held| held.manager == (from, 0))
        {
            held.taker = None;
        }
        for (page, version) in restored {
            self.restore(page, version, memory);
        }
        self.post(from, Body::Heard);
        self.verdicts = self.verdicts.with(from);
        self.condemned.extend(lost);
        if self.is_recovered() {
            for page in std::mem::take(&mut self.condemned) {
                self.give_up(page, memory);
            }
        }
        Ok(())
    }

    /// Once all copies but the current ones are dropped on all nodes, a page can move again.
    pub(super) fn count_verdict_ack(&mut self, from: NodeId) -> Result<(), ProtocolError> {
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
        let has_copies = self.has_copies();
        let known = self
            .held(page)
            .map_or((Access::None, 0), |held| (held.access, held.version));
        if known.0 == Access::None
            && self.copies.later_than(page, known.1).is_some()
            && let Some(contents) = self.copies.take(page)
        {
            memory.store(page, contents);
        }
        let Ok(held) = self.held_mut(page) else {
            return;
        };
        held.owns = true;
        held.is_new = has_copies;
        held.version = version;
        held.taker = None;
        if held.access == Access::None {
            held.access = Access::Read;
            memory.allow(page, Access::Read);
        }
        if self.is_leaving() {
            self.offer(page);
        }
    }

    fn give_up(&mut self, page: PageId, memory: &mut impl Memory<Page = P>) {
        if let Ok(held) = self.held_mut(page) {
            held.want = None;
            held.owns = false;
        }
        self.early.retain(|ask| ask.page != page);
        self.lost_pages.insert(page);
        memory.lose(page);
    }

    /// Whether every manager has reported the pages lost in the last loss.
    #[must_use]
    pub fn is_recovered(&self) -> bool {
        self.gone.is_empty() || self.verdicts.includes(self.others().with(self.me))
    }
}
