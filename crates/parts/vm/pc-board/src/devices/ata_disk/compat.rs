//! The deprecated ATA image API of the first two releases.
#![allow(deprecated, reason = "this module defines the deprecated API")]

use std::io;
use std::path::Path;

use disk_image::{Access, OpenError};
use guest_boot::kernel::Format;
use pc_devices::{SECTOR, Sectors};

/// A disk whose writes stay in memory and are lost when it is dropped.
#[derive(Debug)]
#[deprecated(
    since = "0.1.0",
    note = "open a `disk_image::DiskImage` with `Access::Snapshot`, for `AtaDisk::new`"
)]
pub struct DiskImage(pub(crate) disk_image::DiskImage);

/// Why a file cannot be a disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[deprecated(since = "0.1.0", note = "a `disk_image::DiskImage` has `OpenError`")]
pub enum DiskError {
    /// The file cannot be read.
    #[error("cannot read the disk {path}")]
    File {
        /// The file.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The image is not raw. No longer returned: supported formats open, and others yield `Image`.
    #[error("{path} is {format}")]
    Format {
        /// The file.
        path: String,
        /// The detected format.
        format: Format,
    },
    /// Any other image error.
    #[error(transparent)]
    Image(OpenError),
}

impl DiskImage {
    /// Opens an image file or block device.
    ///
    /// # Errors
    ///
    /// When the file cannot be read, or is an image of a format that is not known.
    pub fn open(path: &Path) -> Result<Self, DiskError> {
        let image = disk_image::DiskImage::open(path, Access::Snapshot);
        image.map(Self).map_err(|error| {
            let path = path.display().to_string();
            let source = match error {
                OpenError::File { source, .. } => source,
                OpenError::NotFound { .. } => io::ErrorKind::NotFound.into(),
                OpenError::Folder { .. } => io::ErrorKind::IsADirectory.into(),
                other => return DiskError::Image(other),
            };
            DiskError::File { path, source }
        })
    }
}

/// Later writes are private to each clone.
impl Clone for DiskImage {
    fn clone(&self) -> Self {
        Self(self.0.fork().expect("no image is written in place"))
    }
}

/// Creates an in-memory disk. A trailing partial sector is dropped.
impl From<Vec<u8>> for DiskImage {
    fn from(mut bytes: Vec<u8>) -> Self {
        bytes.truncate(bytes.len() / SECTOR * SECTOR);
        Self(bytes.into())
    }
}

impl Sectors for DiskImage {
    fn count(&self) -> u64 {
        self.0.sectors()
    }

    fn read(&mut self, lba: u64, data: &mut [u8; SECTOR]) -> bool {
        self.0.read(lba, data).is_ok()
    }

    fn write(&mut self, lba: u64, data: &[u8; SECTOR]) -> bool {
        self.0.write(lba, data).is_ok()
    }
}
