//! A disk image that can be detached while its VM migrates to another host.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::image::{Access, DiskImage};
use crate::Disk;

/// A disk image whose VM may migrate to another host. Clones refer to the same image, so the VM and
/// the migration code can each hold a handle.
///
/// A writable image can only have one user. The source must pause its VM, flush and
/// [close](Self::close) the image before the destination [opens](Self::open) it. While the image is
/// detached, all I/O requests fail.
///
/// ```
/// use disk_image::{Access, DiskImage, MovableImage};
///
/// let file = tempfile::NamedTempFile::new()?;
/// file.as_file().set_len(4096)?;
/// let source = MovableImage::new(DiskImage::open(&file, Access::Write)?);
/// let destination = MovableImage::detached(source.sectors());
///
/// source.flush()?;
/// source.close();
/// destination.open(DiskImage::open(&file, Access::Write)?)?;
/// assert!(destination.is_open());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct MovableImage {
    image: Arc<Mutex<Option<DiskImage>>>,
    sectors: u64,
    access: Access,
    is_migratable: bool,
}

/// The image's size or access mode does not match the VM's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the image has {found} sectors for {found_access:?}, and the machine's disk has {sectors} for {access:?}"
)]
pub struct ImageMismatch {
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
    /// Wraps an open image, which starts out attached.
    #[must_use]
    pub fn new(image: DiskImage) -> Self {
        Self {
            sectors: image.sectors(),
            access: image.access(),
            is_migratable: true,
            image: Arc::new(Mutex::new(Some(image))),
        }
    }

    /// Creates a placeholder for a writable image that the migration source still has open.
    #[must_use]
    pub fn detached(sectors: u64) -> Self {
        Self {
            image: Arc::default(),
            sectors,
            access: Access::Write,
            is_migratable: true,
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

    /// Returns whether the image is handed over during migration. False if it was created with
    /// [`From`].
    #[must_use]
    pub fn is_migratable(&self) -> bool {
        self.is_migratable
    }

    /// Returns whether the image is attached.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.image.lock().is_some()
    }

    /// Attaches an image after another machine has closed it.
    ///
    /// # Errors
    ///
    /// Fails if the image's size or access mode does not match the VM's disk.
    pub fn open(&self, image: DiskImage) -> Result<(), ImageMismatch> {
        let (found, found_access) = (image.sectors(), image.access());
        if (found, found_access) != (self.sectors, self.access) {
            return Err(ImageMismatch {
                found,
                found_access,
                sectors: self.sectors,
                access: self.access,
            });
        }
        *self.image.lock() = Some(image);
        Ok(())
    }

    /// Waits until all data written in place is durable.
    ///
    /// # Errors
    ///
    /// Fails if the image is detached or an I/O error occurs. After a failure, the migration
    /// destination must not use the image.
    pub fn flush(&self) -> io::Result<()> {
        self.with(DiskImage::flush)
    }

    /// Detaches the image, so that another machine can open it. It must have been
    /// [flushed](Self::flush) since the last write.
    pub fn close(&self) {
        // Release the mutex before closing the file, which may write cached data.
        let image = self.image.lock().take();
        drop(image);
    }

    /// Calls `operation` with the image.
    ///
    /// # Errors
    ///
    /// Returns the error of `operation`, or [`io::ErrorKind::NotConnected`] if the image is
    /// detached.
    pub fn with<T>(
        &self,
        operation: impl FnOnce(&mut DiskImage) -> io::Result<T>,
    ) -> io::Result<T> {
        match &mut *self.image.lock() {
            Some(image) => operation(image),
            None => Err(io::Error::new(io::ErrorKind::NotConnected, IMAGE_DETACHED)),
        }
    }
}

/// An image that is never migrated.
impl From<DiskImage> for MovableImage {
    fn from(image: DiskImage) -> Self {
        Self {
            is_migratable: false,
            ..Self::new(image)
        }
    }
}

impl Disk for MovableImage {
    fn sectors(&self) -> u64 {
        self.sectors
    }

    fn read(&mut self, sector: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.with(|image| image.read(sector, buffer))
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

const IMAGE_DETACHED: &str = "another machine has the disk's image";
