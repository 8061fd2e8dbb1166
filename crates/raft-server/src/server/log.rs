//! The log: Raft, the disk that keeps it, and the space that is left there.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use mio::Waker;
use raft_log::wal::{Files, Wal};
use raft_log::{
    Boot, Entry, HardState, Index, Membership, NodeId, Options, Position, Raft, Standing, Term,
};

use super::Settings;
use super::clock::Uptime;
use super::resources::Disk;
use super::wal_writer::WalWriter;
use crate::applied_index::AppliedIndexFile;
use crate::data_dir;
use crate::protocol::Lost;

/// Entries that stay after a snapshot for slow followers, if they take no more than half of the
/// bytes between two snapshots.
const CATCH_UP_ENTRIES: usize = 1_000;
/// A server votes once it lacks no more entries than this.
const PROMOTION_LAG_MAX: u64 = 100;
/// How often a leader whose disk is nearly full asks another server to lead.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Log {
    started: Uptime,
    pub(super) raft: Raft,
    pub(super) wal_writer: WalWriter,
    pub(super) applied_index: AppliedIndexFile,
    pub(super) disk: Disk,
    /// Entries that the disk had lost when the server started.
    pub(super) lost: Option<Lost>,
    /// The term and the role in the last turn.
    last_role: (Term, Standing),
    transfer_after: Duration,
}

impl Log {
    pub(super) fn new(
        settings: &Settings,
        boot: &Boot,
        mut wal: Wal<Files>,
        lost: Option<Lost>,
        started: Uptime,
        waker: Arc<Waker>,
    ) -> Result<Self> {
        let mut raft = Raft::new(options(settings), boot, 0)?;
        keep_history(&mut wal, boot.snapshot.data().len())?;
        raft.set_archive(wal.first_index());
        Ok(Self {
            started,
            last_role: (raft.term(), raft.standing()),
            raft,
            wal_writer: WalWriter::new(wal, waker)?,
            applied_index: AppliedIndexFile::open(&settings.folder),
            disk: Disk::new(&settings.folder),
            lost,
            transfer_after: Duration::ZERO,
        })
    }

    /// Microseconds since the start, as Raft wants them.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raft.standing() == Standing::Leader
    }

    pub(super) fn is_member(&self, node: NodeId) -> bool {
        let members = self.raft.log().membership();
        members.is_voter(node) || members.learners.contains(&node)
    }

    /// Whether nothing may be added to the log, as the disk is nearly full.
    pub(super) fn is_disk_low(&mut self) -> bool {
        self.disk.is_low(self.started.elapsed())
    }

    /// Time until Raft has something to do.
    pub(super) fn time_to_deadline(&self) -> Duration {
        let deadline = Duration::from_micros(self.raft.next_deadline());
        deadline.saturating_sub(self.started.elapsed())
    }

    pub(super) fn tick(&mut self) {
        let now = self.now();
        if now >= self.raft.next_deadline() {
            self.raft.tick(now);
        }
    }

    /// The role before and now, if that or the term has changed since the last call.
    pub(super) fn take_role_change(&mut self) -> Option<(Standing, Standing)> {
        let now = (self.raft.term(), self.raft.standing());
        let before = std::mem::replace(&mut self.last_role, now);
        (before != now).then_some((before.1, now.1))
    }

    /// Gives Raft the entries that it wants from the disk. Returns their number, or `None` if it
    /// wants none, or a sync is under way: then Raft asks again.
    pub(super) fn fetch_entries(&mut self) -> Option<u64> {
        let wanted = self.raft.wanted()?;
        let entries = self.wal_writer.wal()?.entries(wanted.first, wanted.bytes);
        let count = u64::try_from(entries.len()).unwrap_or(0);
        let now = self.now();
        self.raft.supply(now, wanted.to, entries);
        Some(count)
    }

    /// Entries that had run here and that the cluster has replaced, first and last.
    pub(super) fn take_overwritten(&mut self) -> Option<(Index, Index)> {
        let (log, floor) = (self.raft.log(), self.raft.hard_state().floor);
        self.applied_index
            .take_overwritten(log, self.raft.commit(), floor)
    }

    /// A leader whose disk is nearly full asks another server to lead, which may have space.
    pub(super) fn transfer_if_disk_low(&mut self) {
        let time = self.started.elapsed();
        if !self.is_leader() || time < self.transfer_after || !self.is_disk_low() {
            return;
        }
        self.transfer_after = time + TRANSFER_INTERVAL;
        let furthest = self
            .raft
            .progress()
            .max_by_key(|(_, progress)| progress.matched);
        if let Some((node, _)) = furthest {
            let now = self.now();
            // If that server cannot lead now, it is asked again later.
            let _refused = self.raft.transfer(now, node).is_err();
        }
    }

    /// Whether a server has nearly all of the log.
    pub(super) fn has_caught_up(&self, id: NodeId) -> bool {
        let mut all = self.raft.progress();
        let found = all.find(|(node, _)| *node == id);
        found.is_some_and(|(_, progress)| {
            progress.matched > 0 && progress.matched + PROMOTION_LAG_MAX >= self.raft.commit()
        })
    }

    /// Replaces entries by a snapshot. Returns `false` if they are gone from the log.
    pub(super) fn compact(
        &mut self,
        last: Position,
        data: Arc<[u8]>,
        snapshot_bytes: u64,
    ) -> Result<bool> {
        if !self.raft.log().has(last) {
            return Ok(false);
        }
        let wal = self.wal_writer.wait_for_wal()?;
        keep_history(wal, data.len())?;
        let first = wal.first_index();
        let (now, keep) = (
            self.now(),
            self.entries_to_retain(last.index, snapshot_bytes / 2),
        );
        self.raft.compact(now, last, data, keep);
        self.raft.set_archive(first);
        Ok(true)
    }

    /// Number of entries before `last` that stay, with no more than `left` bytes.
    fn entries_to_retain(&self, last: Index, mut budget: u64) -> u64 {
        let fits = |index: &Index| {
            let size = self.raft.log().entry(*index).map(Entry::size);
            let rest = size.and_then(|size| budget.checked_sub(size));
            budget = rest.unwrap_or(0);
            rest.is_some()
        };
        let before = (1..=last).rev().take_while(fits);
        u64::try_from(before.take(CATCH_UP_ENTRIES).count()).unwrap_or(0)
    }

    /// Begins an empty log for a server that a leader has admitted: that log says who the members
    /// are. The server may have voted in `term` and forgotten it, so it does not vote in that term.
    pub(super) fn reset_for_join(&mut self, settings: &Settings, term: Option<Term>) -> Result<()> {
        let mut boot = Boot::first(Membership::clone(self.raft.log().membership()));
        let mut initial = Boot::forgotten();
        if let Some(term) = term {
            initial.hard_state = HardState {
                term,
                voted_for: Some(settings.id),
                ..initial.hard_state
            };
        }
        data_dir::reset_log(self.wal_writer.wait_for_wal()?, &mut boot, initial)?;
        self.raft = Raft::new(options(settings), &boot, self.now())?;
        Ok(())
    }
}

/// Keeps entries that a snapshot covers, for servers that were away for a while, but no more bytes
/// than the snapshot has: for a follower that lacks more, the snapshot is less to send.
fn keep_history(wal: &mut Wal<Files>, snapshot_bytes: usize) -> Result<()> {
    let bytes = u64::try_from(snapshot_bytes).unwrap_or(u64::MAX);
    wal.keep_history(bytes).context("the log")
}

fn options(settings: &Settings) -> Options {
    let timeout = u64::try_from(settings.election_timeout.as_micros()).unwrap_or(u64::MAX);
    let clock = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let nanos = clock.map_or(0, |time| u64::from(time.subsec_nanos()));
    Options {
        election_timeout: timeout,
        heartbeat_interval: (timeout / 5).max(1),
        lease_drift_percent: Some(1),
        // Different in each life, so that two servers do not stay in step.
        ..Options::new(settings.id, settings.id << 32 | nanos)
    }
}
