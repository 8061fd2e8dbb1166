//! Drives the Raft node: feeds it proposals and ticks, and executes the actions that it
//! returns. This corresponds to the `Ready` loop of etcd and raft-rs.
//!
//! `raft-log` holds back votes and acknowledgements until `Raft::stored` confirms the writes that
//! they depend on, so every `Action::Send` can be sent immediately.

use std::time::Duration;
use std::{iter, mem};

use anyhow::Result;
use raft_log::follower_reads::Routed;
use raft_log::{Action, Standing};

use super::Server;
use super::batch::{Batch, BatchResults};
use super::resources::{Reserve, caused_by_exhaustion};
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
        self.propose_release();
        self.propose();
        self.begin_reads();
        self.exchange_health();
        self.transfer_if_unfit();
        self.run_state()?;
        self.compact_log()?;
        self.process_actions()?;
        self.sync_wal()?;
        self.flush();
        self.handle_role_change();
        self.report_overwritten();
        let applied = self.state.store.applied().index;
        self.maybe_start_commit()?;
        if !self.state.is_installing() {
            self.snapshots.clean_up(&self.log.raft)?;
        }
        self.metrics.observe(&self.log.raft, applied);
        Ok(())
    }

    fn maybe_start_commit(&mut self) -> Result<()> {
        if self.state.is_busy() {
            return Ok(());
        }
        let is_disk_low = self.log.is_disk_low();
        let raft = &self.log.raft;
        self.snapshots.replace_commands(raft)?;
        let plan = self.snapshots.plan(
            raft,
            self.state.store.applied().index,
            self.state.store.value_bytes(),
            is_disk_low,
        );
        if plan.is_some() || self.state.is_commit_due() {
            self.state.store.delta_start = self.snapshots.delta_start(raft)?;
            self.state.start_commit(plan)?;
        }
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
            Action::Send { to, message } => self.send(to, message)?,
            Action::Write(write) => {
                if let Some(first) = write.entries.first() {
                    self.log.applied_index.record_append(first.at.index);
                }
                self.log.wal_writer.append(write)?;
            }
            Action::Apply(entries) => {
                self.state.defer(entries);
                self.run_state()?;
            }
            Action::Restore(snapshot) => {
                self.snapshots.reset();
                self.state.install(snapshot, self.snapshots.dir.clone())?;
                self.metrics.snapshots_installed.add(1);
            }
            Action::ReadReady { id, index } => {
                self.clients.confirm_round(id, index);
                self.run_state()?;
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
        (self.state.is_busy() || self.state.unsupported.is_some() || self.snapshots.is_building())
            && self.log.committed_bytes() > limit
    }

    /// Applies the queued entries and serves the reads that they complete, if the store is free.
    fn run_state(&mut self) -> Result<()> {
        if self.outage().is_some() {
            while let Some(reads) = self.clients.take_ready(u64::MAX) {
                for read in reads {
                    self.reply_outage(read.reply_to);
                }
            }
        }
        if self.state.is_busy() || self.state.unsupported.is_some() {
            return Ok(());
        }
        let entries = self.state.take_deferred();
        let last = entries
            .last()
            .map_or_else(|| self.state.store.applied(), |entry| entry.at);
        let reads: Vec<_> = iter::from_fn(|| self.clients.take_ready(last.index))
            .flatten()
            .collect();
        let wants_digest = mem::take(&mut self.health.wants_digest);
        if entries.is_empty() && reads.is_empty() && !wants_digest {
            return Ok(());
        }
        match self.state.run(Batch {
            entries,
            reads,
            wants_digest,
        })? {
            Some(results) => self.finish_batch(results),
            None => Ok(()),
        }
    }

    fn finish_batch(&mut self, results: BatchResults) -> Result<()> {
        let (entries, replies) = (results.applied, results.replies);
        self.state
            .clock
            .observe(self.state.store.clock(), self.started.elapsed());
        self.snapshots.record_applied(&entries);
        if let Some(had_cluster) = results.registry_change {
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
        self.metrics.reads.add(results.answers.len() as u64);
        for (reply_to, answer) in results.answers {
            self.reply(reply_to, answer);
        }
        if let Some(index) = results.unsupported {
            self.state.unsupported = Some(index);
            self.report(&format!(
                "entry {index} needs a later release: upgrade this server. Until then it votes, \
                 but serves no clients"
            ));
        }
        results
            .digest
            .map_or(Ok(()), |digest| self.record_own_digest(digest))
    }

    fn update_addresses(&mut self) {
        let changed = self.state.take_changed_addresses();
        self.peers.links.update_addresses(&changed);
    }

    /// Handles finished work of the background thread.
    pub(super) fn poll_state(&mut self) -> Result<()> {
        let had_cluster = self.state.store.cluster_identity().cluster.is_some();
        let Some((work, results)) = self.state.poll()? else {
            return Ok(());
        };
        let applied = self.state.store.applied();
        match work {
            Work::Commit => {}
            Work::Batch => {
                self.finish_batch(results)?;
                // Under load, the store is free only here.
                self.maybe_start_commit()?;
            }
            Work::CommitForSnapshot(plan) => {
                let view = self.state.store.view()?;
                self.snapshots.start(&self.log.raft, applied, view, plan)?;
            }
            Work::Install => {
                self.handle_registry_change(had_cluster);
                self.update_addresses();
                let now = self.log.now();
                self.log.raft.applied(now, applied.index);
            }
        }
        self.run_state()
    }

    /// Compacts the log with a finished snapshot, unless a sync is in progress.
    fn compact_log(&mut self) -> Result<()> {
        if self.log.wal_writer.wal().is_none() {
            return Ok(());
        }
        match self.snapshots.poll() {
            Ok(None) => {}
            Ok(Some((last, data)))
                if self
                    .log
                    .disk
                    .has_space_for(data.len() as u64, Reserve::Cleanup) =>
            {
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
