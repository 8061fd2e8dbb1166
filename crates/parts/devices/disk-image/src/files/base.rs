//! The base image: a raw file, a qcow2 file, or bytes in memory.

use std::fs::{File, OpenOptions, read_link};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::error::OpenError;
use super::format::{Format, ProbedFormat};
use super::image::{Access, Options};
use super::lock::{Conflict, Lock, lock};
#[cfg(feature = "qcow2")]
use super::qcow2::Qcow2Image;
use super::raw::RawFile;

/// The base image, which holds a disk's contents apart from any overlay.
#[derive(Debug)]
pub(crate) enum Base {
    Memory(Vec<u8>),
    Raw(RawFile),
    #[cfg(feature = "qcow2")]
    Qcow2(Qcow2Image),
}

impl Base {
    pub(crate) fn open(path: &Path, options: Options) -> Result<Self, OpenError> {
        let error = |source| OpenError::file(path, source);
        let write = options.access == Access::Write;
        let file = OpenOptions::new().read(true).write(write).open(path);
        Self::probe_and_lock(file.map_err(error)?, path, options, false, lock)
    }

    /// Uses a file that is already open. Its owner must prevent conflicting access.
    pub(crate) fn from_file(file: File, options: Options) -> Result<Self, OpenError> {
        // Backing files are resolved relative to the image, so recover its path.
        let link = format!("/proc/self/fd/{}", file.as_raw_fd());
        let path = read_link(&link).unwrap_or_else(|_| link.into());
        Self::probe_and_lock(file, &path, options, true, |_, _| Ok(Lock::none()))
    }

    fn probe_and_lock(
        mut file: File,
        path: &Path,
        options: Options,
        allow_empty: bool,
        lock: impl FnOnce(&File, bool) -> Result<Lock, Conflict>,
    ) -> Result<Self, OpenError> {
        let error = |source| OpenError::file(path, source);
        if file.metadata().map_err(error)?.is_dir() {
            let path = path.to_owned();
            return Err(OpenError::Folder { path });
        }
        // A pipe has no length, and can only be read once.
        let Ok(length) = file.seek(SeekFrom::End(0)) else {
            return Self::read_all(file, path, options);
        };
        let mut header = vec![0; PROBE_BYTES.min(usize::try_from(length).unwrap_or(PROBE_BYTES))];
        file.read_exact_at(&mut header, 0).map_err(error)?;
        let format = match length {
            0 if allow_empty => Format::Raw,
            _ => select_format(&header, path, options)?,
        };
        let lock = lock(&file, options.access == Access::Write).map_err(|conflict| {
            let path = path.to_owned();
            match conflict {
                Conflict::Writer => OpenError::Written { path },
                Conflict::Reader => OpenError::Read { path },
            }
        })?;
        match format {
            #[cfg(feature = "qcow2")]
            Format::Qcow2 => Qcow2Image::open(&file, lock, path, options).map(Self::Qcow2),
            _ => Ok(Self::Raw(RawFile::new(file, length, lock))),
        }
    }

    fn read_all(mut file: File, path: &Path, options: Options) -> Result<Self, OpenError> {
        let error = |source| OpenError::file(path, source);
        if options.access == Access::Write {
            return Err(error(io::ErrorKind::NotSeekable.into()));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(error)?;
        let header = &bytes[..bytes.len().min(PROBE_BYTES)];
        match select_format(header, path, options)? {
            Format::Raw => Ok(Self::Memory(bytes)),
            Format::Qcow2 => Err(error(io::ErrorKind::NotSeekable.into())),
        }
    }

    /// Returns the length of the disk in bytes.
    pub(crate) fn length(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::Raw(file) => file.length(),
            #[cfg(feature = "qcow2")]
            Self::Qcow2(image) => image.length(),
        }
    }

    pub(crate) fn format(&self) -> Format {
        match self {
            Self::Memory(_) | Self::Raw(_) => Format::Raw,
            #[cfg(feature = "qcow2")]
            Self::Qcow2(_) => Format::Qcow2,
        }
    }

    /// Fills `buffer` from `offset`. If the file ends within its last sector, the rest of that
    /// sector reads as zeros.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self {
            Self::Memory(bytes) => {
                let start = usize::try_from(offset).unwrap_or(usize::MAX);
                let available = bytes.get(start..).unwrap_or_default();
                let available = &available[..available.len().min(buffer.len())];
                let (filled, rest) = buffer.split_at_mut(available.len());
                filled.copy_from_slice(available);
                rest.fill(0);
                Ok(())
            }
            Self::Raw(file) => file.read(offset, buffer),
            #[cfg(feature = "qcow2")]
            Self::Qcow2(image) => image.read(offset, buffer),
        }
    }

    /// Writes to the image in place. This is never called for an in-memory image, whose writes
    /// always go to an overlay.
    pub(crate) fn write(&self, offset: u64, from: &[u8]) -> io::Result<()> {
        match self {
            Self::Memory(_) => Err(io::ErrorKind::Unsupported.into()),
            Self::Raw(file) => file.write(offset, from),
            #[cfg(feature = "qcow2")]
            Self::Qcow2(image) => image.write(offset, from),
        }
    }

    pub(crate) fn flush(&self) -> io::Result<()> {
        match self {
            Self::Memory(_) => Ok(()),
            Self::Raw(file) => file.flush(),
            #[cfg(feature = "qcow2")]
            Self::Qcow2(image) => image.flush(),
        }
    }

    /// Discards a byte range. Afterwards, the range may read as zeros or keep its contents.
    pub(crate) fn discard(&mut self, offset: u64, length: u64) -> io::Result<()> {
        match self {
            Self::Memory(_) => Err(io::ErrorKind::Unsupported.into()),
            Self::Raw(file) => file.discard(offset, length),
            #[cfg(feature = "qcow2")]
            Self::Qcow2(image) => image.discard(offset, length),
        }
    }

    pub(crate) fn write_zeroes(
        &mut self,
        offset: u64,
        length: u64,
        may_unmap: bool,
    ) -> io::Result<()> {
        match self {
            Self::Memory(_) => Err(io::ErrorKind::Unsupported.into()),
            Self::Raw(file) => file.write_zeroes(offset, length, may_unmap),
            #[cfg(feature = "qcow2")]
            Self::Qcow2(image) => image.write_zeroes(offset, length, may_unmap),
        }
    }
}

/// Determines the format of a file from its header, or from the options.
fn select_format(header: &[u8], path: &Path, options: Options) -> Result<Format, OpenError> {
    let path = path.to_owned();
    if header.is_empty() {
        return Err(OpenError::Empty { path });
    }
    match (options.format, ProbedFormat::probe(header)) {
        // An explicit raw format skips probing, since the guest controls the first sector.
        (Some(Format::Raw), _) => Ok(Format::Raw),
        (_, ProbedFormat::Foreign(format)) => Err(OpenError::Foreign { path, format }),
        (None, ProbedFormat::Supported(format)) => Ok(format),
        (Some(Format::Qcow2), ProbedFormat::Supported(Format::Qcow2)) => Ok(Format::Qcow2),
        (Some(Format::Qcow2), ProbedFormat::Supported(Format::Raw)) => {
            let source = io::Error::new(
                io::ErrorKind::InvalidData,
                "it does not start like a qcow2 file",
            );
            Err(OpenError::File { path, source })
        }
    }
}

/// Number of bytes that are needed to detect formats.
const PROBE_BYTES: usize = 512;
