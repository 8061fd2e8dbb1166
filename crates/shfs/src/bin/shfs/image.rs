//! Volume images in files of the host: locking, and replacing an old image by a new one.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::process;

use disk_image::{Access, DiskImage, Format, OpenError, Options};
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
    path: PathBuf,
    /// The temporary file; `None` for a device.
    beside: Option<PathBuf>,
    /// The old image, locked until the new one is complete.
    _old: Option<Image>,
}

impl NewImage {
    /// Starts a volume of `length` bytes at `path`.
    pub(crate) fn create(path: &Path, length: u64) -> Result<(Self, HostFile)> {
        // Resolve symbolic links, so that a link is kept and refers to the new file afterwards.
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let failed = |path: &Path, error: io::Error| format!("{}: {error}", path.display());
        let old = fs::metadata(&path);
        let has_content = old
            .as_ref()
            .is_ok_and(|old| !old.is_file() || old.len() > 0);
        let old_image = has_content.then(|| Image::open(&path, true)).transpose()?;
        if old.as_ref().is_ok_and(|old| !old.is_file()) {
            let file = OpenOptions::new().read(true).write(true).open(&path);
            let file = file.map_err(|error| failed(&path, error))?;
            let new = Self {
                path,
                beside: None,
                _old: old_image,
            };
            return Ok((new, HostFile::new(file)?));
        }
        let name = path.file_name().ok_or("a volume needs a name")?;
        let mut name = name.to_owned();
        name.push(format!(".new-{}", process::id()));
        let beside = path.with_file_name(name);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&beside);
        let file = file.map_err(|error| failed(&beside, error))?;
        let new = Self {
            path,
            beside: Some(beside),
            _old: old_image,
        };
        file.set_len(length)?;
        if let Ok(old) = old {
            file.set_permissions(old.permissions())?;
        }
        Ok((new, HostFile::new(file)?))
    }

    /// Moves the complete volume to its final path.
    pub(crate) fn finish(mut self, device: &HostFile) -> Result<()> {
        device.sync()?;
        if let Some(beside) = &self.beside {
            fs::rename(beside, &self.path)?;
            self.beside = None;
            durable_files::sync_parent(&self.path)?;
        }
        Ok(())
    }
}

impl Drop for NewImage {
    /// Removes an incomplete volume; the old one is unchanged.
    fn drop(&mut self) {
        if let Some(beside) = &self.beside {
            let _ = fs::remove_file(beside);
        }
    }
}
