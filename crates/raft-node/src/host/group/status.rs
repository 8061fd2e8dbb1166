//! What a replica shows to its operator: status, metrics and log lines.

use std::collections::BTreeMap;
use std::{fmt, mem};

use raft_log::Index;

use super::Group;
use crate::host::{Output, Shared};
use crate::{Follower, Leadership, NodeId, Status};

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

    pub(in crate::host) fn update_metrics(&mut self) {
        let (raft, metrics) = (self.driver.raft(), &self.metrics.replica);
        let commit_lag = raft.log().last().index.saturating_sub(raft.commit());
        let applied = self.applier.state.applied.index.max(self.snapshot_index());
        metrics.is_leader.set(u8::from(self.driver.is_leader()));
        metrics.has_leader.set(u8::from(raft.leader().is_some()));
        metrics.commit_lag.set(commit_lag as f64);
        metrics
            .apply_lag
            .set(raft.commit().saturating_sub(applied) as f64);
        self.metrics.set_health(Some(self.health()));
        self.metrics.set_follower_lags(&self.follower_lags());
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
        Status {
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
