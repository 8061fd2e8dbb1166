//! Drives the Raft node: feeds it proposals and ticks, and executes the actions that it
//! returns. This corresponds to the `Ready` loop of etcd and raft-rs.
//!
//! `raft-log` holds back votes and acknowledgements until `Raft::stored` confirms the writes that
//! they depend on, so every `Action::Send` can be sent immediately.

use std::time::Duration;

use anyhow::Result;
use raft_log::follower_reads::Routed;
use raft_log::{Action, Entry, Standing};

use super::Server;
use super::resources::caused_by_exhaustion;
use super::state::Work;
use crate::message::Extension;
use crate::program::Program;

/// Bytes by which the log in memory may exceed `Settings::snapshot_bytes`.
const LOG_HEADROOM_BYTES: u64 = 32 << 20;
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
        self.compact_log()?;
        self.process_actions()?;
        self.sync_wal()?;
        self.flush();
        self.handle_role_change();
        self.report_overwritten();
        self.log.transfer_if_disk_low();
        let applied = self.state.store.applied().index;
        self.state
            .maybe_start_commit(self.snapshots.is_due(&self.log.raft, applied))?;
        if !self.state.is_installing() {
            self.snapshots.clean_up(&self.log.raft)?;
        }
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
                    // Under load, the WAL is idle only here.
                    self.compact_log()?;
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
                let routed = self.log.reads.route(action);
                self.process_routed(routed)?;
            }
        }
    }

    pub(super) fn process_routed(&mut self, routed: Routed) -> Result<()> {
        match routed {
            Routed::Local(action) => self.process_action(action)?,
            Routed::Send(to, message) => self.send_extension(to, &Extension::Read(message)),
        }
        Ok(())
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
            Action::Apply(entries) if self.state.is_busy() => self.state.defer(entries),
            Action::Apply(entries) => self.apply(&entries)?,
            Action::Restore(snapshot) => {
                self.snapshots.reset();
                self.state.install(snapshot, self.snapshots.dir.clone())?;
                self.metrics.snapshots_installed.add(1);
            }
            Action::ReadReady { id, index } => {
                self.clients.confirm_round(id, index);
                self.serve_reads()?;
            }
            Action::ReadFailed { id } => self.redirect_round(id),
        }
        Ok(())
    }

    /// Reads entries from the WAL for a lagging follower. Returns whether a read took place.
    fn fetch_entries(&mut self) -> bool {
        let read = self.log.fetch_entries();
        self.metrics.entries_reread.add(read.unwrap_or(0));
        read.is_some()
    }

    /// Whether new entries must wait for a snapshot or a commit, which bounds the log in memory.
    pub(super) fn is_log_full(&mut self) -> bool {
        let limit = self
            .settings
            .snapshot_bytes
            .saturating_add(LOG_HEADROOM_BYTES);
        (self.state.is_busy() || self.snapshots.is_building()) && self.log.committed_bytes() > limit
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<()> {
        let had_cluster = self.state.store.cluster_identity().cluster.is_some();
        let registry_version = self.state.store.registry_version();
        let replies = self.state.apply(entries, self.started.elapsed())?;
        self.snapshots.record_applied(entries);
        if registry_version != self.state.store.registry_version() {
            self.handle_registry_change(had_cluster);
        }
        self.update_addresses();
        self.metrics.commands.add(replies.len() as u64);
        for (reply_to, reply) in self.clients.take_completed(&replies) {
            match reply {
                Some(reply) => self.reply(reply_to, reply),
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

    fn update_addresses(&mut self) {
        let changed = self.state.take_changed_addresses();
        self.peers.links.update_addresses(&changed);
    }

    /// Resumes applying entries and serving reads if a commit or an installation has finished.
    pub(super) fn poll_state(&mut self) -> Result<()> {
        let Some(work) = self.state.poll()? else {
            return Ok(());
        };
        let applied = self.state.store.applied();
        match work {
            Work::Commit => {}
            Work::CommitForSnapshot => {
                let view = self.state.store.view()?;
                self.snapshots.start(&self.log.raft, applied, view)?;
            }
            Work::Install => {
                self.update_addresses();
                let now = self.log.now();
                self.log.raft.applied(now, applied.index);
            }
        }
        match self.state.take_deferred().as_slice() {
            [] => self.serve_reads(),
            deferred => self.apply(deferred),
        }
    }

    /// Compacts the log with a finished snapshot, unless a sync is in progress.
    fn compact_log(&mut self) -> Result<()> {
        if self.log.wal_writer.wal().is_none() {
            return Ok(());
        }
        match self.snapshots.poll() {
            Ok(None) => {}
            Ok(Some((last, data))) if self.log.disk.has_space_for(data.len() as u64) => {
                if self.log.compact(last, data, self.settings.snapshot_bytes)? {
                    self.metrics.snapshots_taken.add(1);
                }
            }
            Err(error) if !caused_by_exhaustion(&error) => {
                return Err(error.context("cannot build a snapshot"));
            }
            _ => self.report_once("the disk is too full for a snapshot; skipping log compaction"),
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
