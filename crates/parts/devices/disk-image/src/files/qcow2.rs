//! qcow2 images, read with the `imago` library.

use std::cell::RefCell;
use std::fs;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use imago::file::File as Storage;
use imago::format::gate::ImplicitOpenGate;
use imago::qcow2::Qcow2;
use imago::{FormatAccess, FormatDriverBuilder, StorageOpenOptions};

use super::error::OpenError;
use super::format::{Format, ProbedFormat};
use super::header::Header;
use super::image::{Access, Backing, Options};
use super::lock::{Lock, lock};
use super::raw::write_zeros;
use super::refcounts;
use super::tables::MetadataTracker;
use crate::SECTOR;

/// A qcow2 image and the files that it refers to.
#[derive(Debug)]
pub(crate) struct Qcow2Image {
    /// The open image. It writes back its caches when dropped, so this field must be declared
    /// before the locks.
    image: FormatAccess<Storage>,
    /// Whether clusters may be marked as zero. Otherwise zeros are written like other data.
    has_zero_clusters: bool,
    tables: MetadataTracker,
    _locks: Vec<Lock>,
}

impl Qcow2Image {
    pub(crate) fn open(
        file: &fs::File,
        lock: Lock,
        path: &Path,
        options: Options,
    ) -> Result<Self, OpenError> {
        let write = options.access == Access::Write;
        let error = |source| OpenError::file(path, source);
        let header = Header::read(file).map_err(error)?;
        if write {
            refcounts::check_metadata_refcounts(file, &header).map_err(error)?;
            // Opening for writing clears the autoclear features, which invalidates dirty bitmaps.
            // Try a read-only open first, so that a rejected image stays unchanged.
            if header.autoclear != 0 {
                let file = file.try_clone().map_err(error)?;
                open(file, &header, path, options.backing, false)?;
            }
        }
        let tables = MetadataTracker::new(file, &header).map_err(error)?;
        let clone = file.try_clone().map_err(error)?;
        let opened = open(clone, &header, path, options.backing, write);
        if write {
            header.restore_raw_data_bit(file).map_err(error)?;
        }
        let (image, mut locks) = opened?;
        locks.push(lock);
        // Version 2 has no zero clusters, and a raw data file must contain the zeros itself.
        // `imago`'s arithmetic overflows when it zeroes part of a disk smaller than one cluster.
        let has_zero_clusters = header.version > 2
            && !header.has_raw_data_file()
            && image.size() >= header.cluster_size().map_err(error)?;
        Ok(Self {
            image,
            has_zero_clusters,
            tables,
            _locks: locks,
        })
    }

    pub(crate) fn length(&self) -> u64 {
        self.image.size()
    }

    /// Fills `buffer` from `offset`. Bytes past the end of the image read as zeros.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let available = self.length().saturating_sub(offset);
        let available = usize::try_from(available)
            .map_or(buffer.len(), |available| available.min(buffer.len()));
        let (available, rest) = buffer.split_at_mut(available);
        rest.fill(0);
        self.image.read(available, offset)
    }

    pub(crate) fn write(&self, offset: u64, from: &[u8]) -> io::Result<()> {
        self.image.write(from, offset)?;
        self.flush_new_metadata(offset, from.len() as u64)
    }

    /// Flushes `imago`'s caches if a write to the given range may have allocated metadata tables.
    fn flush_new_metadata(&self, offset: u64, length: u64) -> io::Result<()> {
        if self.tables.may_have_allocated(offset, length)? {
            self.image.flush()?;
        }
        Ok(())
    }

    /// Flushes `imago`'s caches, then waits until the data is durable.
    pub(crate) fn flush(&self) -> io::Result<()> {
        self.image.flush()?;
        self.image.sync()
    }

    pub(crate) fn write_zeroes(
        &mut self,
        offset: u64,
        length: u64,
        may_unmap: bool,
    ) -> io::Result<()> {
        match (self.has_zero_clusters, may_unmap) {
            (false, _) => return write_zeros(offset, length, |at, zeros| self.write(at, zeros)),
            (true, true) => self.image.discard_to_zero(offset, length)?,
            (true, false) => self.image.write_zeroes(offset, length)?,
        }
        self.flush_new_metadata(offset, length)
    }

    /// Deallocates a byte range. Does nothing in images without zero clusters.
    pub(crate) fn discard(&mut self, offset: u64, length: u64) -> io::Result<()> {
        if self.has_zero_clusters {
            self.write_zeroes(offset, length, true)
        } else {
            Ok(())
        }
    }
}

/// Opens an image with the files that it needs, and locks them.
fn open(
    file: fs::File,
    header: &Header,
    path: &Path,
    backing: Backing,
    write: bool,
) -> Result<(FormatAccess<Storage>, Vec<Lock>), OpenError> {
    let saved_error = RefCell::new(None);
    let locks = RefCell::new(Vec::new());
    let gate = FileOpener {
        path,
        backing,
        write,
        depth: 0,
        backing_format: header.backing_format.clone(),
        next_backing_format: None,
        saved_error: &saved_error,
        locks: &locks,
    };
    let storage_options = StorageOpenOptions::new().filename(path).write(write);
    let opened = Storage::from_open_file(file, storage_options)
        .and_then(|storage| Qcow2::<Storage>::builder(storage).write(write).open(gate));
    match (opened, saved_error.into_inner()) {
        (Ok(image), _) => Ok((FormatAccess::new(image), locks.into_inner())),
        (Err(_), Some(error)) => Err(error),
        (Err(source), None) => Err(OpenError::file(path, source)),
    }
}

/// Opens the files that an image refers to: backing files and external data.
#[derive(Clone)]
struct FileOpener<'a> {
    path: &'a Path,
    backing: Backing,
    /// Whether the image is written in place.
    write: bool,
    /// Current depth in the backing chain; 0 for the top image.
    depth: u32,
    /// The format that the current image records for its backing file, if any.
    backing_format: Option<String>,
    /// The format that the most recently opened backing file records for its own backing file.
    next_backing_format: Option<String>,
    /// The typed error of a failed open, which `imago` would reduce to a string.
    saved_error: &'a RefCell<Option<OpenError>>,
    /// The locks of all opened files.
    locks: &'a RefCell<Vec<Lock>>,
}

impl FileOpener<'_> {
    /// Opens and locks `needed`, which is an external data file if `is_data` is set and a backing
    /// file otherwise.
    fn open(&mut self, needed: &Path, is_data: bool) -> Result<fs::File, OpenError> {
        let path = self.path.to_owned();
        let open_error = |source| OpenError::Needed {
            path: path.clone(),
            needed: needed.to_owned(),
            source,
        };
        // Resolve symbolic links and `..` first, so that neither can escape the directory.
        let canonical = needed.canonicalize().map_err(open_error)?;
        if self.backing == Backing::SameFolder && !self.is_in_directory(&canonical) {
            let needed = needed.to_owned();
            return Err(OpenError::Elsewhere { path, needed });
        }
        // Check the file type first, because opening a FIFO would block until it has a writer.
        let kind = fs::metadata(&canonical).map_err(open_error)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(open_error(io::ErrorKind::InvalidInput.into()));
        }
        let write = is_data && self.write;
        let file = fs::OpenOptions::new()
            .read(true)
            .write(write)
            .open(&canonical);
        let file = file.map_err(open_error)?;
        if !is_data {
            self.next_backing_format =
                check_backing_format(&file, self.backing_format.as_deref()).map_err(open_error)?;
        }
        match lock(&file, write) {
            Ok(lock) => {
                self.locks.borrow_mut().push(lock);
                Ok(file)
            }
            Err(_) => Err(open_error(io::ErrorKind::ResourceBusy.into())),
        }
    }

    fn is_in_directory(&self, needed: &Path) -> bool {
        let image = self.path.canonicalize().unwrap_or_else(|_| PathBuf::new());
        image
            .parent()
            .is_some_and(|directory| needed.starts_with(directory))
    }

    /// Saves the typed error for our own caller, and returns a placeholder error to pass to
    /// `imago`.
    fn save_error(&self, error: OpenError) -> io::Error {
        *self.saved_error.borrow_mut() = Some(error);
        io::Error::other("a file that the image needs")
    }
}

impl ImplicitOpenGate<Storage> for FileOpener<'_> {
    fn open_format<F: FormatDriverBuilder<Storage>>(
        &mut self,
        builder: F,
    ) -> io::Result<FormatAccess<Storage>> {
        let depth = self.depth + 1;
        if depth > DEPTH_MAX {
            let source =
                io::Error::other("its backing files have too many backing files, or a loop");
            let path = self.path.to_owned();
            return Err(self.save_error(OpenError::File { path, source }));
        }
        let image = builder.open(FileOpener {
            depth,
            // A backing image is read-only, and so is its external data file.
            write: false,
            backing_format: self.next_backing_format.take(),
            ..self.clone()
        })?;
        Ok(FormatAccess::new(image))
    }

    fn open_storage(&mut self, options: StorageOpenOptions) -> io::Result<Storage> {
        let needed = options.get_filename().map(Path::to_owned);
        let needed = needed.ok_or(io::ErrorKind::NotFound)?;
        // `imago` always requests write access to an external data file, even for a read-only
        // image, and never requests it for a backing file. The flag therefore tells the two apart.
        let is_data = options.get_writable();
        let file = self.open(&needed, is_data);
        let file = file.map_err(|error| self.save_error(error))?;
        Storage::from_open_file(file, options.write(is_data && self.write))
    }
}

/// Checks that `imago` will detect a backing file's format correctly. It can only tell qcow2 from
/// raw, and it ignores the format recorded in version 2 images.
///
/// Returns the format of the next file in the backing chain, if `file` records it.
fn check_backing_format(
    file: &fs::File,
    backing_format: Option<&str>,
) -> io::Result<Option<String>> {
    let mut first = [0; SECTOR];
    let length = file.read_at(&mut first, 0)?;
    let remedy =
        "convert it (qemu-img convert), then name it as the backing file (qemu-img rebase)";
    let format_error = |what: &str| io::Error::other(format!("it is {what}: {remedy}"));
    match (ProbedFormat::probe(&first[..length]), backing_format) {
        (ProbedFormat::Supported(Format::Qcow2), None | Some("qcow2")) => {
            Ok(Header::read(file)?.backing_format)
        }
        (ProbedFormat::Supported(Format::Qcow2), _) => Err(format_error(
            "said to be raw, and begins as a qcow2 image does",
        )),
        (_, Some("raw" | "file")) | (ProbedFormat::Supported(_), None) => Ok(None),
        (ProbedFormat::Foreign(format), _) => Err(format_error(&format.to_string())),
        (ProbedFormat::Supported(_), Some(format)) => {
            Err(format_error(&format!("said to be {format}")))
        }
    }
}

/// Maximum length of a chain of images.
const DEPTH_MAX: u32 = 32;
