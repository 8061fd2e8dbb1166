//! A source that reads the files of a directory.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::panic::RefUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use chandy_lamport::state::stable_hash;

use super::Lines;
use crate::input::fingerprint::END_BYTES;
use crate::{Fingerprint, SplitSource, TaskError, Time};

/// A source that reads each file of a directory once, as [`Lines::of`] does. It unpacks none.
///
/// Names that begin with `.` or `_` are ignored, so write a file under such a name and rename it
/// when it is complete. A subdirectory is an error, unless the [filter](Self::filter) rejects it.
///
/// A file is known by its contents, together with either its name or its inode. So it is read once
/// if it is renamed, linked or touched, or if the directory is copied. A file that grows is
/// continued, and another file under a used name is new. The job fails if a file is overwritten in
/// place, or if a new file seems to be a whole or partial copy of a known one. Only the length and
/// the first and last 4 KiB are compared.
///
/// A file holds back the watermark only until it is read to its end, so lines that are appended
/// later count as a new file. The job warns if they are late.
///
/// A last line without a line ending is read once the file's modification time is a minute old, or
/// two seconds if the source does not [follow](Self::follow) the directory.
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
#[derive(Clone)]
pub struct DirectoryLines {
    path: PathBuf,
    interval: Option<Duration>,
    allows_empty: bool,
    is_lossy: bool,
    skips_vanished: bool,
    allows_repeats: bool,
    filter: Option<Arc<NameFilter>>,
    on_finished: Option<Arc<FileCallback>>,
    /// The last fingerprint of each whole file, so that a listing reads only changed files.
    fingerprints: BTreeMap<String, (FileStatus, Fingerprint)>,
}

type NameFilter = dyn Fn(&str) -> bool + Send + Sync + RefUnwindSafe;
type FileCallback = dyn Fn(&Path) + Send + Sync + RefUnwindSafe;

/// A file's inode, its length, and the time of its last change in seconds and nanoseconds.
type FileStatus = (u64, u64, i64, i64);

fn file_status(metadata: &Metadata) -> FileStatus {
    (
        metadata.ino(),
        metadata.len(),
        metadata.ctime(),
        metadata.ctime_nsec(),
    )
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
            allows_repeats: false,
            filter: None,
            on_finished: None,
            fingerprints: BTreeMap::new(),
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

    /// Reads a new file even if it has the contents of an earlier one, or begins like the longer
    /// one that it replaces. Use this if deliveries can be equal. The lines of a copy are then
    /// repeated.
    #[must_use]
    pub fn allow_repeats(mut self) -> Self {
        self.allows_repeats = true;
        self
    }

    /// Ignores the files and subdirectories for whose names `accepts` returns `false`. A file that
    /// is renamed to such a name counts as deleted, so accept the rotated names of a growing log.
    #[must_use]
    pub fn filter(
        mut self,
        accepts: impl Fn(&str) -> bool + Send + Sync + RefUnwindSafe + 'static,
    ) -> Self {
        self.filter = Some(Arc::new(accepts));
        self
    }

    /// Calls `callback` for each file once a completed snapshot holds all its lines. The file may
    /// then be deleted, unless it will grow or you will return to an earlier snapshot. The job
    /// therefore refuses to go back to one, also if its newest snapshot is damaged. To go back, put
    /// the files back, and run the job once without this callback.
    ///
    /// After a restart, a file may be reported again. `MicroBatch` reports it in the next batch,
    /// which may belong to the next run. A file with several names is reported under one of them.
    #[must_use]
    pub fn on_finished(
        mut self,
        callback: impl Fn(&Path) + Send + Sync + RefUnwindSafe + 'static,
    ) -> Self {
        self.on_finished = Some(Arc::new(callback));
        self
    }

    fn is_ignored(&self, name: &OsStr) -> bool {
        let is_hidden = matches!(name.as_encoded_bytes(), [b'.' | b'_', ..]);
        let rejects = |accepts: &Arc<NameFilter>| !accepts(&name.to_string_lossy());
        is_hidden || self.filter.as_ref().is_some_and(rejects)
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
            if self.is_ignored(&name) {
                continue;
            }
            let metadata = match fs::metadata(entry.path()) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    // Unless this is a link, the file has just been deleted.
                    if !entry.path().is_symlink() {
                        continue;
                    }
                    let text = format!(
                        "{} is a link to a missing file. Restore that, or exclude the link with \
                         DirectoryLines::filter",
                        name.display()
                    );
                    return Err(io::Error::new(ErrorKind::NotFound, text));
                }
                metadata => metadata?,
            };
            let Some(name) = name.to_str().filter(|_| metadata.is_file()) else {
                return Err(io::Error::other(format!(
                    "{} is not a regular file with a name in UTF-8. Move it away, or exclude it \
                     with DirectoryLines::filter",
                    name.display()
                )));
            };
            // Snapshots store this text, so its wording must never change.
            let version = format!("{} bytes, modified at {}", metadata.len(), metadata.mtime());
            files.insert(name.into(), version);
        }
        Ok(files)
    }

    fn fingerprint_of_whole_file(&mut self, name: &str) -> io::Result<Fingerprint> {
        let path = self.path.join(name);
        let status = file_status(&fs::metadata(&path)?);
        if let Some((known, fingerprint)) = self.fingerprints.get(name)
            && *known == status
        {
            return Ok(*fingerprint);
        }
        let fingerprint = read_fingerprint(&path, u64::MAX)?;
        self.fingerprints.insert(name.into(), (status, fingerprint));
        Ok(fingerprint)
    }
}

/// Snapshots store the result, so the way in which it is computed must never change.
fn read_fingerprint(path: &Path, length_max: u64) -> io::Result<Fingerprint> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    let length = metadata.len().min(length_max);
    let mut sample = vec![0; usize::try_from(length.min(2 * END_BYTES)).expect("a small number")];
    let middle = sample.len() / 2;
    let (head, tail) = sample.split_at_mut(middle);
    file.read_exact_at(head, 0)?;
    file.read_exact_at(tail, length - tail.len() as u64)?;
    // File systems reuse the inodes of deleted files, but most record when a file was created.
    let created = metadata.created().ok();
    let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let number = stable_hash(&(metadata.ino(), created.unwrap_or_default().as_nanos()));
    Ok(Fingerprint::new(number, length, &sample))
}

impl SplitSource for DirectoryLines {
    type Reader = Lines;

    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError> {
        let what = format!("listing {}", self.path.display());
        let files = self.files().map_err(TaskError::io(what))?;
        self.fingerprints.retain(|name, _| files.contains_key(name));
        Ok(files)
    }

    fn fingerprint(&mut self, name: &str, length: u64) -> Result<Option<Fingerprint>, TaskError> {
        let fingerprint = match length {
            u64::MAX => self.fingerprint_of_whole_file(name),
            _ => read_fingerprint(&self.path.join(name), length),
        };
        fingerprint.map(Some).map_err(|error| {
            TaskError::io(format!("reading {}", self.path.join(name).display()))(error)
        })
    }

    fn open(&mut self, name: &str) -> Result<Lines, TaskError> {
        let settles_after = match self.interval {
            Some(_) => SETTLE_TIME_IF_FOLLOWED,
            None => SETTLE_TIME,
        };
        let lines = Lines::of(&self.path.join(name)).settling_after(settles_after);
        Ok(if self.is_lossy { lines.lossy() } else { lines })
    }

    fn split_finished(&mut self, name: &str) {
        if let Some(callback) = &self.on_finished {
            callback(&self.path.join(name));
        }
    }

    fn may_delete_splits(&self) -> bool {
        self.on_finished.is_some()
    }

    fn skips_vanished(&self) -> bool {
        self.skips_vanished
    }

    fn allows_repeats(&self) -> bool {
        self.allows_repeats
    }

    fn listing_interval(&self) -> Option<Time> {
        let milliseconds = self.interval?.as_millis();
        Some(milliseconds.try_into().unwrap_or(Time::MAX))
    }
}

impl fmt::Debug for DirectoryLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the lines of the files in {}", self.path.display())
    }
}

/// The time without a change after which an unterminated last line counts as complete. It is short
/// if it delays the end of a run.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const SETTLE_TIME_IF_FOLLOWED: Duration = Duration::from_secs(60);
