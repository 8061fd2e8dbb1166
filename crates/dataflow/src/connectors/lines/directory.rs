//! A source that reads the files of a directory.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Lines;
use crate::{SplitSource, TaskError, Time};

/// A source that reads each file of a directory once, as [`Lines::of`] does.
///
/// Names that begin with `.` or `_` are ignored, so write a file under such a name and rename it
/// when it is complete. The job fails if a file's length or modification time changes, and if there
/// is a subdirectory. A file may be deleted once its last line is in a completed snapshot.
///
/// # Examples
///
/// ```
/// use chandy_lamport::{KeyGroups, Protocol};
/// use dataflow::lines::DirectoryLines;
/// use dataflow::{Local, MemoryOutput, Program};
///
/// let directory = tempfile::tempdir()?;
/// std::fs::write(directory.path().join("monday"), "a\nb\n")?;
/// std::fs::write(directory.path().join("tuesday"), "c\n")?;
///
/// let output = MemoryOutput::default();
/// let sink = output.clone();
/// let program = Program::new(KeyGroups::new(16).unwrap());
/// program
///     .split_source("days", 2, 64, DirectoryLines::of(directory.path()))
///     .rebalance("write", 1)
///     .sink(move |_| sink.clone(), |line, bytes| bytes.extend(line.bytes()));
/// Local::new(Protocol::Aligned, 1).run(&program.job())?;
/// let mut letters = output.bytes();
/// letters.sort();
/// assert_eq!(letters, b"abc");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct DirectoryLines {
    path: PathBuf,
    interval: Option<Duration>,
    allows_empty: bool,
    is_lossy: bool,
    skips_vanished: bool,
}

impl DirectoryLines {
    /// Creates a source that reads the files that exist when a run starts, and then ends. It fails
    /// if the directory has no entry at all, which is how a missing mount looks on one host.
    #[must_use]
    pub fn of(path: &Path) -> Self {
        Self {
            path: path.into(),
            interval: None,
            allows_empty: false,
            is_lossy: false,
            skips_vanished: false,
        }
    }

    /// Creates a source that looks for new files after each `interval`, and never ends.
    #[must_use]
    pub fn follow(path: &Path, interval: Duration) -> Self {
        Self {
            interval: Some(interval),
            ..Self::of(path).allow_empty()
        }
    }

    /// Accepts a directory without entries.
    #[must_use]
    pub fn allow_empty(mut self) -> Self {
        self.allows_empty = true;
        self
    }

    /// Replaces invalid UTF-8, as [`Lines::lossy`] does.
    #[must_use]
    pub fn lossy(mut self) -> Self {
        self.is_lossy = true;
        self
    }

    /// Skips the rest of a file that is gone before it was read to its end, while the directory has
    /// other files. Use this to get past a file that is lost or cannot be read.
    #[must_use]
    pub fn skip_vanished(mut self) -> Self {
        self.skips_vanished = true;
        self
    }

    fn files(&self) -> io::Result<BTreeMap<String, String>> {
        let mut files = BTreeMap::new();
        let mut entries = fs::read_dir(&self.path)?.peekable();
        if entries.peek().is_none() && !self.allows_empty {
            return Err(io::Error::other(
                "it is empty. Mount it on every host, or call DirectoryLines::allow_empty",
            ));
        }
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.as_encoded_bytes(), [b'.' | b'_', ..]) {
                continue;
            }
            let metadata = match fs::metadata(entry.path()) {
                // The file has just been deleted.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            let Some(name) = name.to_str().filter(|_| metadata.is_file()) else {
                return Err(io::Error::other(format!(
                    "{} is not a regular file with a name in UTF-8. Move it away, or begin its \
                     name with . or _",
                    name.display()
                )));
            };
            // Snapshots store this text, so its wording must never change.
            let version = format!("{} bytes, modified at {}", metadata.len(), metadata.mtime());
            files.insert(name.into(), version);
        }
        Ok(files)
    }
}

impl SplitSource for DirectoryLines {
    type Reader = Lines;

    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError> {
        let what = format!("listing {}", self.path.display());
        self.files().map_err(TaskError::io(what))
    }

    fn open(&mut self, name: &str) -> Result<Lines, TaskError> {
        let lines = Lines::of(&self.path.join(name));
        Ok(if self.is_lossy { lines.lossy() } else { lines })
    }

    fn skips_vanished(&self) -> bool {
        self.skips_vanished
    }

    fn listing_interval(&self) -> Option<Time> {
        let milliseconds = self.interval?.as_millis();
        Some(milliseconds.try_into().unwrap_or(Time::MAX))
    }
}
