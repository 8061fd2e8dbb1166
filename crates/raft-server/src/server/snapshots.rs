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
use raft_log::wal::{Files, Storage, WalError};
use raft_log::{Entry, Index, Position, Raft};
use rustix::io::Errno;

use super::Settings;
use super::resources::{Disk, caused_by_exhaustion};
use super::task::Task;
use crate::data_dir;
use crate::store::{SnapshotWriter, StateView, StoreError, write_delta};
use crate::tls::random;

/// Number of files at which the base is rewritten regardless of their size.
const FILES_MAX: usize = 1_000;
/// A new base would restart a transfer, so it waits until the deltas are this many times too large.
const TRANSFER_GRACE_FACTOR: u64 = 4;
/// A transfer counts as active for this long after a block.
const TRANSFER_IDLE: Duration = Duration::from_secs(10);
/// Bytes between checks for cancellation and free space.
const CHECK_BYTES: usize = 256 << 10;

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
    /// Whether followers cannot get the current snapshot, so that the next must not build on it.
    is_unusable: bool,
    /// The job that the next compaction waits for.
    next: Option<Job>,
    /// A new base, which a later compaction adopts.
    rewrite: Option<Job>,
    last_transfer: Option<Instant>,
    /// The snapshot and download at the last cleanup. `None` forces a cleanup.
    cleaned: Option<(Index, Option<Index>)>,
    /// Whether entries were applied since startup. Before that, unused files may belong to a
    /// download that will resume.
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
        // Earlier releases stored any state inline, even beyond the size that followers accept.
        let is_unusable = snapshot.id().size > SnapshotWriter::INLINE_MAX
            || !files_of(snapshot.data())?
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
        self.has_applied = true;
    }

    pub(super) fn record_transfer(&mut self) {
        self.last_transfer = Some(Instant::now());
    }

    pub(super) fn is_transferring(&self) -> bool {
        self.last_transfer
            .is_some_and(|last| last.elapsed() < TRANSFER_IDLE)
    }

    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    /// Requests a snapshot that uses none of the current files.
    pub(super) fn replace_damaged(&mut self) {
        self.is_requested |= !self.is_unusable;
        self.is_unusable = true;
    }

    pub(super) fn is_building(&self) -> bool {
        self.next.is_some()
    }

    pub(super) fn is_due(&self, raft: &Raft, applied: Index) -> bool {
        (self.is_requested || self.applied_bytes >= self.interval_bytes)
            && applied > raft.log().snapshot().last().index
            && !self.is_building()
    }

    /// Cancels all jobs, because the state is being replaced.
    pub(super) fn reset(&mut self) {
        (self.next, self.rewrite, self.cleaned) = (None, None, None);
        (self.applied_bytes, self.is_unusable) = (0, false);
    }

    /// Starts a snapshot of `view`, the state after the entry `last`.
    pub(super) fn start(&mut self, raft: &Raft, last: Position, view: StateView) -> Result<()> {
        // A snapshot from the leader may have arrived during the database commit.
        if !self.is_due(raft, last.index) {
            return Ok(());
        }
        (self.applied_bytes, self.is_requested) = (0, false);
        let snapshot = raft.log().snapshot();
        let previous = files_of(snapshot.data())?;
        let write_base = move |output: &mut dyn Write| view.write(output);
        let is_small = previous
            .first()
            .is_none_or(|base| base.size() <= self.interval_bytes);
        if is_small || self.is_unusable {
            let inline_max = SnapshotWriter::INLINE_MAX.min(self.interval_bytes);
            self.rewrite = None;
            self.next = Some(self.spawn(last, inline_max, write_base)?);
            return Ok(());
        }
        if self.rewrite.is_none() && deltas_exceed(&previous, 1) {
            self.rewrite = Some(self.spawn(last, 0, write_base)?);
        }
        let entries = raft
            .log()
            .slice(snapshot.last().index + 1, last.index, u64::MAX);
        let job = self.spawn(last, 0, move |output| write_delta(&entries, output))?;
        self.next = Some(Job { previous, ..job });
        Ok(())
    }

    fn spawn(
        &self,
        last: Position,
        inline_max: u64,
        write: impl FnOnce(&mut dyn Write) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<Job> {
        let (file_id, dir) = (random()?, self.dir.clone());
        let task = Task::spawn(&self.waker, move |cancelled| {
            let (mut storage, disk) = (Files::new(&dir), Disk::new(&dir));
            let writer = SnapshotWriter::new(&mut storage, file_id, last, inline_max);
            let mut output = BufWriter::with_capacity(
                CHECK_BYTES,
                Guarded {
                    writer,
                    disk,
                    cancelled,
                },
            );
            let written = write(&mut output).and_then(|()| Ok(output.flush()?));
            let (Guarded { writer, .. }, _) = output.into_parts();
            let data = written.and_then(|()| Ok(writer.finish()?));
            if data.is_err() && !cancelled.load(Ordering::Relaxed) {
                // Free the space now. On a full disk, no compaction would trigger a cleanup.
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
        let (mut files, data) = (job.previous, data?);
        if files.is_empty() {
            self.is_unusable = false;
            return Ok(Some((job.last, data)));
        }
        files.extend(files_of(&data)?);
        if !self.is_transferring() || deltas_exceed(&files, TRANSFER_GRACE_FACTOR) {
            match take_finished(&mut self.rewrite) {
                None => {}
                // The delta is enough to compact the log. The next snapshot retries the rewrite.
                Some((_, Err(error))) if caused_by_exhaustion(&error) => {}
                Some((rewrite, base)) => {
                    files.retain(|file| file.last().index > rewrite.last.index);
                    files = [files_of(&base?)?, files].concat();
                }
            }
        }
        Ok(Some((job.last, Manifest { files }.encode())))
    }

    /// Removes unused files, if the snapshot or the download has changed. No snapshot may be being
    /// installed.
    pub(super) fn clean_up(&mut self, raft: &Raft) -> Result<()> {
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
                // The storage still has this file open.
                self.files
                    .storage_mut()
                    .remove(&name)
                    .map_err(WalError::from)?;
            } else if jobs.all(|job| SnapshotFile::name_of(job.file_id) != name) {
                // Removing a large file is slow. The new name keeps a download from relying on it.
                let path = self.dir.join(format!("unused-{:016x}.snap", random()?));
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
pub(super) fn files_of(data: &[u8]) -> Result<Vec<SnapshotFile>> {
    Ok(Manifest::decode(data)?.unwrap_or_default().files)
}

/// Whether the deltas have reached `factor` times the size or number that justifies a new base.
fn deltas_exceed(files: &[SnapshotFile], factor: u64) -> bool {
    files.split_first().is_some_and(|(base, deltas)| {
        deltas.iter().map(SnapshotFile::size).sum::<u64>() / factor >= base.size()
            || (files.len() / FILES_MAX) as u64 >= factor
    })
}

/// Fails on cancellation, and before the snapshot takes the disk space that the WAL needs.
struct Guarded<'a> {
    writer: SnapshotWriter<'a>,
    disk: Disk,
    cancelled: &'a AtomicBool,
}

impl Write for Guarded<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(Errno::CANCELED.into());
        }
        if !self.disk.has_space_for(bytes.len() as u64) {
            return Err(Errno::NOSPC.into());
        }
        self.writer.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}
