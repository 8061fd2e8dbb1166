//! Sends and receives the messages of Raft, follower reads and snapshot transfers.

use std::mem;

use anyhow::Result;
use raft_log::error::StepError;
use raft_log::snapshot_files::{FileError, FileMessage};
use raft_log::{Body, Entry, Message, NodeId};
use raft_node::internal::Release;
use serde::Serialize;

use super::Server;
use super::clients::ReplyHandle;
use super::dispatch::ReceiveError;
use super::links::IDLE_TIMEOUT;
use super::resources::Reserve;
use crate::frame;
use crate::incarnations::DataDirState;
use crate::message::{Envelope, Extension};
use crate::program::Program;
use crate::protocol::Command;
use crate::release;
use crate::service::ServiceId;
use crate::store::Store;

impl<P: Program> Server<P> {
    pub(super) fn send(&mut self, to: NodeId, message: Message) -> Result<()> {
        if let Body::Chunk { of, .. } = &message.body
            && !self.may_send_snapshot(to, of.last)?
        {
            return Ok(());
        }
        match FileMessage::offer(&message) {
            Some(offer) => self.send_extension(to, &Extension::File(offer)),
            None => self.send_frame(to, &Envelope(message)),
        }
        Ok(())
    }

    pub(super) fn send_extension(&mut self, to: NodeId, extension: &Extension) {
        self.send_frame(to, &(Extension::PREFIX, extension));
    }

    fn send_frame(&mut self, to: NodeId, payload: &impl Serialize) {
        if self.peers.partitioned.contains(&to) {
            return;
        }
        let (now, local) = (self.started.elapsed(), self.handshake_info());
        let Some(slot) = self.peers.links.connect(to, now, local, &mut self.sockets) else {
            return;
        };
        // Announce extensions, the release and the service before the first Raft message. They
        // cannot accompany the handshake, because a peer takes a message as proof of admission.
        if let Some(connection) = self.sockets.get_mut(slot)
            && !mem::replace(&mut connection.has_announced, true)
        {
            self.sockets.push(slot, &Extension::ANNOUNCEMENT);
            self.sockets
                .push(slot, &Envelope(release::to_announcement(self.release)));
            self.sockets
                .push(slot, &Envelope(ServiceId::of::<P>().to_message()));
        }
        self.sockets.push(slot, payload);
        self.metrics.messages_sent.add(1);
    }

    pub(super) fn handle_peer_message(
        &mut self,
        slot: usize,
        from: NodeId,
        payload: &[u8],
    ) -> Result<(), ReceiveError> {
        let Some(release) = self.sockets.get(slot).and_then(|it| it.release) else {
            self.report_once(&format!(
                "rejected server {from}, which runs a release older than 0.1.3: upgrade it"
            ));
            return Err(ReceiveError::Connection);
        };
        let Some(payload) = payload.strip_prefix(&Extension::PREFIX) else {
            let Envelope(message) = frame::decode(payload)?;
            if self.admit_message(from, release) {
                self.handle_raft_message(from, message)?;
            }
            return Ok(());
        };
        match frame::decode(payload)? {
            Extension::Health(message) => self.handle_health(from, message),
            _ if !self.admit_message(from, release) => {}
            Extension::File(message) => self.handle_file_message(from, message)?,
            Extension::Read(message) => self.log.driver.receive_read(self.log.now(), from, message),
        }
        Ok(())
    }

    /// Handles the arrival of part of a message. On a slow link, heartbeats queue behind it, so
    /// both ends take its progress as a sign of life.
    pub(super) fn handle_partial_message(&mut self, slot: usize, from: NodeId) {
        if self.peers.partitioned.contains(&from) || !self.peers.admission.is_active() {
            return;
        }
        let (time, now) = (self.started.elapsed(), self.log.now());
        self.peers.links.record_message(from, time);
        self.log.raft_mut().record_progress(now, from);
        if self.is_installing() {
            self.snapshots.record_transfer();
        }
        let interval = (self.settings.election_timeout / 5).min(IDLE_TIMEOUT / 5);
        if let Some(connection) = self.sockets.get_mut(slot)
            && time >= connection.keepalive_after
        {
            connection.keepalive_after = time + interval;
            self.repeat_handshake_reply(slot);
        }
    }

    /// Records that a peer is alive. Returns whether to process its message.
    fn admit_message(&mut self, from: NodeId, release: Release) -> bool {
        let peers = &mut self.peers;
        if peers.partitioned.contains(&from) {
            return false;
        }
        peers.releases.insert(from, release);
        peers.links.record_message(from, self.started.elapsed());
        if peers.admission.may_bootstrap(true) || peers.admission.was_removed() {
            // Start participating. Receiving a Raft message means that the peer has already
            // bootstrapped the cluster, or that this server was added to it again.
            peers.admission.activate();
        }
        peers.admission.is_active()
    }

    fn handle_raft_message(&mut self, from: NodeId, message: Message) -> Result<()> {
        let grows_log = match &message.body {
            Body::Append { entries, .. } => !entries.is_empty(),
            Body::Chunk { .. } => true,
            _ => false,
        };
        if grows_log
            && (self.log.is_disk_low()
                && !self.fits_reserve(&message.body)
                && self.lacks_disk_space()
                || self.is_log_full())
        {
            // Drop the message; the leader will retransmit it.
            return Ok(());
        }
        if let Body::Chunk { of, .. } = &message.body {
            self.snapshots.inline_download = of.last.index;
            self.snapshots.record_transfer();
        }
        let now = self.log.now();
        let result = self.log.raft_mut().receive(now, from, message);
        result.or_else(|error| self.handle_invalid_message(from, error))
    }

    fn handle_file_message(&mut self, from: NodeId, message: FileMessage) -> Result<()> {
        if matches!(message, FileMessage::Block { .. }) && self.lacks_disk_space() {
            return Ok(());
        }
        if !matches!(message, FileMessage::Offer(_)) {
            self.snapshots.record_transfer();
        }
        let now = self.log.now();
        match self
            .snapshots
            .files
            .receive(self.log.raft_mut(), now, from, message)
        {
            Ok(Some((to, response))) => self.send_extension(to, &Extension::File(response)),
            Ok(None) => {}
            Err(error @ FileError::Damaged(_)) => {
                self.report_once(&format!("{error}; taking a new snapshot"));
                self.snapshots.request_replacement();
            }
            Err(FileError::Step(error)) => self.handle_invalid_message(from, error)?,
            Err(error @ FileError::Storage(_)) => {
                return Err(anyhow::Error::from(error).context("cannot write a snapshot file"));
            }
            Err(error) => self.report_once(&format!("invalid offer from server {from}: {error}")),
        }
        Ok(())
    }

    /// Opens a dummy session if the log ends at the snapshot, because a new snapshot needs a new
    /// entry. The session expires by itself.
    pub(super) fn ensure_entry_after_snapshot(&mut self) {
        let log = self.log.raft().log();
        if log.last() == log.snapshot().last() {
            self.enqueue_command(ReplyHandle::NONE, &Command::Open);
        }
    }

    /// Whether a follower with a nearly full disk should still accept this message.
    fn fits_reserve(&self, body: &Body) -> bool {
        let Body::Append { entries, .. } = body else {
            return false;
        };
        let only_deletes = entries.iter().all(|entry| {
            Store::<P>::all_commands(entry, |command| match command {
                Command::Run { operation, .. } => P::frees_space(operation),
                _ => true,
            })
        });
        let reserve = if only_deletes {
            Reserve::Cleanup
        } else {
            Reserve::Replication
        };
        self.log
            .disk
            .has_space_for(entries.iter().map(Entry::size).sum(), reserve)
    }

    fn lacks_disk_space(&mut self) -> bool {
        let is_low = self.log.is_disk_low();
        if is_low {
            self.report_once("the disk is nearly full; dropping new entries and snapshots");
        }
        is_low
    }

    fn handle_invalid_message(&mut self, from: NodeId, error: StepError) -> Result<()> {
        if let StepError::ContradictsCommitted(index) = error {
            let reason = format!(
                "entry {index}, which this server had applied, conflicts with the log of leader \
                 {from}. A majority of the servers has lost it, for example by restoring backups. \
                 Client writes from that entry on are lost"
            );
            return self.fence(DataDirState::Old, reason);
        }
        self.report(&format!("invalid message from server {from}: {error}"));
        self.metrics.bad_messages.add(1);
        Ok(())
    }
}
