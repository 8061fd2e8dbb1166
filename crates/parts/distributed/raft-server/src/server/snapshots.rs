//! Builds snapshots in the background, and removes their files.
//!
//! The log is compacted after every `snapshot_bytes` of entries, because it is in memory. Writing a
//! much larger state that often would take quadratic time, so such a snapshot only adds a delta to
//! the previous one. Once the deltas outgrow the base, a second thread rewrites the base.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use mio::Waker;
use raft_log::snapshot_files::{Manifest, SnapshotFile, SnapshotFiles};
use raft_log::wal::{Files, Storage, Wal, WalError};
use raft_log::{Entry, Index, Position, Raft};
use rustix::io::Errno;

use super::Settings;
use super::resources::{Disk, Reserve, caused_by_exhaustion};
use super::task::Task;
use crate::data_dir;
use crate::store::{SnapshotWriter, StateView, StoreError, has_command_deltas};

/// The number of snapshot files at which the base is rewritten, even if the deltas are small.
const FILES_MAX: usize = 1_000;
/// During a transfer, the base is rewritten only once the deltas exceed their limit by this factor,
/// because a new base would restart the transfer.
const TRANSFER_GRACE_FACTOR: u64 = 4;
/// A snapshot transfer counts as active for this long after its last message.
const TRANSFER_IDLE: Duration = Duration::from_secs(10);
/// Bytes between checks for cancellation and free space.
const CHECK_BYTES: usize = 256 << 10;

/// The minimum amount of deleted data that is worth reclaiming.
const RECLAIM_BYTES_MIN: u64 = 1 << 20;
/// Delay after a snapshot has failed for lack of space.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// How the next snapshot is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    Regular,
    /// Shrinks the database, and drops deleted values from the snapshot.
    Reclaim,
}

/// A thread that writes a base or a delta.
#[derive(Debug)]
struct Job {
    file_id: u64,
    last: Position,
    /// The files that a delta continues; empty for a base.
    previous: Vec<SnapshotFile>,
    task: Task<Arc<[u8]>>,
}

#[derive(Debug)]
pub(super) struct Snapshots {
    pub(super) dir: PathBuf,
    pub(super) files: SnapshotFiles<Files>,
    waker: Arc<Waker>,
    interval_bytes: u64,
    /// Bytes of entries applied since the last snapshot.
    applied_bytes: u64,
    is_requested: bool,
    /// Whether the current snapshot cannot be sent to followers. If so, the next snapshot must not
    /// be a delta on top of it.
    is_unusable: bool,
    /// The index of the snapshot that was last checked for command deltas, and whether it has any.
    inspected: (Index, bool),
    /// The size of the values, and its maximum since space was last reclaimed.
    value_bytes: u64,
    peak_bytes: u64,
    /// The last included index of the most recent inline snapshot that this server has started to
    /// receive.
    pub(super) inline_download: Index,
    failed_at: Option<Instant>,
    /// The job that is writing the snapshot for the next log compaction.
    next: Option<Job>,
    /// A new base, which a later compaction adopts.
    rewrite: Option<Job>,
    last_transfer: Option<Instant>,
    /// The indexes of the snapshot and of the download at the time of the last cleanup. `None`
    /// forces a cleanup.
    cleaned: Option<(Index, Option<Index>)>,
    /// Whether any entry has been applied since startup. Until then, unused files are kept, because
    /// they may belong to a download that will resume.
    has_applied: bool,
    removal: Option<Task<()>>,
}

impl Snapshots {
    pub(super) fn new(
        settings: &Settings,
        raft: &Raft,
        applied_bytes: u64,
        waker: Arc<Waker>,
    ) -> Result<Self> {
        let dir = settings.folder.join(data_dir::SNAPSHOTS);
        let (storage, snapshot) = (Files::new(&dir), raft.log().snapshot());
        // The snapshot is unusable if a file is missing, or if it is inline and larger than
        // followers accept. An old log may hold a state of any size inline.
        let is_unusable = snapshot.id().size > SnapshotWriter::INLINE_MAX
            || !manifest_snapshot_files(snapshot.data())?
                .iter()
                .all(|file| file.is_in(&storage));
        Ok(Self {
            dir,
            files: SnapshotFiles::new(storage),
            waker,
            interval_bytes: settings.snapshot_bytes,
            applied_bytes,
            is_requested: is_unusable,
            is_unusable,
            inspected: (0, false),
            value_bytes: 0,
            // Estimate the peak size of the values as a quarter of the file size, because redb
            // rounds both its pages and its file up to a power of two.
            peak_bytes: fs::metadata(settings.folder.join(data_dir::DATABASE))?.len() / 4,
            inline_download: 0,
            failed_at: None,
            next: None,
            rewrite: None,
            last_transfer: None,
            cleaned: None,
            has_applied: false,
            removal: None,
        })
    }

    pub(super) fn record_applied(&mut self, entries: &[Entry]) {
        self.applied_bytes += entries.iter().map(Entry::size).sum::<u64>();
        self.has_applied |= !entries.is_empty();
    }

    pub(super) fn record_transfer(&mut self) {
        self.last_transfer = Some(Instant::now());
    }

    pub(super) fn is_transferring(&self) -> bool {
        self.last_transfer
            .is_some_and(|last| last.elapsed() < TRANSFER_IDLE)
    }

    pub(super) fn request_snapshot(&mut self) {
        self.is_requested = true;
    }

    /// Requests a snapshot that uses none of the current files.
    pub(super) fn request_replacement(&mut self) {
        self.is_requested |= !self.is_unusable;
        self.is_unusable = true;
    }

    /// Returns whether the current snapshot has deltas in the old format, which holds commands
    /// instead of changed rows. If so, also requests a new snapshot to replace it.
    pub(super) fn replace_if_command_deltas(&mut self, raft: &Raft) -> Result<bool> {
        let snapshot = raft.log().snapshot();
        if self.inspected.0 != snapshot.last().index {
            let found = has_command_deltas(
                &manifest_snapshot_files(snapshot.data())?,
                self.files.storage(),
            );
            self.inspected = (snapshot.last().index, found);
            if found {
                self.request_replacement();
            }
        }
        Ok(self.inspected.1)
    }

    /// Returns the index on which the next delta would be based, so that the store tracks the keys
    /// that change after it. Returns `None` if the next snapshot cannot be a delta.
    pub(super) fn delta_start_index(&self, raft: &Raft) -> Result<Option<Index>> {
        let snapshot = raft.log().snapshot();
        let may_follow =
            self.is_building() || !manifest_snapshot_files(snapshot.data())?.is_empty();
        Ok(may_follow.then_some(snapshot.last().index))
    }

    pub(super) fn is_building(&self) -> bool {
        self.next.is_some()
    }

    /// Whether a snapshot may be taken at `index`, which must normally be later than the current
    /// snapshot. A leader may also replace an unusable snapshot at the same index, because
    /// committing a new entry may need the follower that waits for it.
    fn may_start_at(&self, raft: &Raft, index: Index) -> bool {
        let current = raft.log().snapshot().last().index;
        index > current || index == current && self.is_unusable && raft.leader() == Some(raft.id())
    }

    /// Returns the plan for a snapshot if one is due, which the caller must then start.
    pub(super) fn plan(
        &mut self,
        raft: &Raft,
        applied: Index,
        value_bytes: u64,
        is_disk_low: bool,
    ) -> Option<Plan> {
        (self.value_bytes, self.peak_bytes) = (value_bytes, self.peak_bytes.max(value_bytes));
        if self.is_building()
            || !self.may_start_at(raft, applied)
            || self
                .failed_at
                .is_some_and(|at| at.elapsed() < RETRY_BACKOFF)
        {
            return None;
        }
        // Clear the request flag now, so that a request that arrives later triggers another
        // snapshot.
        let is_due =
            std::mem::take(&mut self.is_requested) || self.applied_bytes >= self.interval_bytes;
        // Deleted data is worth reclaiming only if it is at least as large as the remaining data.
        // Reclaiming rewrites the state, and redb truncates its file only if half of it is free.
        let deleted = self.peak_bytes - value_bytes;
        let may_reclaim =
            is_disk_low || (is_due || deleted >= self.interval_bytes) && !self.is_transferring();
        let frees_segment = is_disk_low && self.applied_bytes >= 2 * Wal::<Files>::SEGMENT_BYTES;
        if may_reclaim && deleted >= value_bytes.max(RECLAIM_BYTES_MIN)
            || frees_segment && value_bytes < self.applied_bytes / 4
        {
            // Cancel any rewrite of the base, because its read view would keep the database from
            // shrinking.
            (self.rewrite, self.peak_bytes) = (None, value_bytes);
            return Some(Plan::Reclaim);
        }
        is_due.then_some(Plan::Regular)
    }

    /// Cancels all jobs, because the state is being replaced.
    pub(super) fn reset(&mut self) {
        (self.next, self.rewrite, self.cleaned) = (None, None, None);
        (self.applied_bytes, self.is_unusable) = (0, false);
        self.inspected = (0, false);
    }

    /// Starts a snapshot of `view`, the state after the entry `last`.
    pub(super) fn start(
        &mut self,
        raft: &Raft,
        last: Position,
        view: StateView,
        plan: Plan,
    ) -> Result<()> {
        // Check again, because a snapshot from the leader may have arrived during the database
        // commit.
        if !self.may_start_at(raft, last.index) {
            self.is_requested |= self.is_unusable;
            return Ok(());
        }
        self.applied_bytes = 0;
        let snapshot = raft.log().snapshot();
        let previous = manifest_snapshot_files(snapshot.data())?;
        let view = Arc::new(view);
        let base_view = view.clone();
        let write_base = move |output: &mut dyn Write| base_view.write(output);
        let is_small = previous
            .first()
            .is_none_or(|base| base.size() <= self.interval_bytes);
        // Write a new base without the deleted values only if it fits on the disk. A failed attempt
        // would use up the space that is reserved for deletions.
        let drops_deleted = plan == Plan::Reclaim
            && Disk::new(&self.dir).has_space_for(self.value_bytes, Reserve::Cleanup);
        let reserve = if drops_deleted {
            Reserve::Cleanup
        } else {
            Reserve::Writes
        };
        let keys = match is_small || self.is_unusable || drops_deleted {
            true => None,
            false => view.keys_changed_after(snapshot.last().index)?,
        };
        let Some(keys) = keys else {
            let inline_max = SnapshotWriter::INLINE_MAX.min(self.interval_bytes);
            self.rewrite = None;
            self.next = Some(self.spawn(last, inline_max, reserve, write_base)?);
            return Ok(());
        };
        if self.rewrite.is_none() && deltas_exceed(&previous, 1) {
            self.rewrite = Some(self.spawn(last, 0, Reserve::Writes, write_base)?);
        }

        let job = self.spawn(last, 0, reserve, move |output| {
            view.write_delta(&keys, output)
        })?;
        self.next = Some(Job { previous, ..job });
        Ok(())
    }

    fn spawn(
        &self,
        last: Position,
        inline_max: u64,
        reserve: Reserve,
        write: impl FnOnce(&mut dyn Write) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<Job> {
        let file_id = getrandom::u64()?;
        let dir = self.dir.clone();
        let task = Task::spawn(&self.waker, move |cancelled| {
            let (mut storage, disk) = (Files::new(&dir), Disk::new(&dir));
            let writer = SnapshotWriter::new(&mut storage, file_id, last, inline_max);
            let mut output = BufWriter::with_capacity(
                CHECK_BYTES,
                SpaceCheckedWriter {
                    writer,
                    disk,
                    reserve,
                    cancelled,
                },
            );
            let written = write(&mut output).and_then(|()| Ok(output.flush()?));
            let (SpaceCheckedWriter { writer, .. }, _) = output.into_parts();
            let data = written.and_then(|()| Ok(writer.finish()?));
            if data.is_err() && !cancelled.load(Ordering::Relaxed) {
                // Remove the partial file now, because on a full disk there would be no later
                // compaction to trigger a cleanup.
                let _missing = storage.remove(&SnapshotFile::name_of(file_id)).is_err();
            }
            Ok(data?)
        })?;
        Ok(Job {
            file_id,
            last,
            previous: Vec::new(),
            task,
        })
    }

    /// Returns the last entry and the data of a finished snapshot.
    pub(super) fn poll(&mut self) -> Result<Option<(Position, Arc<[u8]>)>> {
        let Some((job, data)) = take_finished(&mut self.next) else {
            return Ok(None);
        };
        self.failed_at = data.is_err().then(Instant::now);
        let (mut files, data) = (job.previous, data?);
        if files.is_empty() {
            (self.is_unusable, self.inspected, self.cleaned) = (false, (0, false), None);
            return Ok(Some((job.last, data)));
        }
        files.extend(manifest_snapshot_files(&data)?);
        if !self.is_transferring() || deltas_exceed(&files, TRANSFER_GRACE_FACTOR) {
            match take_finished(&mut self.rewrite) {
                None => {}
                // Ignore a rewrite that ran out of resources. The delta is enough to compact the
                // log, and the next snapshot retries the rewrite.
                Some((_, Err(error))) if caused_by_exhaustion(&error) => {}
                Some((rewrite, base)) => {
                    files.retain(|file| file.last().index > rewrite.last.index);
                    files = [manifest_snapshot_files(&base?)?, files].concat();
                }
            }
        }
        Ok(Some((job.last, Manifest { files }.encode())))
    }

    /// Removes unused files, if the snapshot or the download has changed. Must not be called while
    /// a snapshot is being installed.
    pub(super) fn remove_unused_files(&mut self, raft: &Raft) -> Result<()> {
        if let Some(removed) = self.removal.as_ref().and_then(Task::poll) {
            self.removal = None;
            removed?;
        }
        let download = self.files.downloading(raft);
        let current = Some((raft.log().snapshot().last().index, download));
        let may_resume = !self.has_applied && download.is_none();
        if self.cleaned == current
            || may_resume
            || self.removal.is_some()
            || !raft.is_snapshot_durable()
        {
            return Ok(());
        }
        self.cleaned = current;
        let mut paths = Vec::new();
        for name in self.files.unused(raft)? {
            let mut jobs = self.next.iter().chain(&self.rewrite);
            if name.ends_with(".part") {
                // Remove a partial download through the storage, which still has the file open.
                self.files
                    .storage_mut()
                    .remove(&name)
                    .map_err(WalError::from)?;
            } else if jobs.all(|job| SnapshotFile::name_of(job.file_id) != name) {
                // Removing a large file is slow, so rename it now and remove it in the background.
                // The rename keeps a download from reusing the file.
                let path = self
                    .dir
                    .join(format!("unused-{:016x}.snap", getrandom::u64()?));
                fs::rename(self.dir.join(name), &path)?;
                paths.push(path);
            }
        }
        if !paths.is_empty() {
            let remove = move |_: &AtomicBool| Ok(paths.iter().try_for_each(fs::remove_file)?);
            self.removal = Some(Task::spawn(&self.waker, remove)?);
        }
        Ok(())
    }
}

fn take_finished(job: &mut Option<Job>) -> Option<(Job, Result<Arc<[u8]>>)> {
    let data = job.as_ref()?.task.poll()?;
    Some((job.take()?, data))
}

/// The files of a snapshot; none if it is inline.
pub(super) fn manifest_snapshot_files(data: &[u8]) -> Result<Vec<SnapshotFile>> {
    Ok(Manifest::decode(data)?.unwrap_or_default().files)
}

/// Whether the total size or the number of the deltas has reached `factor` times the threshold for
/// writing a new base.
fn deltas_exceed(files: &[SnapshotFile], factor: u64) -> bool {
    files.split_first().is_some_and(|(base, deltas)| {
        deltas.iter().map(SnapshotFile::size).sum::<u64>() / factor >= base.size()
            || (files.len() / FILES_MAX) as u64 >= factor
    })
}

/// A snapshot writer that fails if the job is cancelled, or if a write would use disk space that is
/// reserved for the WAL.
struct SpaceCheckedWriter<'a> {
    writer: SnapshotWriter<'a>,
    disk: Disk,
    reserve: Reserve,
    cancelled: &'a AtomicBool,
}

impl Write for SpaceCheckedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(Errno::CANCELED.into());
        }
        if !self.disk.has_space_for(bytes.len() as u64, self.reserve) {
            return Err(Errno::NOSPC.into());
        }
        self.writer.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}
