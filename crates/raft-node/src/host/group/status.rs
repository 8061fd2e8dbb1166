//! What a replica shows to its operator: status, metrics and log lines.

use std::collections::BTreeMap;
use std::{fmt, mem};

use raft_log::Index;

use super::requests::Attempt;
use super::{Group, Origin};
use crate::host::{Output, Response, Shared};
use crate::{Error, Follower, Leadership, NodeId, Status, codec};

impl Group {
    pub(super) fn log_event(&self, shared: &Shared, event: fmt::Arguments<'_>) {
        log::info!("node {}, group {}: {event}", shared.config.id, self.id);
    }

    pub(super) fn announce_leadership(&mut self, shared: &mut Shared) {
        let (raft, is_active) = (
            self.driver.raft(),
            self.meta.removal.is_none() && !shared.is_stopping,
        );
        let leader = raft
            .leader()
            .filter(|id| is_active && (*id != raft.id() || self.is_ready_leader()));
        let term = raft.term();
        let leadership = Leadership { term, leader };
        if mem::replace(&mut self.leadership, leadership) == leadership {
            return;
        }
        shared.outputs.push(Output::Leadership(self.id, leadership));
        if let Some(leader) = leader
            && mem::replace(&mut self.logged_term, term) != term
        {
            shared.metrics.leader_changes_total.increment(1);
            self.log_event(shared, format_args!("node {leader} leads in term {term}"));
        }
    }

    /// Logs the membership if the entries after `before` and up to `applied` have changed it.
    pub(super) fn log_membership(&self, shared: &Shared, before: Index, applied: Index) {
        let log = self.driver.raft().log();
        if (before + 1..=applied).contains(&log.membership_index()) && !log.membership().is_joint()
        {
            let (voters, learners) = (&log.membership().voters, &log.membership().learners);
            self.log_event(
                shared,
                format_args!("the voters are {voters:?}, and the learners {learners:?}"),
            );
        }
    }

    fn follower_lags(&self) -> BTreeMap<NodeId, u64> {
        let (raft, last) = (self.driver.raft(), self.driver.raft().log().last().index);
        // A follower that has not answered this leader lacks at most the log and the snapshot.
        let lag = |matched: Index| match matched {
            0 => last - raft.log().base().index + 1,
            _ => last.saturating_sub(matched),
        };
        let followers = raft.progress();
        followers
            .map(|(node, it)| (node, lag(it.matched)))
            .collect()
    }

    pub(in crate::host) fn update_metrics(&mut self, shared: &Shared) {
        let (raft, metrics) = (self.driver.raft(), &self.metrics.replica);
        let commit_lag = raft.log().last().index.saturating_sub(raft.commit());
        let applied = self.applier.state.applied.index.max(self.snapshot_index());
        metrics.is_leader.set(u8::from(self.driver.is_leader()));
        metrics.has_leader.set(u8::from(raft.leader().is_some()));
        let members = raft.log().membership();
        let voters = members.voters.union(&members.outgoing);
        let unreachable = voters.clone().filter(|node| !shared.peers.is_up(**node));
        metrics.voters.set(voters.count() as f64);
        metrics.unreachable_voters.set(unreachable.count() as f64);
        metrics.term.set(raft.term() as f64);
        let refuses_writes = self.write_refusal(shared).is_some();
        metrics.refuses_writes.set(u8::from(refuses_writes));
        metrics.commit_lag.set(commit_lag as f64);
        metrics
            .apply_lag
            .set(raft.commit().saturating_sub(applied) as f64);
        self.metrics.set_health(Some(self.health()));
        let lags = self.follower_lags();
        self.metrics.follower_lags.set(&lags);
    }

    pub(in crate::host) fn clear_metrics(&mut self) {
        self.metrics.clear();
    }

    /// Answers a client's question for the status. The leader knows most, so it is asked if it can
    /// be.
    pub(super) fn attempt_status(&self, shared: &Shared, origin: Origin) -> Attempt {
        let leader = self.driver.raft().leader();
        let can_ask = |node| shared.peers.is_up(node);
        let is_forwarded = matches!(origin, Origin::Peer(..));
        if !self.driver.is_leader() && !is_forwarded && leader.is_some_and(can_ask) {
            return Attempt::Forward;
        }
        self.respond_with_status(shared)
    }

    pub(super) fn respond_with_status(&self, shared: &Shared) -> Attempt {
        let status = self.status(shared);
        let bytes = codec::with_cached(|it| codec::encode(it, &status)).map_err(Error::Failed);
        Attempt::Done(bytes.map(|bytes| Response::new(status.applied, bytes.into())))
    }

    pub(in crate::host) fn status(&self, shared: &Shared) -> Status {
        let (raft, state) = (self.driver.raft(), self.applier.state);
        let members = raft.log().membership();
        let followers = self.follower_lags().into_iter().map(|(node, lag)| {
            let report = self.reports.of(node);
            let (health, outage) = report.map(|it| (it.health, it.outage.clone())).unzip();
            let outage = outage.flatten();
            (
                node,
                Follower {
                    health,
                    outage,
                    lag,
                },
            )
        });
        let address = |node| Some((node, shared.peers.address(node)?.to_owned()));
        Status {
            node: shared.config.id,
            cluster_id: shared.peers.cluster_id().map(|id| id.random),
            addresses: self.members().into_iter().filter_map(address).collect(),
            write_refusal: self.write_refusal(shared),
            leadership: self.leadership,
            voters: &members.voters | &members.outgoing,
            learners: &members.learners - &members.outgoing,
            unreachable: self
                .members()
                .into_iter()
                .filter(|node| !shared.peers.is_up(*node))
                .collect(),
            commit: raft.commit().max(state.applied.index),
            applied: state.applied.index,
            snapshot: self.snapshot_index(),
            verified: self.meta.verified.map_or(0, |digest| digest.index),
            version: state.agreed.unwrap_or_default().version,
            outage: self.outage().map(str::to_owned),
            health: self.health(),
            followers: followers.collect(),
        }
    }
}
