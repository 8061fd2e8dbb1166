//! A disk image that can be detached while its VM migrates to another host.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::image::{Access, DiskImage};
use crate::Disk;

/// A disk image whose VM may migrate to another host. Clones share the image: one belongs to the
/// VM, one to the migration code.
///
/// An image that is written in place can only have one user. So its machine must be paused, saved
/// and [closed](Self::close) first, and only then may the other [open](Self::open) its own. In
/// between, the disk exists but every request fails.
#[derive(Clone, Debug)]
pub struct MovableImage {
    image: Arc<Mutex<Option<DiskImage>>>,
    sectors: u64,
    access: Access,
    moves: bool,
}

/// The image differs from the one that the machine had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the image has {found} sectors for {found_access:?}, and the machine's disk has {sectors} for {access:?}"
)]
pub struct OtherImage {
    /// Number of sectors of the image.
    pub found: u64,
    /// How the image may be accessed.
    pub found_access: Access,
    /// Number of sectors of the machine's disk.
    pub sectors: u64,
    /// How the VM accesses its disk.
    pub access: Access,
}

impl MovableImage {
    /// Creates an attached image.
    #[must_use]
    pub fn new(image: DiskImage) -> Self {
        Self {
            sectors: image.sectors(),
            access: image.access(),
            moves: true,
            image: Arc::new(Mutex::new(Some(image))),
        }
    }

    /// Creates a detached image with this number of sectors, which another machine is still writing
    /// in place.
    #[must_use]
    pub fn elsewhere(sectors: u64) -> Self {
        Self {
            image: Arc::default(),
            sectors,
            access: Access::Write,
            moves: true,
        }
    }

    /// Number of sectors.
    #[must_use]
    pub fn sectors(&self) -> u64 {
        self.sectors
    }

    /// How the image may be accessed.
    #[must_use]
    pub fn access(&self) -> Access {
        self.access
    }

    /// Returns whether the image is to be opened on the destination host; false if it was
    /// [created](From) from an image alone.
    #[must_use]
    pub fn moves(&self) -> bool {
        self.moves
    }

    /// Returns whether the image is attached.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.lock().is_some()
    }

    /// Attaches an image after another machine has closed it.
    ///
    /// # Errors
    ///
    /// If the image's size or access mode differs from that of the VM's disk.
    pub fn open(&self, image: DiskImage) -> Result<(), OtherImage> {
        let (found, found_access) = (image.sectors(), image.access());
        if (found, found_access) != (self.sectors, self.access) {
            return Err(OtherImage {
                found,
                found_access,
                sectors: self.sectors,
                access: self.access,
            });
        }
        *self.lock() = Some(image);
        Ok(())
    }

    /// Waits until all data written in place is durable.
    ///
    /// # Errors
    ///
    /// The host's error. Another machine must not use the image then.
    pub fn flush(&self) -> io::Result<()> {
        self.with(DiskImage::flush)
    }

    /// Detaches the image, so that another machine can open it. It must have been
    /// [flushed](Self::flush) since the last write.
    pub fn close(&self) {
        // Closes the file after the lock is released.
        let image = self.lock().take();
        drop(image);
    }

    /// Calls `what` with the image.
    ///
    /// # Errors
    ///
    /// The error of `what`, or that another machine has the image.
    pub fn with<T>(&self, what: impl FnOnce(&mut DiskImage) -> io::Result<T>) -> io::Result<T> {
        match &mut *self.lock() {
            Some(image) => what(image),
            None => Err(io::Error::new(io::ErrorKind::NotConnected, ELSEWHERE)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<DiskImage>> {
        self.image.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An image that is never migrated.
impl From<DiskImage> for MovableImage {
    fn from(image: DiskImage) -> Self {
        Self {
            moves: false,
            ..Self::new(image)
        }
    }
}

impl Disk for MovableImage {
    fn sectors(&self) -> u64 {
        self.sectors
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        self.with(|image| image.read(sector, into))
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.with(|image| image.write(sector, from))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.with(DiskImage::flush)
    }

    fn discard(&mut self, sector: u64, count: u64) -> io::Result<()> {
        self.with(|image| image.discard(sector, count))
    }

    fn write_zeroes(&mut self, sector: u64, count: u64, may_unmap: bool) -> io::Result<()> {
        self.with(|image| image.write_zeroes(sector, count, may_unmap))
    }
}

const ELSEWHERE: &str = "another machine has the disk's image";
