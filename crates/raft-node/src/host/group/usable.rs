//! Finds out which members have a usable state, before a membership change relies on them.
//!
//! An acknowledged log proves nothing about the state machine. The evidence is a digest that the
//! member has taken since the change began, and that equals the leader's.

use raft_log::{Index, Membership};

use super::Group;
use super::requests::Pending;
use crate::host::Shared;
use crate::host::message::GroupMessage;
use crate::{Health, NodeId};

impl Group {
    /// Returns why `node` cannot be relied on yet, if it cannot.
    pub(super) fn reason_to_distrust(
        &mut self,
        shared: &mut Shared,
        node: NodeId,
        request: &mut Pending,
    ) -> Option<String> {
        let first = self.evidence_index(request);
        // The node may have copied a wrong state of the leader, so hear the other voters first.
        let is_verified = self.meta.verified.is_some_and(|it| it.index >= first);
        let voters = &self.driver.raft().log().membership().voters;
        let silent = voters.iter().copied().find(|voter| {
            !is_verified
                && !self.is_usable(shared, *voter, first)
                && self.may_answer(shared, *voter)
        });
        let awaited = match self.is_usable(shared, node, first) {
            true => silent?,
            false => node,
        };
        self.await_evidence(shared, &[awaited], request);
        Some(self.describe_member(awaited, "has not shown a usable state"))
    }

    /// Returns why the change to `target` must wait, if it removes or demotes members. A quorum of
    /// the remaining voters must be usable. One is enough if no usable voter leaves.
    pub(super) fn reason_to_keep_members(
        &mut self,
        shared: &mut Shared,
        current: &Membership,
        target: &Membership,
        request: &mut Pending,
    ) -> Option<String> {
        let mut leaving_voters = current.voters.difference(&target.voters).peekable();
        if leaving_voters.peek().is_none() && current.members().is_subset(&target.members()) {
            return None;
        }
        let first = self.evidence_index(request);
        let is_usable = |node| self.is_usable(shared, node, first);
        let (usable, awaited): (Vec<_>, Vec<_>) =
            target.voters.iter().partition(|node| is_usable(**node));
        let is_harmless = leaving_voters.all(|node| !self.may_serve(shared, *node));
        if target.has_quorum(is_usable) || is_harmless && !usable.is_empty() {
            return None;
        }
        self.await_evidence(shared, &awaited, request);
        let causes = awaited
            .iter()
            .map(|node| self.describe_member(*node, "has not shown one"));
        Some(format!(
            "no quorum of the remaining voters has a usable state, so repair or replace those \
             first: {}",
            Vec::from_iter(causes).join("; ")
        ))
    }

    /// Says that `node` has a `problem`, with the cause that it has reported.
    pub(super) fn describe_member(&self, node: NodeId, problem: &str) -> String {
        let (health, outage) = match self.reports.of(node) {
            _ if node == self.driver.raft().id() => (self.health(), self.outage()),
            Some(report) => (report.health, report.outage.as_deref()),
            None => return format!("node {node} {problem}"),
        };
        match outage {
            Some(outage) => format!("node {node} {problem} ({outage})"),
            None => format!("node {node} {problem} (it is {health})"),
        }
    }

    /// The lowest index at which a digest is recent enough for `request`.
    fn evidence_index(&self, request: &mut Pending) -> Index {
        *request
            .evidence_index
            .get_or_insert_with(|| self.driver.raft().commit() + 1)
    }

    fn health_of(&self, node: NodeId) -> Option<Health> {
        match node == self.driver.raft().id() {
            true => Some(self.health()),
            false => self.reports.of(node).map(|it| it.health),
        }
    }

    fn may_serve(&self, shared: &Shared, node: NodeId) -> bool {
        shared.peers.is_up(node) && !self.health_of(node).is_some_and(Health::has_outage)
    }

    /// Whether `node` can be expected to take a digest soon.
    fn may_answer(&self, shared: &Shared, node: NodeId) -> bool {
        shared.peers.is_up(node) && self.health_of(node).is_none_or(|it| it == Health::Serving)
    }

    fn is_usable(&self, shared: &Shared, node: NodeId, first: Index) -> bool {
        // A failed leader takes no digests, but must be replaceable if it is the only voter.
        let has_evidence = match self.applier.failure {
            None => self.driver.is_serving() && self.driver.latest_agreement(node) >= Some(first),
            Some(_) => self
                .reports
                .of(node)
                .is_some_and(|it| it.applied >= first - 1),
        };
        has_evidence && self.may_answer(shared, node)
    }

    /// Asks for digests and reports, and keeps `request` open while `nodes` work towards them.
    fn await_evidence(&mut self, shared: &mut Shared, nodes: &[NodeId], request: &mut Pending) {
        let first = self.evidence_index(request);
        let own = self.driver.latest_digest().map(|it| it.index);
        let own = own.filter(|index| *index >= first);
        self.digests.is_wanted |= own.is_none();
        let mut steps = match own {
            None if self.driver.is_serving() => self.steps() + self.hashing_steps(shared),
            _ => 0,
        };
        for &node in nodes {
            self.send(shared, node, GroupMessage::AskReplica);
            match self.reports.of(node).filter(|it| !it.health.has_outage()) {
                Some(report) if Some(report.applied) < own => {
                    steps = steps.wrapping_add(report.steps);
                }
                // The node has skipped the digest's entry by loading a snapshot.
                Some(_) if own.is_some() => self.driver.request_digest(),
                _ => {}
            }
        }
        request.record_progress(steps, shared.now + shared.request_timeout);
    }
}
