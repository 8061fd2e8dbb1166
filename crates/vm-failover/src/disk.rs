//! The guest's disk: each host has a copy, and both guests write the same data to theirs.

mod original;

use std::fs::File;
use std::hash::{Hash, Hasher};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, ensure};
use live_migration::PageSet;
use machine::disk_image::{Access, BLOCK, Disk, DiskImage, Format, SECTOR};
use machine::kernel::Ram;
use machine::virtio::{Backed, Backend};
use machine::{Board, PlugError, Section, StateError, VirtioSlot};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use twox_hash::XxHash3_64;
use virtio_blk::{BlkConfig, BlkState, VirtioBlk};

use crate::memory::{self, Paged, Pages};
use original::OriginalContent;

/// A host's copy of the disk. Clones share the same copy: one belongs to the guest, one to the
/// thread that sends the disk to a new backup.
#[derive(Clone, Debug)]
pub(crate) struct DiskCopy(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    image: DiskImage,
    file: PathBuf,
    /// A hash of everything that the guest has written. The other host has the same.
    written: u64,
    /// Blocks written since they were sent to a new backup.
    changed: Option<PageSet>,
    /// The disk's original content, if the guest may have to start again from it.
    first: Option<OriginalContent>,
    /// Whether the guest's output is released. Until then flushes can wait: nobody relies on this
    /// copy yet.
    leads: bool,
    unflushed: usize,
    /// The first error of the host's file. The other host may not have the same error, so the guest
    /// must not see it, and this guest's output must no longer be released.
    failure: Option<io::Error>,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    device: BlkState,
    written: u64,
    /// A hash of some blocks, at a different position after each write.
    sample: u64,
}

impl DiskCopy {
    /// Opens the disk of a guest that starts here: `file` is written in place.
    pub(crate) fn open(file: &Path) -> Result<Self> {
        let image = DiskImage::open(file, Access::Write)?;
        ensure!(
            image.format() == Format::Raw,
            "{} is not a raw image: convert it with `qemu-img convert -O raw`",
            file.display()
        );
        let disk = Self::new(image, file)?;
        disk.lock().leads = true;
        Ok(disk)
    }

    /// Like [`open`](Self::open), for a follower in a cluster, whose guest may have to [start
    /// again](Self::reset_to_start).
    pub(crate) fn of_member(file: &Path) -> Result<Self> {
        let disk = Self::open(file)?;
        ensure!(
            disk.sectors() <= SECTORS_OF_MEMBERS_MAX,
            "{} is larger than 512 MiB, the limit in a cluster, where copies of the guest contain everything written to the disk",
            file.display()
        );
        let mut state = disk.lock();
        state.leads = false;
        state.first = Some(OriginalContent::new(folder(file))?);
        drop(state);
        Ok(disk)
    }

    /// Undoes all writes of the guest.
    pub(crate) fn reset_to_start(&self) -> Result<()> {
        let mut state = self.lock();
        let State { image, first, .. } = &mut *state;
        let put_back = first.as_mut().map_or(Ok(()), |first| first.put_back(image));
        put_back.with_context(|| format!("{}", state.file.display()))?;
        state.written = 0;
        state.leads = false;
        Ok(())
    }

    /// Adds the whole content to a digest.
    pub(crate) fn digest(&self, digest: &mut impl Hasher) {
        for pages in memory::read_all(self) {
            pages.hash(digest);
        }
    }

    /// Returns the blocks that turn a disk with the same original content into this one.
    pub(crate) fn changes_from_original(&self) -> Vec<Pages> {
        let mut written = PageSet::new(self.layout().0);
        if let Some(first) = &self.lock().first {
            for block in first.written() {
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
            written: 0,
            changed: None,
            first: None,
            leads: false,
            unflushed: 0,
            failure: None,
        }))))
    }

    pub(crate) fn plug(self, board: &mut Board, ram: &Ram) -> Result<(), PlugError> {
        let device = VirtioBlk::new(BlkConfig::new(self.sectors()));
        let disk = Backed::over("replicated disk", device, self);
        board.plug(|socket| VirtioSlot::new(disk, ram, socket))
    }

    /// Returns the host's error, if any. The guest cannot continue here after one.
    pub(crate) fn check(&self) -> Result<()> {
        let mut state = self.lock();
        match state.failure.take() {
            Some(error) => Err(error).with_context(|| format!("{}", state.file.display())),
            None => Ok(()),
        }
    }

    /// Starts to release the guest's output: everything that the guest has flushed is synced to the
    /// host's storage first, and from now on at each flush.
    pub(crate) fn lead(&self) -> Result<()> {
        let mut state = self.lock();
        state.leads = true;
        let flushed = state.image.flush();
        flushed.with_context(|| format!("{}", state.file.display()))
    }

    /// Starts to record written blocks.
    pub(crate) fn watch(&self) {
        let blocks = self.layout().0;
        self.lock().changed = Some(PageSet::new(blocks));
    }

    /// Returns the blocks written since the last call.
    pub(crate) fn take_changed(&self) -> PageSet {
        let mut none = PageSet::new(self.layout().0);
        if let Some(changed) = &mut self.lock().changed {
            std::mem::swap(changed, &mut none);
        }
        none
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Paged for DiskCopy {
    fn layout(&self) -> (u64, usize) {
        (self.sectors().div_ceil(SECTORS), BLOCK)
    }

    fn read_pages(&self, first: u64, into: &mut [u8]) {
        let mut state = self.lock();
        let there = bytes_within_disk(&state.image, first, into.len());
        let read = state.image.read(first * SECTORS, &mut into[..there]);
        state.keep(read);
    }

    fn write_pages(&self, first: u64, from: &[u8]) {
        let mut state = self.lock();
        let there = bytes_within_disk(&state.image, first, from.len());
        state.save_original(first * SECTORS, there);
        let written = state.image.write(first * SECTORS, &from[..there]);
        state.keep(written);
        state.unflushed += there;
        state.flush_if_due();
    }
}

impl State {
    /// Flushes early, so that little is left to do at a takeover.
    fn flush_if_due(&mut self) {
        if self.leads || self.unflushed >= UNFLUSHED_MAX {
            self.unflushed = 0;
            let flushed = self.image.flush();
            self.keep(flushed);
        }
    }

    fn keep(&mut self, done: io::Result<()>) {
        if let Err(error) = done {
            self.failure.get_or_insert(error);
        }
    }

    /// Returns the result of a request for the guest.
    fn answer(&mut self, done: io::Result<()>) -> io::Result<()> {
        match done {
            // The image itself rejects this request, on the other host too.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error),
            done => {
                self.keep(done);
                Ok(())
            }
        }
    }

    /// Saves the original content of blocks that are about to be written.
    fn save_original(&mut self, sector: u64, bytes: usize) {
        if let Some(first) = &mut self.first {
            let kept = first.keep(&self.image, blocks(sector, bytes));
            self.keep(kept);
        }
    }

    /// Records a write by the guest; `what` is a hash of it.
    fn note(&mut self, sector: u64, bytes: usize, what: u64) {
        self.save_original(sector, bytes);
        let parts = [self.written, sector, what].map(u64::to_le_bytes);
        self.written = XxHash3_64::oneshot(parts.as_flattened());
        self.unflushed += bytes;
        if let Some(changed) = &mut self.changed {
            for block in blocks(sector, bytes) {
                changed.insert(block);
            }
        }
    }
}

impl Disk for DiskCopy {
    fn sectors(&self) -> u64 {
        self.lock().image.sectors()
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        let mut state = self.lock();
        let read = state.image.read(sector, into);
        state.answer(read)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        let mut state = self.lock();
        state.note(sector, from.len(), XxHash3_64::oneshot(from));
        let written = state.image.write(sector, from);
        state.answer(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.lock().flush_if_due();
        Ok(())
    }

    /// Not every host's file system supports holes, and both copies must read the same.
    fn discard(&mut self, sector: u64, count: u64) -> io::Result<()> {
        self.write_zeroes(sector, count, true)
    }

    fn write_zeroes(&mut self, sector: u64, count: u64, may_unmap: bool) -> io::Result<()> {
        let mut state = self.lock();
        let bytes = usize::try_from(count).map_err(io::Error::other)? * SECTOR;
        state.note(sector, bytes, count);
        let zeroed = state.image.write_zeroes(sector, count, may_unmap);
        state.answer(zeroed)
    }
}

impl Backend<VirtioBlk> for DiskCopy {
    fn save(&mut self, device: &VirtioBlk) -> Result<Section, StateError> {
        let written = self.lock().written;
        let saved = Saved {
            device: device.state(),
            written,
            sample: self.sample(written),
        };
        Ok(Section::new(1, &saved))
    }

    fn restore(&mut self, device: &mut VirtioBlk, saved: &Section) -> Result<(), StateError> {
        let saved: Saved = saved.get(1)?;
        device.restore(&saved.device).map_err(StateError::invalid)?;
        if self.sample(saved.written) != saved.sample {
            return Err(StateError::invalid(
                "the disk differs from the other host's copy",
            ));
        }
        self.lock().written = saved.written;
        Ok(())
    }
}

impl DiskCopy {
    /// Returns a hash of the blocks at a position that `number` selects.
    fn sample(&self, number: u64) -> u64 {
        let mut bytes = vec![0; SAMPLE * BLOCK];
        self.read_pages(number % self.layout().0, &mut bytes);
        XxHash3_64::oneshot(&bytes)
    }
}

/// A copy that is being received. The existing file is kept until the copy is complete.
#[derive(Debug)]
pub(crate) struct IncomingDisk {
    copy: DiskCopy,
    temporary: NamedTempFile,
    file: PathBuf,
}

impl IncomingDisk {
    pub(crate) fn new(file: &Path, sectors: u64) -> Result<Self> {
        let named = || format!("cannot create a copy of the disk at {}", file.display());
        if let Ok(found) = file.metadata() {
            ensure!(found.is_file(), "{} is not a regular file", file.display());
            // Fails if another host uses the file as its copy.
            DiskImage::open(file, Access::Write)?;
        }
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let temporary = NamedTempFile::with_prefix_in(format!("{name}.copy-"), folder(file));
        let temporary = temporary.with_context(named)?;
        ensure!(
            (1..=SECTORS_MAX).contains(&sectors),
            "the other host's disk of {sectors} sectors is larger than the limit of {SECTORS_MAX}"
        );
        let length = sectors * SECTOR as u64;
        temporary.as_file().set_len(length).with_context(named)?;
        let image = DiskImage::open(temporary.path(), Access::Write)?;
        Ok(Self {
            copy: DiskCopy::new(image, file)?,
            temporary,
            file: file.to_owned(),
        })
    }

    pub(crate) fn copy(&self) -> &DiskCopy {
        &self.copy
    }

    /// Completes the copy, for a guest that continues with it.
    pub(crate) fn finish(self) -> Result<()> {
        let named = || self.file.display().to_string();
        self.copy.check()?;
        self.copy.lock().image.flush().with_context(named)?;
        self.temporary.persist(&self.file).with_context(named)?;
        sync_parent_dir(&self.file).with_context(named)
    }
}

/// Makes a file's directory entry durable, by syncing its parent directory.
fn sync_parent_dir(file: &Path) -> io::Result<()> {
    match File::open(folder(file))?.sync_all() {
        // Some file systems do not support fsync on a directory.
        Err(error) if error.kind() != ErrorKind::InvalidInput => Err(error),
        _ => Ok(()),
    }
}

/// Returns the blocks covered by `bytes` bytes from `sector` on.
fn blocks(sector: u64, bytes: usize) -> Range<u64> {
    let end = sector + (bytes / SECTOR) as u64;
    sector / SECTORS..end.div_ceil(SECTORS)
}

/// How many of `length` bytes from block `first` on belong to the disk, which may end inside its
/// last block.
fn bytes_within_disk(image: &DiskImage, first: u64, length: usize) -> usize {
    let left = image.sectors().saturating_sub(first * SECTORS);
    let left = usize::try_from(left).unwrap_or(usize::MAX);
    length.min(left.saturating_mul(SECTOR))
}

fn folder(file: &Path) -> &Path {
    let folder = file.parent().filter(|folder| *folder != Path::new(""));
    folder.unwrap_or_else(|| Path::new("."))
}

/// Sectors per block.
const SECTORS: u64 = (BLOCK / SECTOR) as u64;
/// Size limit of a disk: 128 GiB.
const SECTORS_MAX: u64 = 1 << 28;
/// Size limit of the disk in a cluster: 512 MiB.
const SECTORS_OF_MEMBERS_MAX: u64 = 1 << 20;
/// Blocks compared at a time.
const SAMPLE: usize = 16;
/// Maximum number of unflushed bytes while the host follows.
const UNFLUSHED_MAX: usize = 16 << 20;

#[cfg(test)]
mod tests;
