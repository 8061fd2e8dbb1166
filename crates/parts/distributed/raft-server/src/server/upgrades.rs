//! Withholds commands and snapshots from members that could not read them.

use anyhow::Result;
use raft_log::{NodeId, Position};
use raft_node::internal::{Release, Support};

use super::Server;
use super::clients::ReplyHandle;
use crate::program::Program;
use crate::protocol::{Command, Numbered, Reply, Request};
use crate::release::{self, RECORD_NODE};

impl<P: Program> Server<P> {
    /// If this server is the leader, proposes a new release record once all members support a later
    /// release than the one that is currently recorded.
    pub(super) fn propose_release(&mut self) {
        let (agreed, now) = (self.state.store.agreed, self.started.elapsed());
        if !self.log.driver.is_leader() || now < self.peers.propose_release_after {
            return;
        }
        // In a new cluster, skip members that have not been heard from, so that a member that has
        // never started does not block the first release record.
        let skips_unheard = agreed.is_none() && self.state.is_new_cluster();
        let releases = self
            .log
            .raft()
            .progress()
            .map(|(node, _)| self.peers.releases.get(&node).copied())
            .filter(|heard| heard.is_some() || !skips_unheard);
        if let Some(common) = self.release.next_record(agreed, releases) {
            self.peers.propose_release_after = now + self.settings.election_timeout;
            let (node, address) = (RECORD_NODE, &release::to_record(common));
            self.enqueue_command(ReplyHandle::NONE, &Command::Address { node, address });
        }
    }

    /// Checks on the leader whether all members can apply a write. Returns the error reply if some
    /// member may be unable to, or `None` if the write may proceed.
    pub(super) fn unsupported_command(
        &self,
        operation: &P::Operation<'_>,
        request: &[u8],
    ) -> Option<Reply> {
        let agreed = self.state.store.agreed;
        if !self.log.driver.is_leader() || agreed.is_some_and(|agreed| agreed.covers(self.release))
        {
            return None;
        }
        let variant = command_variant_index(request, P::STATE_MACHINE.is_some());
        let required = Release {
            version: P::required_version(operation),
            variants: variant.map_or(0, |variant| {
                variant.saturating_add(1).min(self.release.variants)
            }),
        };
        let heard = self
            .log
            .raft()
            .progress()
            .filter_map(|(node, _)| Some((node, *self.peers.releases.get(&node)?)));
        match required.support(agreed, heard) {
            Support::Agreed => None,
            Support::Pending => {
                let reason = "not all members have confirmed this command: start or remove them";
                Some(Reply::Busy(reason.to_owned()))
            }
            Support::LackingAt(node) => Some(Reply::Refused(format!(
                "the release of server {node} lacks this command: upgrade all servers first"
            ))),
        }
    }

    /// Whether the follower `to` can restore the snapshot that ends at `last`. If that snapshot has
    /// deltas of commands, requests another. Raft offers it again after each heartbeat.
    pub(super) fn may_send_snapshot(&mut self, to: NodeId, last: Position) -> Result<bool> {
        let Some(&release) = self
            .peers
            .releases
            .get(&to)
            .filter(|_| self.outage().is_none())
        else {
            return Ok(false);
        };
        // To load the snapshot of a `StateMachine`, the follower needs at least this server's
        // version. The in-memory state is saved with this version's types, even before the cluster
        // has agreed on the version.
        let required = match P::STATE_MACHINE {
            Some(_) => P::VERSION,
            None => self.state.store.cluster_version(),
        };
        if release.version < required {
            self.report_once(&format!(
                "server {to} needs a snapshot of version {required}: upgrade it"
            ));
            return Ok(false);
        }
        if !self.snapshots.replace_if_command_deltas(self.log.raft())? {
            return Ok(true);
        }
        if last != self.log.raft().log().snapshot().last() {
            self.log.raft_mut().restart_snapshot(to);
        } else if !self.snapshots.is_transferring() && !self.snapshots.is_building() {
            self.snapshots.request_snapshot();
            self.ensure_entry_after_snapshot();
        }
        Ok(false)
    }
}

/// Returns the first number in the command of an encoded write request. If the command is an enum,
/// that is its variant index. Set `has_length` for a state machine's command, which has a length
/// prefix.
fn command_variant_index(request: &[u8], has_length: bool) -> Option<u16> {
    let (_, mut command) = postcard::take_from_bytes::<Numbered<Request<'_, ()>>>(request).ok()?;
    if has_length {
        command = postcard::from_bytes(command).ok()?;
    }
    postcard::from_bytes(command).ok()
}
