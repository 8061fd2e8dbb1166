//! Keeps commands and snapshots from members that could not read them; see [`crate::release`].

use anyhow::Result;
use raft_log::{NodeId, Position};

use super::Server;
use super::clients::ReplyHandle;
use super::snapshots::files_of;
use crate::program::Program;
use crate::protocol::{Command, Numbered, Reply, Request};
use crate::release::{RECORD_NODE, Release, Support};

impl<P: Program> Server<P> {
    /// On the leader, records what all members support, if that has grown.
    pub(super) fn propose_release(&mut self) {
        let agreed = self.state.store.agreed;
        let is_agreed = |release| agreed.is_some_and(|agreed| agreed.covers(release));
        if !self.log.is_leader() || is_agreed(self.release) {
            return;
        }
        let mut common = self.release;
        for (node, _) in self.log.raft.progress() {
            match self.peers.releases.get(&node) {
                Some(Some(release)) => common = common.intersection(*release),
                // A new cluster must not wait for a member that has never started.
                None if agreed.is_none() && self.state.is_new_cluster() => {}
                _ => return,
            }
        }
        let now = self.started.elapsed();
        if !is_agreed(common) && now >= self.peers.propose_release_after {
            self.peers.propose_release_after = now + self.settings.election_timeout;
            let (node, address) = (RECORD_NODE, &common.to_record());
            self.enqueue_command(ReplyHandle::NONE, &Command::Address { node, address });
        }
    }

    /// Returns the leader's reply to a write that some member may be unable to apply.
    pub(super) fn unsupported_command(
        &self,
        operation: &P::Operation<'_>,
        request: &[u8],
    ) -> Option<Reply> {
        let agreed = self.state.store.agreed;
        if !self.log.is_leader() || agreed.is_some_and(|agreed| agreed.covers(self.release)) {
            return None;
        }
        let variant = variant_of(request, P::STATE_MACHINE.is_some());
        let required = Release {
            version: P::required_version(operation),
            variants: variant.map_or(0, |variant| {
                variant.saturating_add(1).min(self.release.variants)
            }),
        };
        let heard = self.log.raft.progress().filter_map(|(node, _)| {
            let release = self.peers.releases.get(&node)?;
            Some((node, release.unwrap_or(Release::UNANNOUNCED)))
        });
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

    /// Whether `to` can restore the snapshot that ends at `last`, of which `chunk` is a part. If it
    /// could restore another one, requests that. Raft repeats the chunk after each heartbeat.
    pub(super) fn may_send_snapshot(
        &mut self,
        to: NodeId,
        last: Position,
        chunk: &[u8],
    ) -> Result<bool> {
        let Some(&release) = self
            .peers
            .releases
            .get(&to)
            .filter(|_| self.outage().is_none())
        else {
            return Ok(false);
        };
        // The in-memory state is saved in this server's types, even before they are agreed.
        let required = match P::STATE_MACHINE {
            Some(_) => P::VERSION,
            None => self.state.store.cluster_version(),
        };
        if release.unwrap_or(Release::UNANNOUNCED).version < required {
            self.report_once(&format!(
                "server {to} needs a snapshot of version {required}: upgrade it"
            ));
            return Ok(false);
        }
        let needs_legacy = release.is_none()
            && self.snapshots.legacy_index != Some(last.index)
            && (P::STATE_MACHINE.is_some() || files_of(chunk).is_ok_and(|files| files.len() > 1));
        if !needs_legacy && !self.snapshots.replace_commands(&self.log.raft)? {
            return Ok(true);
        }
        if last != self.log.raft.log().snapshot().last() {
            self.log.raft.restart_snapshot(to);
        } else if !self.snapshots.is_transferring() && !self.snapshots.is_building() {
            match needs_legacy {
                true => self.snapshots.request_legacy(),
                false => self.snapshots.request(),
            }
            self.ensure_entry_after_snapshot();
        }
        Ok(false)
    }
}

/// The first number of the command in an encoded write, which for an enum is the variant's index.
/// A state machine's command is preceded by its length.
fn variant_of(request: &[u8], has_length: bool) -> Option<u16> {
    let (_, mut command) = postcard::take_from_bytes::<Numbered<Request<'_, ()>>>(request).ok()?;
    if has_length {
        command = postcard::from_bytes(command).ok()?;
    }
    postcard::from_bytes(command).ok()
}
