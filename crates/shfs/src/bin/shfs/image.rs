//! Volume images in files of the host: locking, and replacing an old image by a new one.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::Path;

use disk_image::{Access, DiskImage, Format, OpenError, Options};
use durable_files::NewFile;
use shfs::{Device, HostFile, Store};

use crate::Result;

/// An image, locked against machines that use it.
pub(crate) struct Image(DiskImage);

impl Image {
    /// Opens an image, and locks it against writers. If `write` is set, also locks it against
    /// readers.
    fn open(path: &Path, write: bool) -> Result<Self> {
        let access = if write { Access::Write } else { Access::Read };
        let mut options = Options::from(access);
        options.format = Some(Format::Raw);
        match DiskImage::open(path, options) {
            Ok(image) => Ok(Self(image)),
            Err(OpenError::Read { .. } | OpenError::Written { .. }) => {
                let path = path.display();
                Err(
                    format!("{path}: another program uses it, such as a server: end it first")
                        .into(),
                )
            }
            Err(OpenError::File { path, source }) => {
                Err(format!("{}: {source}", path.display()).into())
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn open_store(path: &str, write: bool) -> Result<Store<Self>> {
        let store = Store::open(Self::open(Path::new(path), write)?);
        store.map_err(|error| format!("{path}: {error}").into())
    }
}

impl Device for Image {
    type Error = io::Error;

    fn sectors(&self) -> u64 {
        self.0.sectors()
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        self.0.read(sector, into)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.0.write(sector, from)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The destination of a new volume: a temporary file that replaces the old one when complete, or a
/// block device.
pub(crate) struct NewImage {
    /// `None` for a device.
    replacement: Option<NewFile>,
    /// The old image, locked until the new one is complete.
    _old: Option<Image>,
}

impl NewImage {
    /// Starts a volume of `length` bytes at `path`.
    pub(crate) fn create(path: &Path, length: u64) -> Result<(Self, HostFile)> {
        let failed = |error: io::Error| format!("{}: {error}", path.display());
        let old = fs::metadata(path).ok();
        let is_device = old.as_ref().is_some_and(|old| !old.is_file());
        let has_content = is_device || old.as_ref().is_some_and(|old| old.len() > 0);
        let mut image = Self {
            replacement: None,
            _old: has_content.then(|| Image::open(path, true)).transpose()?,
        };
        if is_device {
            let device = OpenOptions::new().read(true).write(true).open(path);
            return Ok((image, HostFile::new(device.map_err(failed)?)?));
        }
        let replacement = NewFile::create_published(path).map_err(failed)?;
        let file = replacement.file().try_clone()?;
        file.set_len(length)?;
        if let Some(old) = old {
            file.set_permissions(old.permissions())?;
        }
        image.replacement = Some(replacement);
        Ok((image, HostFile::new(file)?))
    }

    /// Moves the complete volume to its final path.
    pub(crate) fn finish(self, device: &HostFile) -> Result<()> {
        device.sync()?;
        if let Some(replacement) = self.replacement {
            replacement.keep()?;
        }
        Ok(())
    }
}
