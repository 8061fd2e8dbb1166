//! The guest's disk. Each host has its own copy, and the copies stay equal because every replica of
//! the guest makes the same writes.

mod original;

use std::hash::{Hash, Hasher};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use durable_files::{parent_dir, sync_parent};
use live_migration::PageSet;
use machine::Board;
use machine::devices::disk_image::{Access, BLOCK, Disk, DiskImage, Format, SECTOR};
use machine::devices::virtio::{Backed, Backend};
use machine::devices::{PlugError, Section, StateError, VirtioSlot};
use machine::kernel::Ram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use twox_hash::XxHash3_64;
use virtio_blk::{BlkConfig, BlkState, VirtioBlk};

use crate::memory::{self, PageStore, Pages};
use original::UndoLog;

/// A handle to this host's copy of the disk. Clones refer to the same copy, so that a thread can
/// send the disk to a new backup while the guest uses it.
#[derive(Clone, Debug)]
pub(crate) struct ReplicatedDisk(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    image: DiskImage,
    file: PathBuf,
    /// A running hash of all guest writes, which must be equal on both hosts.
    write_hash: u64,
    /// Blocks written since they were sent to a new backup.
    dirty_blocks: Option<PageSet>,
    /// The disk's original content. It is kept only if the guest may have to restart from the
    /// beginning.
    original: Option<UndoLog>,
    /// Whether this host is the primary. A backup may defer flushes, because no client depends on
    /// its copy yet.
    is_primary: bool,
    unflushed_bytes: usize,
    /// The first I/O error on the image file. Showing the error to the guest would make it diverge
    /// from its replica, so the host stops instead.
    failure: Option<io::Error>,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    device: BlkState,
    written: u64,
    /// A hash of a few blocks at a pseudo-random offset, to detect differing copies.
    sample: u64,
}

impl ReplicatedDisk {
    /// Opens the disk of a guest that boots on this host. `file` is modified in place.
    pub(crate) fn open(file: &Path) -> Result<Self> {
        let image = DiskImage::open(file, Access::Write)?;
        ensure!(
            image.format() == Format::Raw,
            "{} is not a raw image: convert it with `qemu-img convert -O raw`",
            file.display()
        );
        let disk = Self::new(image, file)?;
        disk.0.lock().is_primary = true;
        Ok(disk)
    }

    /// Like [`open`](Self::open), but keeps an undo log. A cluster member needs the undo log
    /// because its guest may have to [restart](Self::reset_to_start).
    pub(crate) fn open_with_undo_log(file: &Path) -> Result<Self> {
        let disk = Self::open(file)?;
        ensure!(
            disk.sectors() <= CLUSTER_SECTORS_MAX,
            "{} is larger than 512 MiB, the limit in a cluster, where copies of the guest contain everything written to the disk",
            file.display()
        );
        let mut state = disk.0.lock();
        state.is_primary = false;
        state.original = Some(UndoLog::new(parent_dir(file))?);
        drop(state);
        Ok(disk)
    }

    /// Undoes all writes of the guest.
    pub(crate) fn reset_to_start(&self) -> Result<()> {
        let mut state = self.0.lock();
        let State {
            image, original, ..
        } = &mut *state;
        let roll_back = original
            .as_mut()
            .map_or(Ok(()), |original| original.roll_back(image));
        roll_back.with_context(|| format!("{}", state.file.display()))?;
        state.write_hash = 0;
        state.is_primary = false;
        Ok(())
    }

    /// Adds the whole content to a digest.
    pub(crate) fn digest(&self, digest: &mut impl Hasher) {
        for pages in memory::read_all(self) {
            pages.hash(digest);
        }
    }

    /// Returns the current content of every block written since the disk was in its original state.
    pub(crate) fn changes_from_original(&self) -> Vec<Pages> {
        let mut written = PageSet::new(self.layout().0);
        if let Some(original) = &self.0.lock().original {
            for block in original.modified_blocks() {
                written.insert(block);
            }
        }
        memory::read(self, &written).collect()
    }

    fn new(image: DiskImage, file: &Path) -> Result<Self> {
        let sectors = image.sectors();
        ensure!(
            sectors <= SECTORS_MAX,
            "{} is larger than 128 GiB, the limit for copies to a backup",
            file.display()
        );
        Ok(Self(Arc::new(Mutex::new(State {
            image,
            file: file.to_owned(),
            write_hash: 0,
            dirty_blocks: None,
            original: None,
            is_primary: false,
            unflushed_bytes: 0,
            failure: None,
        }))))
    }

    pub(crate) fn plug(self, board: &mut Board, ram: &Ram) -> Result<(), PlugError> {
        let device = VirtioBlk::new(BlkConfig::new(self.sectors()));
        let disk = Backed::over("replicated disk", device, self);
        board.plug(|socket| VirtioSlot::new(disk, ram, socket))
    }

    /// Fails if the image file has had an I/O error. After such an error, this host cannot keep
    /// running the guest.
    pub(crate) fn check_io_error(&self) -> Result<()> {
        let mut state = self.0.lock();
        match state.failure.take() {
            Some(error) => Err(error).with_context(|| format!("{}", state.file.display())),
            None => Ok(()),
        }
    }

    /// Makes this copy the primary's disk. The file is synced now, and whenever the guest flushes
    /// from now on.
    pub(crate) fn promote(&self) -> Result<()> {
        let mut state = self.0.lock();
        state.is_primary = true;
        let flushed = state.image.flush();
        flushed.with_context(|| format!("{}", state.file.display()))
    }

    /// Starts to record written blocks.
    pub(crate) fn start_dirty_log(&self) {
        let blocks = self.layout().0;
        self.0.lock().dirty_blocks = Some(PageSet::new(blocks));
    }

    /// Returns the blocks written since the last call.
    pub(crate) fn take_dirty_blocks(&self) -> PageSet {
        let mut dirty = PageSet::new(self.layout().0);
        if let Some(dirty_blocks) = &mut self.0.lock().dirty_blocks {
            std::mem::swap(dirty_blocks, &mut dirty);
        }
        dirty
    }
}

impl PageStore for ReplicatedDisk {
    fn layout(&self) -> (u64, usize) {
        (self.sectors().div_ceil(SECTORS_PER_BLOCK), BLOCK)
    }

    fn read_pages(&self, first: u64, into: &mut [u8]) {
        let mut state = self.0.lock();
        let length = bytes_within_disk(&state.image, first, into.len());
        let read = state
            .image
            .read(first * SECTORS_PER_BLOCK, &mut into[..length]);
        state.record_error(read);
    }

    fn write_pages(&self, first: u64, from: &[u8]) {
        let mut state = self.0.lock();
        let length = bytes_within_disk(&state.image, first, from.len());
        state.save_to_undo_log(first * SECTORS_PER_BLOCK, length);
        let written = state
            .image
            .write(first * SECTORS_PER_BLOCK, &from[..length]);
        state.record_error(written);
        state.unflushed_bytes += length;
        state.flush_if_due();
    }
}

impl State {
    /// Flushes the image file if necessary. The primary always flushes. A backup flushes just often
    /// enough to keep failover short.
    fn flush_if_due(&mut self) {
        if self.is_primary || self.unflushed_bytes >= UNFLUSHED_MAX {
            self.unflushed_bytes = 0;
            let flushed = self.image.flush();
            self.record_error(flushed);
        }
    }

    fn record_error(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.failure.get_or_insert(error);
        }
    }

    /// Converts the result of a disk request into the result that the guest sees. A host I/O error
    /// is recorded, and the guest sees success.
    fn hide_host_error(&mut self, result: io::Result<()>) -> io::Result<()> {
        match result {
            // Pass a rejected write on to the guest. The error is deterministic, so both replicas
            // see it.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error),
            result => {
                self.record_error(result);
                Ok(())
            }
        }
    }

    /// Saves the original content of blocks that are about to be written.
    fn save_to_undo_log(&mut self, sector: u64, bytes: usize) {
        if let Some(original) = &mut self.original {
            let saved = original.save_blocks(&self.image, block_range(sector, bytes));
            self.record_error(saved);
        }
    }

    /// Records a write by the guest. `data_hash` is a hash of the written data.
    fn record_write(&mut self, sector: u64, bytes: usize, data_hash: u64) {
        self.save_to_undo_log(sector, bytes);
        // The hash is chained, so it depends on the order of writes. It is part of the device state
        // that the hosts compare.
        let parts = [self.write_hash, sector, data_hash].map(u64::to_le_bytes);
        self.write_hash = XxHash3_64::oneshot(parts.as_flattened());
        self.unflushed_bytes += bytes;
        if let Some(dirty_blocks) = &mut self.dirty_blocks {
            for block in block_range(sector, bytes) {
                dirty_blocks.insert(block);
            }
        }
    }
}

impl Disk for ReplicatedDisk {
    fn sectors(&self) -> u64 {
        self.0.lock().image.sectors()
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        let mut state = self.0.lock();
        let read = state.image.read(sector, into);
        state.hide_host_error(read)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        let mut state = self.0.lock();
        state.record_write(sector, from.len(), XxHash3_64::oneshot(from));
        let written = state.image.write(sector, from);
        state.hide_host_error(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.lock().flush_if_due();
        Ok(())
    }

    /// Writes zeros instead of discarding, because the result of a real discard depends on the
    /// host's file system.
    fn discard(&mut self, sector: u64, count: u64) -> io::Result<()> {
        self.write_zeroes(sector, count, true)
    }

    fn write_zeroes(&mut self, sector: u64, count: u64, may_unmap: bool) -> io::Result<()> {
        let mut state = self.0.lock();
        let bytes = usize::try_from(count).map_err(io::Error::other)? * SECTOR;
        state.record_write(sector, bytes, count);
        let zeroed = state.image.write_zeroes(sector, count, may_unmap);
        state.hide_host_error(zeroed)
    }
}

impl Backend<VirtioBlk> for ReplicatedDisk {
    const NEEDS_RETRIES: bool = false;

    fn save(&mut self, device: &VirtioBlk) -> Result<Section, StateError> {
        let written = self.0.lock().write_hash;
        let saved = Saved {
            device: device.state(),
            written,
            sample: self.hash_sample(written),
        };
        Ok(Section::new(1, &saved))
    }

    fn restore(&mut self, device: &mut VirtioBlk, saved: &Section) -> Result<(), StateError> {
        let saved: Saved = saved.get(1)?;
        device.restore(&saved.device).map_err(StateError::invalid)?;
        if self.hash_sample(saved.written) != saved.sample {
            return Err(StateError::invalid(
                "the disk differs from the other host's copy",
            ));
        }
        self.0.lock().write_hash = saved.written;
        Ok(())
    }
}

impl ReplicatedDisk {
    /// Returns a hash of the blocks at a position that `number` selects.
    fn hash_sample(&self, number: u64) -> u64 {
        let mut bytes = vec![0; SAMPLE_BLOCKS * BLOCK];
        self.read_pages(number % self.layout().0, &mut bytes);
        XxHash3_64::oneshot(&bytes)
    }
}

/// A disk that is being received from the primary. It replaces the existing file only when
/// complete.
#[derive(Debug)]
pub(crate) struct IncomingDisk {
    copy: ReplicatedDisk,
    temporary: NamedTempFile,
    file: PathBuf,
}

impl IncomingDisk {
    pub(crate) fn new(file: &Path, sectors: u64) -> Result<Self> {
        let context = || format!("cannot create a copy of the disk at {}", file.display());
        if let Ok(found) = file.metadata() {
            ensure!(found.is_file(), "{} is not a regular file", file.display());
            // Open the existing file for writing, which fails if another host is using it as its
            // copy.
            DiskImage::open(file, Access::Write)?;
        }
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let temporary = NamedTempFile::with_prefix_in(format!("{name}.copy-"), parent_dir(file));
        let temporary = temporary.with_context(context)?;
        ensure!(
            (1..=SECTORS_MAX).contains(&sectors),
            "the other host's disk of {sectors} sectors is larger than the limit of {SECTORS_MAX}"
        );
        let length = sectors * SECTOR as u64;
        temporary.as_file().set_len(length).with_context(context)?;
        let image = DiskImage::open(temporary.path(), Access::Write)?;
        Ok(Self {
            copy: ReplicatedDisk::new(image, file)?,
            temporary,
            file: file.to_owned(),
        })
    }

    pub(crate) fn as_disk(&self) -> &ReplicatedDisk {
        &self.copy
    }

    /// Syncs the received copy and moves it to its final path.
    pub(crate) fn finish(self) -> Result<()> {
        let context = || self.file.display().to_string();
        self.copy.check_io_error()?;
        // Sync before the rename, so that a crash leaves either the old file or the complete copy.
        self.copy.0.lock().image.flush().with_context(context)?;
        self.temporary.persist(&self.file).with_context(context)?;
        sync_parent(&self.file).with_context(context)
    }
}

/// Returns the blocks covered by `bytes` bytes starting at `sector`.
fn block_range(sector: u64, bytes: usize) -> Range<u64> {
    let end = sector + (bytes / SECTOR) as u64;
    sector / SECTORS_PER_BLOCK..end.div_ceil(SECTORS_PER_BLOCK)
}

/// Clamps `length` so that an access starting at block `first` stays within the disk. The disk's
/// last block may be partial.
fn bytes_within_disk(image: &DiskImage, first: u64, length: usize) -> usize {
    let remaining = image.sectors().saturating_sub(first * SECTORS_PER_BLOCK);
    let remaining = usize::try_from(remaining).unwrap_or(usize::MAX);
    length.min(remaining.saturating_mul(SECTOR))
}

/// Sectors per block.
const SECTORS_PER_BLOCK: u64 = (BLOCK / SECTOR) as u64;
/// Size limit of a disk: 128 GiB.
const SECTORS_MAX: u64 = 1 << 28;
/// Size limit of the disk in a cluster: 512 MiB.
const CLUSTER_SECTORS_MAX: u64 = 1 << 20;
/// Number of blocks hashed to compare two copies of the disk.
const SAMPLE_BLOCKS: usize = 16;
/// Maximum number of unflushed bytes on a backup.
const UNFLUSHED_MAX: usize = 16 << 20;

#[cfg(test)]
mod tests;
