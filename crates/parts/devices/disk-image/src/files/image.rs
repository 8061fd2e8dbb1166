//! Disk images, which can be writable, read-only, or covered by an in-memory overlay.

use std::fmt;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::base::Base;
use super::error::OpenError;
use super::format::{Format, QCOW_MAGIC};
use super::overlay::{Block, InvalidBlock, Overlay};
use crate::{Disk, SECTOR};

/// A raw or qcow2 disk image, accessed in 512-byte sectors. The [crate documentation](crate) has an
/// example.
pub struct DiskImage {
    /// The base image, which is shared between forks. An image opened with [`Access::Write`] is
    /// never shared.
    pub(super) base: Arc<Base>,
    pub(super) overlay: Option<Overlay>,
    sectors: u64,
    access: Access,
    /// Whether the raw format was probed instead of specified. Writes of a qcow2 header are then
    /// rejected.
    pub(super) is_probed_raw: bool,
}

/// How an image may be accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Access {
    /// The image is written in place. The file is locked against all other use.
    Write,
    /// The image is read-only; writes fail.
    Read,
    /// Writes go to an in-memory overlay, which is discarded on drop. The image is not changed.
    Snapshot,
}

/// Restricts which files an image may use as its backing file or external data file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Backing {
    /// Only files in the image's directory or its subdirectories. This keeps an untrusted image
    /// from exposing arbitrary host files to the guest.
    #[default]
    SameFolder,
    /// The image may refer to any file of the host.
    Anywhere,
}

/// Options for opening an image. Converting an [`Access`] gives the defaults for that mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// How the image may be accessed.
    pub access: Access,
    /// The image format. If `None`, the format is detected from the first bytes of the file.
    pub format: Option<Format>,
    /// The files that the image may refer to.
    pub backing: Backing,
    /// The size limit in bytes of the in-memory overlay in snapshot mode. Writes that would exceed
    /// the limit fail as if the disk were full.
    pub memory_max: u64,
}

impl From<Access> for Options {
    fn from(access: Access) -> Self {
        Self {
            access,
            format: None,
            backing: Backing::default(),
            memory_max: u64::MAX,
        }
    }
}

impl DiskImage {
    /// Opens a file or block device as a disk. An incomplete last sector is padded with zeros.
    ///
    /// If `path` is a pipe, its entire contents are read into memory. A pipe cannot be opened for
    /// writing in place.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, empty, locked, corrupt or in an unsupported format, or if a
    /// backing file cannot be used.
    pub fn open(path: impl AsRef<Path>, options: impl Into<Options>) -> Result<Self, OpenError> {
        let (path, options) = (path.as_ref(), options.into());
        Self::from_base(Base::open(path, options)?, path, options)
    }

    /// Like [`open`](Self::open), for a file that is already open, for instance in a jailed VMM.
    /// The file is not locked: its owner must prevent conflicting access. An empty file is a disk
    /// without sectors.
    ///
    /// # Errors
    ///
    /// Like [`open`](Self::open).
    pub fn from_file(file: File, options: impl Into<Options>) -> Result<Self, OpenError> {
        let options = options.into();
        let base = Base::from_file(file, options)?;
        match base.length() {
            0 => Ok(Self::with_base(base, options, options.format.is_none())),
            _ => Self::from_base(base, Path::new("the file"), options),
        }
    }

    fn from_base(base: Base, path: &Path, options: Options) -> Result<Self, OpenError> {
        match base.length() {
            0 => {
                let path = path.to_owned();
                return Err(OpenError::Empty { path });
            }
            1..=LENGTH_MAX => {}
            _ => return Err(OpenError::file(path, io::ErrorKind::FileTooLarge.into())),
        }
        let is_probed_raw = options.format.is_none() && base.format() == Format::Raw;
        Ok(Self::with_base(base, options, is_probed_raw))
    }

    fn with_base(base: Base, options: Options, is_probed_raw: bool) -> Self {
        let overlay = options.access == Access::Snapshot;
        Self {
            sectors: base.length().div_ceil(SECTOR as u64),
            base: Arc::new(base),
            overlay: overlay.then(|| Overlay::new(options.memory_max)),
            access: options.access,
            is_probed_raw,
        }
    }

    /// Returns the capacity in sectors.
    #[must_use]
    pub fn sectors(&self) -> u64 {
        self.sectors
    }

    /// Returns the access mode.
    #[must_use]
    pub fn access(&self) -> Access {
        self.access
    }

    /// Returns the format of the image.
    #[must_use]
    pub fn format(&self) -> Format {
        self.base.format()
    }

    /// Returns whether the whole disk is in this process's memory: it was created from bytes, or
    /// read from a pipe.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        matches!(*self.base, Base::Memory(_))
    }

    /// Reads whole sectors, starting with `sector`.
    ///
    /// # Errors
    ///
    /// Fails if the range exceeds the disk or is not a multiple of the sector size, and on I/O
    /// errors.
    pub fn read(&self, sector: u64, buffer: &mut [u8]) -> io::Result<()> {
        let offset = self.offset(sector, buffer.len() as u64)?;
        match &self.overlay {
            Some(overlay) => overlay.read(&self.base, offset, buffer),
            None => self.base.read(offset, buffer),
        }
    }

    /// Writes whole sectors, starting with `sector`.
    ///
    /// # Errors
    ///
    /// Fails like [`read`](Self::read), and if the disk is read-only or the overlay is full.
    ///
    /// If the raw format was probed, writing a qcow2 header to sector 0 also fails. The next open
    /// would treat the image as qcow2, with a backing file of the guest's choice.
    pub fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        let offset = self.offset(sector, from.len() as u64)?;
        match (self.access, &mut self.overlay) {
            (_, Some(overlay)) => overlay.write(&self.base, offset, from),
            (Access::Write, None) => {
                if self.is_probed_raw && offset == 0 && from.starts_with(QCOW_MAGIC) {
                    return Err(io::Error::new(
                        io::ErrorKind::PermissionDenied,
                        QCOW_HEADER_REJECTED,
                    ));
                }
                self.base.write(offset, from)
            }
            _ => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        }
    }

    /// Waits until all data written in place is durable.
    ///
    /// # Errors
    ///
    /// Returns the host's I/O error. Some written data may have been lost.
    pub fn flush(&mut self) -> io::Result<()> {
        match self.access {
            Access::Write => self.base.flush(),
            Access::Read | Access::Snapshot => Ok(()),
        }
    }

    /// Discards `count` sectors.
    ///
    /// If the image is written in place, this punches a hole that reads as zeros. Nothing happens
    /// if the file system or the image format does not support holes. In snapshot mode, this frees
    /// overlay memory.
    ///
    /// # Errors
    ///
    /// Like [`write`](Self::write).
    pub fn discard(&mut self, sector: u64, count: u64) -> io::Result<()> {
        let (offset, length) = self.range(sector, count)?;
        if let Some(overlay) = &mut self.overlay {
            overlay.discard(offset, length);
            return Ok(());
        }
        self.modify_base(length, |base| base.discard(offset, length))
    }

    /// Fills `count` sectors with zeros. If `may_unmap` is set, this may punch a hole in the file.
    ///
    /// # Errors
    ///
    /// Like [`write`](Self::write).
    pub fn write_zeroes(&mut self, sector: u64, count: u64, may_unmap: bool) -> io::Result<()> {
        let (offset, length) = self.range(sector, count)?;
        if let Some(overlay) = &mut self.overlay {
            return overlay.write_zeroes(&self.base, offset, length);
        }
        self.modify_base(length, |base| base.write_zeroes(offset, length, may_unmap))
    }

    /// Creates a copy-on-write clone that shares the base image and includes all writes so far.
    /// Later writes to either disk do not affect the other. Returns `None` if the image is written
    /// in place.
    #[must_use]
    pub fn fork(&self) -> Option<Self> {
        (self.access != Access::Write).then(|| Self {
            base: Arc::clone(&self.base),
            overlay: self.overlay.clone(),
            ..*self
        })
    }

    /// Returns the blocks of the in-memory overlay with their first sectors, in ascending order.
    /// Empty unless the access mode is [`Access::Snapshot`].
    pub fn overlay_blocks(&self) -> impl Iterator<Item = (u64, &Block)> {
        self.overlay.iter().flat_map(Overlay::blocks)
    }

    /// Replaces the overlay with blocks that [`overlay_blocks`](Self::overlay_blocks) returned for
    /// the same image. A disk that is not in snapshot mode rejects every block.
    ///
    /// # Errors
    ///
    /// Fails at the first block that is misaligned or outside the disk. Earlier blocks stay
    /// restored.
    pub fn restore<'b>(
        &mut self,
        blocks: impl IntoIterator<Item = (u64, &'b Block)>,
    ) -> Result<(), InvalidBlock> {
        let sectors = self.sectors;
        if let Some(overlay) = &mut self.overlay {
            overlay.clear();
        }
        for (sector, block) in blocks {
            let overlay = self.overlay.as_mut().filter(|_| sector < sectors);
            let restored = overlay.and_then(|overlay| overlay.restore(sector, block));
            restored.ok_or(InvalidBlock { sector, sectors })?;
        }
        Ok(())
    }

    /// Applies `change` to the base image, which must be writable. Does nothing if `length` is 0.
    fn modify_base(
        &mut self,
        length: u64,
        change: impl FnOnce(&mut Base) -> io::Result<()>,
    ) -> io::Result<()> {
        if length == 0 {
            return Ok(());
        }
        match (self.access, Arc::get_mut(&mut self.base)) {
            (Access::Write, Some(base)) => change(base),
            _ => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        }
    }

    /// Returns the byte offset of `sector`. Fails unless `length` is a whole number of sectors and
    /// the range lies within the disk.
    pub(super) fn offset(&self, sector: u64, length: u64) -> io::Result<u64> {
        if !length.is_multiple_of(SECTOR as u64) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let (offset, _) = self.range(sector, length / SECTOR as u64)?;
        Ok(offset)
    }

    fn range(&self, sector: u64, count: u64) -> io::Result<(u64, u64)> {
        let end = sector.checked_add(count);
        if end.is_none_or(|end| end > self.sectors) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // These products cannot overflow, because a disk's length in bytes fits in 63 bits.
        Ok((sector * SECTOR as u64, count * SECTOR as u64))
    }
}

impl Disk for DiskImage {
    fn sectors(&self) -> u64 {
        self.sectors
    }

    fn read(&mut self, sector: u64, buffer: &mut [u8]) -> io::Result<()> {
        Self::read(self, sector, buffer)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.write(sector, from)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flush()
    }

    fn discard(&mut self, sector: u64, count: u64) -> io::Result<()> {
        self.discard(sector, count)
    }

    fn write_zeroes(&mut self, sector: u64, count: u64, may_unmap: bool) -> io::Result<()> {
        self.write_zeroes(sector, count, may_unmap)
    }
}

/// Creates an in-memory disk in snapshot mode with the given contents.
impl From<Vec<u8>> for DiskImage {
    fn from(bytes: Vec<u8>) -> Self {
        Self::with_base(Base::Memory(bytes), Access::Snapshot.into(), false)
    }
}

impl fmt::Debug for DiskImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskImage")
            .field("access", &self.access)
            .field("format", &self.format())
            .field("sectors", &self.sectors)
            .field("written", &self.overlay.as_ref().map(Overlay::count))
            .finish_non_exhaustive()
    }
}

/// Maximum disk size in bytes: the largest file offset. A qcow2 header can claim more.
const LENGTH_MAX: u64 = i64::MAX as u64;

const QCOW_HEADER_REJECTED: &str =
    "a raw disk would begin as a qcow2 image does: open it as raw by name";
