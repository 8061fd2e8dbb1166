//! The replica's driver together with its WAL, log compaction and disk space checks.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use mio::Waker;
use raft_log::snapshot_files::SnapshotFile;
use raft_log::wal::{Files, Wal};
use raft_log::{
    Entry, HardState, Index, Membership, Options, PersistentState, Position, Raft, Term,
};
use raft_node::internal::Driver;

use super::Settings;
use super::clients::{PendingRead, ReplyHandle};
use super::clock::Uptime;
use super::resources::Disk;
use super::snapshots::manifest_snapshot_files;
use super::wal_writer::WalWriter;
use crate::applied_index::AppliedIndexFile;
use crate::data_dir;
use crate::protocol::Lost;

/// Maximum size of the entries kept in memory after compaction, for slow followers. They are also
/// limited to half of `Settings::snapshot_bytes`.
const CATCH_UP_BYTES: u64 = 8 << 20;
/// The first index that the WAL retains for lagging followers. Entry 1 is not retained, so that a
/// new member installs a snapshot instead of replaying the commands of earlier releases.
const ARCHIVE_START: Index = 2;

#[derive(Debug)]
pub(super) struct Log {
    started: Uptime,
    /// The replica's driver. Each proposal is one entry, with a request for each of its commands.
    pub(super) driver: Driver<Vec<ReplyHandle>, PendingRead>,
    pub(super) wal_writer: WalWriter,
    pub(super) applied_index: AppliedIndexFile,
    pub(super) disk: Disk,
    /// Acknowledged entries that were corrupt or missing at startup.
    pub(super) lost: Option<Lost>,
    /// A cache for `committed_bytes`: the snapshot index and commit index at its last call, and the
    /// value that it returned.
    counted: (Index, Index, u64),
}

impl Log {
    pub(super) fn new(
        settings: &Settings,
        boot: &PersistentState,
        mut wal: Wal<Files>,
        lost: Option<Lost>,
        started: Uptime,
        waker: Arc<Waker>,
    ) -> Result<Self> {
        let mut driver = Driver::new(raft_options(settings)?, boot, 0)?;
        keep_history(&mut wal, boot.snapshot.data())?;
        driver
            .raft_mut()
            .set_archive(wal.first_index().max(ARCHIVE_START));
        Ok(Self {
            started,
            driver,
            wal_writer: WalWriter::new(wal, waker)?,
            applied_index: AppliedIndexFile::open(&settings.folder),
            disk: Disk::new(&settings.folder),
            lost,
            counted: (0, 0, 0),
        })
    }

    /// The time passed to Raft: microseconds since startup.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) fn raft(&self) -> &Raft {
        self.driver.raft()
    }

    pub(super) fn raft_mut(&mut self) -> &mut Raft {
        self.driver.raft_mut()
    }

    /// Whether free disk space is too low to accept new entries.
    pub(super) fn is_disk_low(&mut self) -> bool {
        self.disk.is_low(self.started.elapsed())
    }

    /// The size of the committed entries after the snapshot.
    pub(super) fn committed_bytes(&mut self) -> u64 {
        let (log, commit) = (self.driver.raft().log(), self.raft().commit());
        let snapshot = log.snapshot().last().index;
        let (counted, before) = match self.counted {
            (from, to, bytes) if from == snapshot => (to, bytes),
            _ => (snapshot, 0),
        };
        let new = (counted + 1..=commit).filter_map(|index| log.entry(index));
        let bytes = before + new.map(Entry::size).sum::<u64>();
        self.counted = (snapshot, commit, bytes);
        bytes
    }

    /// Time until the next timer of Raft or the driver expires.
    pub(super) fn time_to_deadline(&self) -> Duration {
        let driver = self.driver.next_deadline().unwrap_or(u64::MAX);
        let deadline = Duration::from_micros(self.raft().next_deadline().min(driver));
        deadline.saturating_sub(self.started.elapsed())
    }

    pub(super) fn tick(&mut self) {
        let now = self.now();
        if now >= self.raft().next_deadline() {
            self.raft_mut().tick(now);
        }
    }

    /// Reads compacted entries from the WAL for a lagging follower. Returns their count, or `None`
    /// if Raft needs none or a sync is in progress, in which case the request stays pending.
    pub(super) fn fetch_entries(&mut self) -> Option<u64> {
        let wanted = self.raft().entry_request()?;
        let mut entries = self.wal_writer.wal()?.entries(wanted.first, wanted.bytes);
        // Drop the last entry if the total exceeds the requested size. The WAL may return one entry
        // too many, which could overflow the frame.
        if entries.len() > 2 && entries.iter().map(Entry::size).sum::<u64>() > wanted.bytes {
            entries.truncate(entries.len() - 1);
        }
        let count = u64::try_from(entries.len()).unwrap_or(0);
        let now = self.now();
        self.raft_mut().supply_entries(now, wanted.to, entries);
        Some(count)
    }

    /// Returns the inclusive range of entries that were applied before the restart and have since
    /// been overwritten. The range is returned only once.
    pub(super) fn take_overwritten_range(&mut self) -> Option<(Index, Index)> {
        let (log, floor) = (self.driver.raft().log(), self.raft().hard_state().floor);
        self.applied_index
            .take_overwritten_range(log, self.driver.raft().commit(), floor)
    }

    /// Compacts the log up to `last` with the snapshot `data`. Returns `false` if `last` is no
    /// longer in the log.
    pub(super) fn compact(
        &mut self,
        last: Position,
        data: &Arc<[u8]>,
        snapshot_bytes: u64,
    ) -> Result<bool> {
        let (now, catch_up_bytes) = (self.now(), CATCH_UP_BYTES.min(snapshot_bytes / 2));
        if last == self.raft().log().snapshot().last() {
            self.raft_mut().replace_snapshot(now, data.clone());
        } else if !self
            .driver
            .compact(now, last, data.clone(), catch_up_bytes)?
        {
            return Ok(false);
        }
        let is_disk_low = self.is_disk_low();
        let wal = self.wal_writer.wait_for_wal()?;
        keep_history(wal, if is_disk_low { &[] } else { data })?;
        let first = wal.first_index();
        self.raft_mut().set_archive(first.max(ARCHIVE_START));
        Ok(true)
    }

    /// Resets the log of a newly admitted server, which learns the membership from the leader. The
    /// server may have forgotten a vote in `term`, so it records a vote for itself to avoid
    /// granting a second one.
    pub(super) fn reset_for_join(&mut self, settings: &Settings, term: Option<Term>) -> Result<()> {
        let mut boot =
            PersistentState::bootstrap(Membership::clone(self.raft().log().membership()));
        let mut initial = PersistentState::after_disk_loss();
        if let Some(term) = term {
            initial.hard_state = HardState {
                term,
                voted_for: Some(settings.id),
                ..initial.hard_state
            };
        }
        data_dir::reset_log(self.wal_writer.wait_for_wal()?, &mut boot, initial)?;
        self.driver
            .reset(raft_options(settings)?, &boot, self.now())?;
        self.counted = (0, 0, 0);
        Ok(())
    }
}

/// Retains compacted entries in the WAL for lagging followers, up to the size of the state.
/// Beyond that, sending the snapshot is cheaper.
fn keep_history(wal: &mut Wal<Files>, snapshot: &[u8]) -> Result<()> {
    let base = manifest_snapshot_files(snapshot)?
        .first()
        .map(SnapshotFile::size);
    let bytes = base.unwrap_or(snapshot.len() as u64);
    wal.keep_history(bytes).context("cannot trim the WAL")
}

fn raft_options(settings: &Settings) -> Result<Options> {
    let timeout = u64::try_from(settings.election_timeout.as_micros()).unwrap_or(u64::MAX);
    Ok(Options {
        election_timeout: timeout,
        heartbeat_interval: (timeout / 5).max(1),
        lease_drift_percent: Some(1),
        // Vary the seed by node and start, so that election timeouts differ and split votes do not
        // repeat (Raft paper, section 5.2).
        ..Options::new(settings.id, getrandom::u64()?)
    })
}
