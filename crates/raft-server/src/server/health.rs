//! Exchanges digests and disk states with the leader, and takes an unfit server out of service.
//!
//! Such a server still votes and stores entries, because its log is intact.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use std::{fs, io, mem};

use anyhow::Result;
use raft_log::{Index, NodeId};

use super::Server;
use super::clients::ReplyHandle;
use crate::data_dir::write_durably;
use crate::digests::{Digest, Digests};
use crate::message::{Extension, HealthMessage};
use crate::program::Program;
use crate::protocol::Reply;

/// This file keeps a diverged server out of service across restarts.
const DIVERGED: &str = "diverged";
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attempts to transfer leadership, each of which pauses writes.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Health {
    digests: Digests,
    latest: Option<Digest>,
    pub(super) wants_digest: bool,
    has_diverged: bool,
    report_after: Duration,
    applied_at_report: Index,
    was_disk_low: bool,
    /// Followers whose latest report named a nearly full disk.
    low_disks: BTreeSet<NodeId>,
    transfer_after: Duration,
    last_successor: Option<NodeId>,
}

impl Health {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            has_diverged: dir.join(DIVERGED).exists(),
            ..Self::default()
        }
    }
}

/// Why a server serves no clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Outage {
    #[error(
        "this server's state differs from the cluster's, so it serves no clients: remove it, and \
         add it again with an empty data directory. Check that commands are deterministic, and \
         that changed behaviour has a new version"
    )]
    Diverged,
    #[error("this server cannot apply the log: upgrade it")]
    Outdated,
}

impl<P: Program> Server<P> {
    pub(super) fn outage(&self) -> Option<Outage> {
        match self.health.has_diverged {
            true => Some(Outage::Diverged),
            false => self.state.unsupported.map(|_| Outage::Outdated),
        }
    }

    pub(super) fn reply_outage(&mut self, reply_to: ReplyHandle) {
        match self.outage().filter(|_| self.log.is_leader()) {
            Some(outage) => self.reply(reply_to, Reply::Busy(outage.to_string())),
            None => self.reply_not_leader(reply_to),
        }
    }

    /// Reports to the leader, and requests a digest once the applied index has stopped moving.
    pub(super) fn exchange_health(&mut self) {
        let (now, is_disk_low) = (self.started.elapsed(), self.log.is_disk_low());
        let (health, applied) = (&mut self.health, self.state.store.applied().index);
        if now < health.report_after && is_disk_low == health.was_disk_low
            || !self.peers.admission.is_active()
        {
            return;
        }
        (health.report_after, health.was_disk_low) = (now + REPORT_INTERVAL, is_disk_low);
        let (digest, before) = (
            health.latest,
            mem::replace(&mut health.applied_at_report, applied),
        );
        health.wants_digest =
            before == applied && digest.map_or(0, |digest| digest.index) != applied;
        if let Some(leader) = self.log.raft.leader() {
            self.send_health(
                leader,
                HealthMessage::Report {
                    digest,
                    is_disk_low,
                },
            );
        }
    }

    fn send_health(&mut self, to: NodeId, message: HealthMessage) {
        if self.peers.releases.get(&to).is_some_and(Option::is_some) {
            self.send_extension(to, &Extension::Health(message));
        }
    }

    pub(super) fn record_own_digest(&mut self, digest: Digest) -> Result<()> {
        self.health.latest = Some(digest);
        self.health.digests.record(self.settings.id, digest);
        self.compare_digests(digest.index, None)
    }

    pub(super) fn handle_health(&mut self, from: NodeId, message: HealthMessage) -> Result<()> {
        if !self.peers.admission.is_active()
            || !self.log.is_member(from)
            || self.peers.partitioned.contains(&from)
        {
            return Ok(());
        }
        match message {
            HealthMessage::Report {
                digest,
                is_disk_low,
            } => {
                self.health.low_disks.remove(&from);
                self.health.low_disks.extend(is_disk_low.then_some(from));
                let Some(digest) = digest else {
                    return Ok(());
                };
                self.health.digests.record(from, digest);
                self.compare_digests(digest.index, None)?;
                let (all, has_diverged) = (
                    self.health.digests.at(digest.index),
                    self.health.has_diverged,
                );
                self.send_health(from, HealthMessage::Digests { all, has_diverged });
            }
            HealthMessage::Digests {
                mut all,
                has_diverged,
            } => {
                let Some(own) = all.remove(&self.settings.id) else {
                    return Ok(());
                };
                for (node, digest) in all {
                    self.health.digests.record(node, digest);
                }
                let leader = self
                    .log
                    .raft
                    .leader()
                    .filter(|leader| *leader == from && !has_diverged);
                self.compare_digests(own.index, leader)?;
            }
        }
        Ok(())
    }

    fn compare_digests(&mut self, index: Index, leader: Option<NodeId>) -> Result<()> {
        let (members, dir) = (self.log.raft.log().membership(), &self.settings.folder);
        let differs = self
            .health
            .digests
            .differs(self.settings.id, index, members, leader);
        if differs.is_none_or(|differs| differs == self.health.has_diverged) {
            return Ok(());
        }
        self.health.has_diverged ^= true;
        if self.health.has_diverged {
            self.report(&format!("at entry {index}, {}", Outage::Diverged));
            return write_durably(dir, DIVERGED, b"");
        }
        self.report(&format!(
            "at entry {index}, a quorum has this server's state; serving clients again"
        ));
        match fs::remove_file(dir.join(DIVERGED)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// A server whose nearly full disk keeps the leader from accepting writes.
    pub(super) fn full_server(&mut self) -> Option<NodeId> {
        if self.log.is_disk_low() {
            return Some(self.settings.id);
        }
        let (members, low) = (self.log.raft.log().membership(), &self.health.low_disks);
        let first = low.iter().find(|id| members.is_voter(**id))?;
        (!members.agreed(|id| !low.contains(&id))).then_some(*first)
    }

    /// If the leader cannot serve writes, transfers leadership to a voter that has disk space.
    pub(super) fn transfer_if_unfit(&mut self) {
        let (time, is_serving) = (self.started.elapsed(), self.outage().is_none());
        if !self.log.is_leader()
            || time < self.health.transfer_after
            || is_serving && !self.log.is_disk_low()
        {
            return;
        }
        let (health, raft) = (&mut self.health, &self.log.raft);
        health.transfer_after = time + TRANSFER_INTERVAL;
        let since = time.saturating_sub(2 * self.settings.election_timeout);
        let candidates = raft.progress().filter(|(node, _)| {
            raft.log().membership().is_voter(*node)
                && !(is_serving && health.low_disks.contains(node))
        });
        // Responsive voters take turns, because the most advanced one may be unfit too.
        let successor = candidates.map(|(node, _)| node).min_by_key(|node| {
            (
                !self.peers.links.received_since(*node, since),
                Some(*node) <= health.last_successor,
            )
        });
        health.last_successor = successor;
        if let Some(node) = successor {
            let now = self.log.now();
            let _retried_later = self.log.raft.transfer(now, node).is_err();
        }
    }
}
