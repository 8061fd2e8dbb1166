//! Connects `raft-node`'s driver to the sockets, the WAL and the store.

use std::mem;
use std::time::Duration;

use anyhow::Result;
use raft_log::StateRole;
use raft_node::internal::Event;

use super::Server;
use super::batch::{Batch, BatchResults};
use super::clients::{PendingRead, ReplyHandle};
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
        self.check_health();
        self.compact_log()?;
        self.process_events()?;
        self.sync_wal()?;
        self.poll_backups();
        self.flush();
        self.report_overwritten();
        let applied = self.state.store.applied().index;
        self.maybe_start_commit()?;
        if !self.is_restoring() {
            self.snapshots.remove_unused_files(self.log.raft())?;
        }
        self.metrics.observe(self.log.raft(), applied);
        Ok(())
    }

    fn maybe_start_commit(&mut self) -> Result<()> {
        if self.state.is_busy() || self.is_restoring() {
            return Ok(());
        }
        let is_disk_low = self.log.is_disk_low();
        let raft = self.log.raft();
        self.snapshots.replace_if_command_deltas(raft)?;
        let plan = self.snapshots.plan(
            raft,
            self.state.store.applied().index,
            self.state.store.value_bytes(),
            is_disk_low,
        );
        if plan.is_some() || self.state.is_commit_due() {
            self.state.store.delta_start = self.snapshots.delta_start_index(raft)?;
            self.state.start_commit(plan)?;
        }
        Ok(())
    }

    /// Syncs the WAL, reports durable writes to Raft, and handles the resulting events.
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
                    self.log.raft_mut().stored(now, ticket);
                    // Compact the log now. Under load, this is the only point at which the WAL is
                    // idle.
                    self.compact_log()?;
                    self.process_events()?;
                }
                // The sync thread has just finished syncing the headers. Loop again to sync the
                // writes that were queued in the meantime.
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
        let latency = Duration::from_micros(self.log.raft().write_time());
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

    /// Handles the driver's events and work until none are left.
    fn process_events(&mut self) -> Result<()> {
        let mut has_fetched = false;
        loop {
            while let Some(event) = self.log.driver.poll() {
                self.handle_event(event)?;
            }
            if let Some(results) = self.run_batch()? {
                self.finish_batch(results);
                continue;
            }
            // Fetch entries from the WAL at most once per call. The follower's reply triggers the
            // next fetch.
            if has_fetched || !self.fetch_entries() {
                return Ok(());
            }
            has_fetched = true;
        }
    }

    fn handle_event(&mut self, event: Event<Vec<ReplyHandle>, PendingRead>) -> Result<()> {
        match event {
            Event::Send(to, message) => self.send(to, message)?,
            Event::SendRead(to, message) => self.send_extension(to, &Extension::Read(message)),
            Event::SendHealth(to, message) => self.send_health(to, message),
            Event::Write(write) => {
                if let Some(first) = write.entries.first() {
                    self.log.applied_index.record_append(first.at.index);
                }
                self.log.wal_writer.append(write)?;
            }
            Event::ProposalAbandoned(waiters) => {
                for reply_to in waiters {
                    self.reply_not_leader(reply_to);
                }
            }
            Event::ReadFailed(read) => self.reply_read_failed(read.reply_to),
            Event::RoleChanged(old, new) => self.report_role_change(old, new),
            Event::Verified(_) => {}
            Event::DivergenceChanged(index) => self.store_divergence(index)?,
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
        (self.state.is_busy() || self.log.driver.has_failed() || self.snapshots.is_building())
            && self.log.committed_bytes() > limit
    }

    /// Whether a snapshot is being installed, or is waiting to be installed once the store is free.
    pub(super) fn is_restoring(&self) -> bool {
        self.log.driver.must_restore() || self.state.is_installing()
    }

    /// Starts a batch with the driver's pending work, unless the store is busy. Returns the batch's
    /// results if it has completed synchronously.
    fn run_batch(&mut self) -> Result<Option<BatchResults>> {
        if self.state.is_busy() {
            return Ok(None);
        }
        let driver = &mut self.log.driver;
        if driver.must_restore() {
            // The snapshot supersedes any entry that this release could not apply.
            driver.set_failed(false);
            self.snapshots.reset();
            self.metrics.snapshots_installed.add(1);
        }
        let wants_digest = mem::take(&mut self.digest_timer.is_due);
        if driver.has_failed() || !(driver.has_work() || wants_digest) {
            return Ok(None);
        }
        let batch = Batch {
            work: driver.take_work(),
            wants_digest,
        };
        if batch.commits_database() {
            self.state.store.delta_start = self.snapshots.delta_start_index(self.log.raft())?;
        }
        self.state.run(batch, &self.snapshots.dir)
    }

    fn finish_batch(&mut self, results: BatchResults) {
        self.state
            .clock
            .advance_to(self.state.store.clock(), self.started.elapsed());
        self.snapshots.record_applied(&results.applied);
        if let Some(had_cluster) = results.registry_change {
            self.handle_registry_change(had_cluster);
        }
        self.update_addresses();
        self.metrics.commands.add(results.commands as u64);
        for (reply_to, reply) in results.replies {
            match reply {
                Some(reply) => self.reply(reply_to, reply),
                None => self.reply_not_leader(reply_to),
            }
        }
        if let Some(last) = results.applied.last() {
            self.log.applied_index.record_applied(last.at);
        }
        let (now, applied) = (self.log.now(), self.state.store.applied().index);
        self.log.driver.applied(now, applied);
        self.metrics.reads.add(results.answers.len() as u64);
        for (reply_to, answer) in results.answers {
            self.reply(reply_to, answer);
        }
        for (reply_to, view) in results.views {
            self.start_backup(reply_to, view);
        }
        if let Some(index) = results.unsupported {
            self.log.driver.set_failed(true);
            self.report(&format!(
                "entry {index} needs a later release: upgrade this server. Until then it votes, \
                 but serves no clients"
            ));
        }
        if let Some(digest) = results.digest {
            self.log.driver.record_digest(digest);
        }
    }

    fn update_addresses(&mut self) {
        let changed = self.state.take_changed_addresses();
        self.peers.links.update_addresses(&changed);
    }

    /// Handles the results of the store's background work, if that work has finished.
    pub(super) fn poll_background_work(&mut self) -> Result<()> {
        let Some((work, results)) = self.state.poll()? else {
            return Ok(());
        };
        self.finish_work(work, results)?;
        if work == Work::Batch {
            // Start a database commit if one is due. Under load, this is the only point at which
            // the store is free.
            self.maybe_start_commit()?;
        }
        self.process_events()
    }

    /// Blocks until the store is free.
    pub(super) fn wait_for_state(&mut self) -> Result<()> {
        let finished = self.state.wait()?;
        finished.map_or(Ok(()), |(work, results)| self.finish_work(work, results))
    }

    fn finish_work(&mut self, work: Work, results: BatchResults) -> Result<()> {
        match work {
            Work::Commit => {}
            Work::Batch | Work::Install => self.finish_batch(results),
            Work::CommitForSnapshot(plan) => {
                let (applied, view) = (self.state.store.applied(), self.state.store.view()?);
                self.snapshots.start(self.log.raft(), applied, view, plan)?;
            }
        }
        Ok(())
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
                if self
                    .log
                    .compact(last, &data, self.settings.snapshot_bytes)?
                {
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

    fn report_role_change(&self, old: StateRole, new: StateRole) {
        let term = self.log.raft().term();
        if new == StateRole::Leader {
            self.report(&format!("became leader in term {term}"));
            self.metrics.elections_won.add(1);
        } else if old == StateRole::Leader {
            self.report(&format!("stepped down in term {term}"));
        }
    }

    /// Logs applied entries that the cluster has lost.
    fn report_overwritten(&mut self) {
        if let Some((first, last)) = self.log.take_overwritten_range() {
            self.report(&format!(
                "entries {first} to {last}, which this server had applied, were overwritten. A \
                 majority of the servers has lost them, for example by restoring backups. The \
                 client writes in them are lost"
            ));
        }
    }
}
