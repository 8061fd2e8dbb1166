//! Drives the Raft node: feeds it messages, proposals and ticks, and executes the actions that it
//! returns. This corresponds to the `Ready` loop of etcd and raft-rs.
//!
//! `raft-log` holds back votes and acknowledgements until `Raft::stored` confirms the writes that
//! they depend on, so every `Action::Send` can be sent immediately.

use std::time::Duration;

use anyhow::Result;
use raft_log::{Action, Body, Entry, Message, NodeId, Standing, StepError};

use super::Server;
use super::dispatch::ReceiveError;
use crate::frame;
use crate::incarnations::DataDirState;
use crate::message::Envelope;
use crate::program::Program;
use crate::protocol::Reply;

const SLOW_DISK: &str = "slow disk";

impl<P: Program> Server<P> {
    /// Runs once per event loop iteration, after the input has been read.
    pub(super) fn drive_raft(&mut self) -> Result<()> {
        self.probe_peers();
        if self.peers.admission.is_active() {
            self.log.tick();
        }
        self.propose_registrations();
        self.propose();
        self.begin_reads();
        self.process_actions()?;
        self.compact_log()?;
        self.sync_wal()?;
        self.flush();
        self.handle_role_change();
        self.report_overwritten();
        self.log.transfer_if_disk_low();
        let snapshot_index = self.log.raft.log().snapshot().last().index;
        self.state
            .maybe_start_commit(self.settings.snapshot_bytes, snapshot_index)?;
        let applied = self.state.store.applied().index;
        self.metrics.observe(&self.log.raft, applied);
        Ok(())
    }

    /// Syncs the WAL, reports durable writes to Raft, and executes the resulting actions.
    fn sync_wal(&mut self) -> Result<()> {
        loop {
            if self.log.wal_writer.needs_sync() {
                // Send before syncing, so that followers write in parallel with the leader.
                self.flush();
                self.metrics.syncs.add(1);
            }
            match self.log.wal_writer.sync(self.sync_timeout())? {
                Some(ticket) => {
                    let now = self.log.now();
                    self.log.raft.stored(now, ticket);
                    self.process_actions()?;
                }
                // The thread has just finished settling; sync the writes queued meanwhile.
                None if self.log.wal_writer.needs_sync() => {}
                None => return Ok(()),
            }
            self.report_slow_disk();
        }
    }

    /// How long the event loop may block on a sync: half a heartbeat interval.
    pub(super) fn sync_timeout(&self) -> Duration {
        self.settings.election_timeout / 10
    }

    /// Reports once that the disk is slow, which explains slow elections and writes.
    fn report_slow_disk(&mut self) {
        let latency = Duration::from_micros(self.log.raft.write_time());
        if latency > self.settings.election_timeout / 4
            && self.reported.insert(SLOW_DISK.to_owned())
        {
            self.report(&format!(
                "{SLOW_DISK}: a WAL sync took {} ms. Client writes take at least as long, and \
                 elections several times as long",
                latency.as_millis()
            ));
        }
    }

    pub(super) fn flush(&mut self) {
        for peer in self.sockets.flush() {
            self.handle_disconnect(peer);
        }
    }

    /// Executes Raft's actions until none are left.
    fn process_actions(&mut self) -> Result<()> {
        let mut has_read = false;
        loop {
            let actions: Vec<_> = self.log.raft.actions().collect();
            if actions.is_empty() {
                // Fetch at most one batch per call; the follower's reply triggers the next.
                if has_read || !self.fetch_entries() {
                    return Ok(());
                }
                has_read = true;
            }
            for action in actions {
                self.process_action(action)?;
            }
        }
    }

    fn process_action(&mut self, action: Action) -> Result<()> {
        match action {
            Action::Send { to, message } => self.send(to, message),
            Action::Write(write) => {
                if let Some(first) = write.entries.first() {
                    self.log.applied_index.record_append(first.at.index);
                }
                self.log.wal_writer.append(write)?;
            }
            Action::Apply(entries) if self.state.is_committing() => self.state.defer(entries),
            Action::Apply(entries) => self.apply(&entries)?,
            Action::Restore(snapshot) => {
                self.state.restore(snapshot.last(), snapshot.data())?;
                self.peers
                    .links
                    .update_addresses(self.state.store.addresses());
                let now = self.log.now();
                self.log.raft.applied(now, snapshot.last().index);
                self.metrics.snapshots_installed.add(1);
            }
            Action::ReadReady { id, index } => {
                self.clients.confirm_round(id, index);
                self.serve_reads()?;
            }
            Action::ReadFailed { id } => {
                for get in self.clients.end_round(id) {
                    self.reply_not_leader(get.reply_to);
                }
            }
        }
        Ok(())
    }

    /// Reads entries from the WAL for a lagging follower. Returns whether a read took place.
    fn fetch_entries(&mut self) -> bool {
        let read = self.log.fetch_entries();
        self.metrics.entries_reread.add(read.unwrap_or(0));
        read.is_some()
    }

    fn send(&mut self, to: NodeId, message: Message) {
        if self.peers.partitioned.contains(&to) {
            return;
        }
        let (now, local) = (self.started.elapsed(), self.handshake_info());
        let slot = self.peers.links.connect(to, now, local, &mut self.sockets);
        if let Some(slot) = slot {
            self.sockets.push(slot, &Envelope(message));
            self.metrics.messages_sent.add(1);
        }
    }

    /// Passes a peer's message to Raft.
    pub(super) fn handle_raft_message(
        &mut self,
        from: NodeId,
        payload: &[u8],
    ) -> Result<(), ReceiveError> {
        let Envelope(message) = frame::decode(payload)?;
        if self.peers.partitioned.contains(&from) {
            return Ok(());
        }
        self.peers
            .links
            .record_message(from, self.started.elapsed());
        if self.peers.admission.may_bootstrap(true) || self.peers.admission.was_removed() {
            // A Raft message means that the peer has already bootstrapped, or that this server was
            // added again.
            self.peers.admission.activate();
        }
        if !self.peers.admission.is_active() {
            return Ok(());
        }
        let grows_log = match &message.body {
            Body::Append { entries, .. } => !entries.is_empty(),
            Body::Chunk { .. } => true,
            _ => false,
        };
        if grows_log && self.log.is_disk_low() {
            // Drop the message; the leader will retransmit it.
            self.report_once("the disk is nearly full; dropping new entries and snapshots");
            return Ok(());
        }
        let now = self.log.now();
        match self.log.raft.receive(now, from, message) {
            Err(StepError::ContradictsCommitted(index)) => {
                let reason = format!(
                    "entry {index}, which this server had applied, conflicts with the log of \
                     leader {from}. A majority of the servers has lost it, for example by \
                     restoring backups. Client writes from that entry on are lost"
                );
                self.fence(DataDirState::Old, reason)?;
            }
            Err(error) => {
                self.report(&format!("invalid message from server {from}: {error}"));
                self.metrics.bad_messages.add(1);
            }
            Ok(()) => {}
        }
        Ok(())
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<()> {
        let had_cluster = self.state.store.cluster_identity().cluster.is_some();
        let changes = self.state.apply(entries, self.started.elapsed())?;
        if changes.registry {
            self.handle_registry_change(had_cluster);
        }
        if changes.addresses {
            self.peers
                .links
                .update_addresses(self.state.store.addresses());
        }
        let commands = u64::try_from(changes.effects.len()).unwrap_or(0);
        self.metrics.commands.add(commands);
        for (reply_to, effect) in self.clients.take_completed(&changes.effects) {
            match effect {
                Some(effect) => self.reply(reply_to, Reply::Effect(effect)),
                None => self.reply_not_leader(reply_to),
            }
        }
        if let Some(last) = entries.last() {
            self.log.applied_index.record_applied(last.at);
            let now = self.log.now();
            self.log.raft.applied(now, last.at.index);
        }
        self.serve_reads()
    }

    /// Resumes applying entries and serving reads if a database commit has finished.
    pub(super) fn poll_commit(&mut self) -> Result<()> {
        match self.state.poll_commit()? {
            None => Ok(()),
            Some(deferred) if deferred.is_empty() => self.serve_reads(),
            Some(deferred) => self.apply(&deferred),
        }
    }

    /// Compacts the log with a finished snapshot, unless a sync is in progress.
    fn compact_log(&mut self) -> Result<()> {
        if self.log.wal_writer.wal().is_none() {
            return Ok(());
        }
        let Some((last, data)) = self.state.poll_snapshot()? else {
            return Ok(());
        };
        let bytes = u64::try_from(data.len()).unwrap_or(u64::MAX);
        if !self.log.disk.has_space_for(bytes) {
            self.report_once("the disk is too full for a snapshot; skipping log compaction");
        } else if self.log.compact(last, data, self.settings.snapshot_bytes)? {
            self.metrics.snapshots_taken.add(1);
        }
        Ok(())
    }

    /// Logs leadership changes. On stepping down, redirects the clients of pending proposals.
    fn handle_role_change(&mut self) {
        let term = self.log.raft.term();
        match self.log.take_role_change() {
            Some((_, Standing::Leader)) => {
                self.report(&format!("became leader in term {term}"));
                self.metrics.elections_won.add(1);
            }
            Some((Standing::Leader, _)) => {
                self.report(&format!("stepped down in term {term}"));
                for reply_to in self.clients.drain_proposals() {
                    self.reply_not_leader(reply_to);
                }
                self.flush();
            }
            _ => {}
        }
    }

    /// Logs applied entries that the cluster has lost.
    fn report_overwritten(&mut self) {
        if let Some((first, last)) = self.log.take_overwritten() {
            self.report(&format!(
                "entries {first} to {last}, which this server had applied, were overwritten. A \
                 majority of the servers has lost them, for example by restoring backups. The \
                 client writes in them are lost"
            ));
        }
    }
}
