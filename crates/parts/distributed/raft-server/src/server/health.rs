//! Supplies the driver's health checks with digests and the disk state, and reports their results.

use std::path::Path;
use std::time::Duration;
use std::{fs, io, mem};

use anyhow::Result;
use raft_log::{Index, NodeId};
use raft_node::internal::HealthMessage;

use super::Server;
use super::clients::ReplyHandle;
use crate::data_dir::write_durably;
use crate::message::Extension;
use crate::program::Program;
use crate::protocol::Reply;

/// The name of the marker file that keeps a diverged server out of service across restarts.
const DIVERGED: &str = "diverged";
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn is_marked_diverged(dir: &Path) -> bool {
    dir.join(DIVERGED).exists()
}

/// A timer that requests a state digest once the applied index has stopped advancing. All servers
/// then have the same applied index, so their digests can be compared.
#[derive(Debug, Default)]
pub(super) struct DigestTimer {
    check_after: Duration,
    applied_at_check: Index,
    pub(super) is_due: bool,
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
        match self.log.driver.has_diverged() {
            true => Some(Outage::Diverged),
            false => self.log.driver.has_failed().then_some(Outage::Outdated),
        }
    }

    pub(super) fn reply_outage(&mut self, reply_to: ReplyHandle) {
        match self.outage().filter(|_| self.log.driver.is_leader()) {
            Some(outage) => self.reply(reply_to, Reply::Busy(outage.to_string())),
            None => self.reply_not_leader(reply_to),
        }
    }

    pub(super) fn check_health(&mut self) {
        if !self.peers.admission.is_active() {
            return;
        }
        let (time, is_disk_low) = (self.started.elapsed(), self.log.is_disk_low());
        let (timer, applied) = (&mut self.digest_timer, self.state.store.applied().index);
        if time >= timer.check_after {
            timer.check_after = time + IDLE_INTERVAL;
            let digested = self
                .log
                .driver
                .latest_digest()
                .map_or(0, |digest| digest.index);
            timer.is_due = mem::replace(&mut timer.applied_at_check, applied) == applied
                && digested != applied;
        }
        let since = time.saturating_sub(2 * self.settings.election_timeout);
        let is_reachable = |node| self.peers.links.received_since(node, since);
        self.log
            .driver
            .check_health(self.log.now(), is_disk_low, is_reachable);
    }

    pub(super) fn send_health(&mut self, to: NodeId, message: HealthMessage) {
        if self.peers.releases.contains_key(&to) {
            self.send_extension(to, &Extension::Health(message));
        }
    }

    pub(super) fn handle_health(&mut self, from: NodeId, message: HealthMessage) {
        if self.peers.admission.is_active() && !self.peers.partitioned.contains(&from) {
            self.log.driver.receive_health(from, message);
        }
    }

    pub(super) fn store_divergence(&self, index: Index) -> Result<()> {
        let dir = &self.settings.folder;
        if self.log.driver.has_diverged() {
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
}
