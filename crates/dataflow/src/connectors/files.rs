//! An output that writes a sink's records to a file.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::Output;
use crate::connectors::sink::too_short;

/// A file to which a sink writes each record exactly once.
#[derive(Debug)]
pub struct FileOutput {
    path: PathBuf,
    file: Option<File>,
}

impl FileOutput {
    /// Uses the file at `path`, which is created at the first write if it does not exist.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.into(),
            file: None,
        }
    }

    /// Returns the length of the file.
    pub(crate) fn length(&mut self) -> io::Result<u64> {
        Ok(self.file()?.metadata()?.len())
    }

    /// Returns the file's length, after checking that the file still exists and is at least
    /// `written` bytes long.
    fn checked_length(&mut self, written: u64) -> io::Result<u64> {
        let metadata = self.file()?.metadata()?;
        let name = |error| {
            io::Error::new(
                ErrorKind::InvalidData,
                format!("{}: {error}", self.path.display()),
            )
        };
        // Fail if the file has been deleted. Writes to an unlinked file would succeed, but be lost
        // when it is closed.
        if metadata.nlink() == 0 {
            return Err(name(io::Error::other(
                "the file was deleted while the job wrote it",
            )));
        }
        if metadata.len() < written {
            return Err(name(too_short(metadata.len(), written)));
        }
        Ok(metadata.len())
    }

    /// Checks that bytes rewritten after a crash match the file. Zeros are accepted, because an
    /// interrupted write may have left a hole.
    fn check_overlap(&self, offset: u64, length: u64, bytes: &[u8]) -> io::Result<()> {
        let overlap = usize::try_from(length - offset).unwrap_or(usize::MAX);
        let mut old = vec![0; overlap.min(bytes.len())];
        File::open(&self.path)?.read_exact_at(&mut old, offset)?;
        if old
            .iter()
            .zip(bytes)
            .all(|(old, new)| old == new || *old == 0)
        {
            return Ok(());
        }
        let text = format!(
            "{} differs from this job's output at or after byte {offset}. Restore the original \
             file, or start over with a new snapshot directory",
            self.path.display()
        );
        Err(io::Error::new(ErrorKind::InvalidData, text))
    }

    fn file(&mut self) -> io::Result<&File> {
        if self.file.is_none() {
            let mut options = OpenOptions::new();
            // Do not truncate the file, because it may contain output from before a crash.
            let options = options.write(true).create(true).truncate(false);
            let file = options.open(&self.path)?;
            if file.metadata()?.len() == 0 {
                sync_dir_entry(&self.path)?;
            }
            self.file = Some(file);
        }
        self.file.as_ref().ok_or_else(|| ErrorKind::NotFound.into())
    }
}

/// Syncs the directory that contains a new file. Snapshots refer to the file's contents, so its
/// directory entry must survive a power failure.
fn sync_dir_entry(path: &Path) -> io::Result<()> {
    match durable_files::sync_parent(path) {
        // Ignore permission errors, because a user may be allowed to write a file but not to open
        // its directory.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

impl Output for FileOutput {
    fn output_location(&self) -> Option<String> {
        Some(self.path.display().to_string())
    }

    fn length_at(&self, location: &str) -> io::Result<Option<u64>> {
        match std::fs::metadata(location) {
            Ok(metadata) => Ok(Some(metadata.len())),
            Err(_) if OTHER_KINDS.iter().any(|kind| location.starts_with(kind)) => {
                Err(ErrorKind::Unsupported.into())
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn read_back(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        File::open(&self.path)?.read_exact_at(buffer, offset)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let length = self.checked_length(offset)?;
        // A restore repeats the last transaction, which may overlap the existing contents. Verify
        // that the overlapping bytes match.
        if length > offset {
            self.check_overlap(offset, length, bytes)?;
        }
        let file = self.file()?;
        file.write_all_at(bytes, offset)?;
        file.sync_data()
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        if self.checked_length(length)? > length {
            let file = self.file()?;
            file.set_len(length)?;
            file.sync_data()?;
        }
        Ok(())
    }

    fn begin(&mut self) -> io::Result<()> {
        let length = self.length()?;
        if length == 0 {
            return Ok(());
        }
        let text = format!(
            "{} has {length} bytes that this job did not write: there is no snapshot of it. Move \
             the file away, use the snapshot directory that belongs to it, or replace it with \
             Job::allow_fresh_start",
            self.path.display()
        );
        Err(io::Error::new(ErrorKind::AlreadyExists, text))
    }
}

/// The prefixes of the locations of other kinds of outputs.
const OTHER_KINDS: [&str; 3] = ["kafka:", "kafka-sink:", "files:"];
