//! The files of one task of a [`RollingFiles`](super::RollingFiles).
//!
//! Readers may remove published files, so only the hidden files tell what was published. The name
//! of a hidden file holds the length and the checksum of all bytes before it. A roll creates the
//! next hidden file before it renames the previous one. The newest hidden file therefore always
//! exists, and any older one is complete and only awaits its rename.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use durable_files::sync_dir;

use crate::connectors::sink::too_short;
use crate::{CommitPoint, Output};

const SHARED: &str = "another job or program has changed its files. Give each sink a directory of \
    its own, and leave .in-progress alone";

#[derive(Clone, Debug)]
pub(super) struct Settings {
    directory: PathBuf,
    pub(super) suffix: String,
    pub(super) size: u64,
    pub(super) interval: Duration,
    /// The number of changes to the file system after which a test lets the output fail.
    #[cfg(test)]
    pub(super) steps_left: Option<std::sync::Arc<std::sync::atomic::AtomicI64>>,
}

impl Settings {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.into(),
            suffix: String::new(),
            size: 128 << 20,
            interval: Duration::from_secs(60),
            #[cfg(test)]
            steps_left: None,
        }
    }
}

/// The name of a hidden file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    /// The number of bytes in the task's earlier files.
    start: u64,
    /// The CRC-32 of those bytes.
    checksum: u32,
    /// The time of the file's creation, in milliseconds since 1970.
    created_at: u64,
}

impl Part {
    fn parse(name: &str) -> Option<Self> {
        let mut fields = name.split('-');
        Some(Self {
            start: fields.next()?.parse().ok()?,
            checksum: fields.next()?.parse().ok()?,
            created_at: fields.next()?.parse().ok()?,
        })
    }
}

pub(super) struct RollingOutput {
    settings: Settings,
    task: u32,
    /// The file that grows, once an interrupted roll has been completed.
    current: Option<Part>,
    /// The length that the output had at this task's last check or successful change.
    known_length: Option<u64>,
}

impl RollingOutput {
    pub(super) fn new(settings: Settings, task: u32) -> Self {
        Self {
            settings,
            task,
            current: None,
            known_length: None,
        }
    }

    fn hidden_directory(&self) -> PathBuf {
        self.settings.directory.join(".in-progress")
    }

    fn hidden_path(&self, part: Part) -> PathBuf {
        let Part {
            start,
            checksum,
            created_at,
        } = part;
        let name = format!("{}-{start}-{checksum}-{created_at}", self.task);
        self.hidden_directory().join(name)
    }

    /// Returns the task's hidden files, in order.
    fn parts(&self) -> io::Result<Vec<Part>> {
        let names = names_after(&self.hidden_directory(), &format!("{}-", self.task))?;
        let mut parts = Vec::from_iter(names.iter().filter_map(|name| Part::parse(name)));
        parts.sort_unstable();
        Ok(parts)
    }

    /// Returns the newest hidden file and its length, without changing anything.
    fn newest_part(&self) -> io::Result<(Part, u64)> {
        if let Some(&part) = self.parts()?.last() {
            return Ok((part, fs::metadata(self.hidden_path(part))?.len()));
        }
        if names_after(&self.settings.directory, &format!("part-{}-", self.task))?.is_empty() {
            return Ok((Part::default(), 0));
        }
        Err(self.error(
            "it has published files, but their record in .in-progress is missing. \
             Put that back, or use another directory",
        ))
    }

    /// Returns the file that grows and its length, after completing an interrupted roll.
    fn current_part(&mut self) -> io::Result<(Part, u64)> {
        let part = match self.current {
            Some(part) => part,
            None => {
                let mut parts = self.parts()?;
                let newest = parts.pop().map_or_else(|| self.create(0, 0), Ok)?;
                // A run that was killed may have created the newest file without syncing its name.
                sync_dir(&self.hidden_directory())?;
                parts.into_iter().try_for_each(|part| self.rename(part))?;
                *self.current.insert(newest)
            }
        };
        let length = match fs::metadata(self.hidden_path(part)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(self.error(SHARED)),
            metadata => metadata?.len(),
        };
        let end = part.start + length;
        if *self.known_length.get_or_insert(end) != end {
            return Err(self.error(SHARED));
        }
        Ok((part, length))
    }

    fn create(&self, start: u64, checksum: u32) -> io::Result<Part> {
        let part = Part {
            start,
            checksum,
            created_at: now(),
        };
        self.step()?;
        durable_files::create_published_dir_all(&self.hidden_directory())?;
        self.step()?;
        File::create_new(self.hidden_path(part))?.sync_all()?;
        sync_dir(&self.hidden_directory())?;
        Ok(part)
    }

    fn rename(&self, part: Part) -> io::Result<()> {
        let Settings {
            directory, suffix, ..
        } = &self.settings;
        let name = format!("part-{}-{:020}{suffix}", self.task, part.start);
        let published = directory.join(name);
        if published.exists() {
            return Err(self.error(SHARED));
        }
        self.step()?;
        fs::rename(self.hidden_path(part), published)?;
        self.step()?;
        sync_dir(directory)?;
        sync_dir(&self.hidden_directory())
    }

    /// Returns the checksum of the task's output up to the first `length` bytes of `part`.
    fn checksum(&self, part: Part, length: u64) -> io::Result<u32> {
        let mut hasher = crc32fast::Hasher::new_with_initial(part.checksum);
        if length > 0 {
            let mut file = File::open(self.hidden_path(part))?.take(length);
            let mut buffer = vec![0; 1 << 16];
            while let read @ 1.. = file.read(&mut buffer)? {
                hasher.update(&buffer[..read]);
            }
        }
        Ok(hasher.finalize())
    }

    /// Replaces all bytes from `offset` onwards, which must not be published, with `bytes`.
    fn replace_end(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (part, length) = self.current_part()?;
        let Some(kept) = offset.checked_sub(part.start) else {
            return Err(self.rollback_error(part.start, offset));
        };
        if kept > length {
            return Err(self.error(too_short(part.start + length, offset)));
        }
        if kept == length && bytes.is_empty() {
            return Ok(());
        }
        let file = File::options().write(true).open(self.hidden_path(part))?;
        self.known_length = None;
        self.step()?;
        file.set_len(kept)?;
        self.step()?;
        file.write_all_at(bytes, kept)?;
        self.step()?;
        file.sync_data()?;
        self.known_length = Some(offset + bytes.len() as u64);
        Ok(())
    }

    /// Marks a point at which a test lets the output fail.
    #[cfg_attr(not(test), expect(clippy::unused_self, clippy::unnecessary_wraps))]
    fn step(&self) -> io::Result<()> {
        #[cfg(test)]
        super::tests::count_step(self.settings.steps_left.as_deref())?;
        Ok(())
    }

    fn rollback_error(&self, published: u64, length: u64) -> io::Error {
        self.error(format!(
            "it has published {published} bytes, the snapshot has {length}, and published files \
             cannot be taken back. Resume the latest snapshot, or use another directory with \
             Job::allow_new_outputs"
        ))
    }

    fn error(&self, text: impl std::fmt::Display) -> io::Error {
        let directory = self.settings.directory.display();
        let text = format!("the output of task {} in {directory}: {text}", self.task);
        io::Error::new(ErrorKind::InvalidData, text)
    }
}

impl Output for RollingOutput {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // A restore repeats transactions, which may have been published already.
        let published = self.current_part()?.0.start.saturating_sub(offset);
        match bytes.get(usize::try_from(published).unwrap_or(usize::MAX)..) {
            Some(rest) if !rest.is_empty() => self.replace_end(offset + published, rest),
            _ => Ok(()),
        }
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.replace_end(length, &[])
    }

    fn begin(&mut self) -> io::Result<()> {
        // Another job may write to the directory before this one has its first record.
        self.known_length = Some(0);
        match self.newest_part()? {
            (Part { start: 0, .. }, 0) => Ok(()),
            _ => Err(self.error(
                "it has records, but there is no snapshot of it. Use another \
                 directory, or the snapshot directory that belongs to it",
            )),
        }
    }

    fn output_location(&self) -> Option<String> {
        let directory = self.settings.directory.display();
        Some(format!("files:{}:{directory}", self.task))
    }

    fn length_at(&self, location: &str) -> io::Result<Option<u64>> {
        let other = location.strip_prefix("files:").and_then(|rest| {
            let (task, directory) = rest.split_once(':')?;
            Some(Self::new(
                Settings::new(directory.as_ref()),
                task.parse().ok()?,
            ))
        });
        match other {
            Some(other) => Ok(other.parts()?.first().map(|part| part.start)),
            // The sink may replace one that wrote a single file.
            None => crate::FileOutput::new(location.as_ref()).length_at(location),
        }
    }

    /// Published files may be gone, so only the file that grows can be read. Accepting an empty
    /// buffer lets the job refuse two sinks in one directory.
    fn read_back(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if buffer.is_empty() {
            return Ok(());
        }
        let (part, length) = self.newest_part()?;
        let end = offset.saturating_add(buffer.len() as u64);
        if offset < part.start || end > part.start + length {
            return Err(ErrorKind::Unsupported.into());
        }
        File::open(self.hidden_path(part))?.read_exact_at(buffer, offset - part.start)
    }

    fn check_resumption(&mut self, points: &[CommitPoint], is_rollback: bool) -> io::Result<()> {
        let (part, length) = self.newest_part()?;
        self.known_length = Some(part.start + length);
        // The bytes after this point are written again.
        let Some(point) = points.iter().find(|point| point.length >= part.start) else {
            let last = points.last().map_or(0, |point| point.length);
            return Err(self.rollback_error(part.start, last));
        };
        let kept = point.length - part.start;
        if kept > length {
            return Err(self.error(too_short(part.start + length, point.length)));
        }
        if (is_rollback || kept == 0) && self.checksum(part, kept)? != point.checksum {
            return Err(self.error(
                "it has other records than the snapshot. Resume the latest \
                 snapshot, or use another directory with Job::allow_new_outputs",
            ));
        }
        Ok(())
    }

    fn delays_publication(&self) -> bool {
        true
    }

    fn publish(&mut self, is_last: bool) -> io::Result<()> {
        let (part, length) = self.current_part()?;
        // A clock that was set back must not delay the file.
        let age = Duration::from_millis(now().abs_diff(part.created_at));
        let is_due = is_last || length >= self.settings.size || age >= self.settings.interval;
        if length > 0 && is_due {
            self.current = None;
            let next = self.create(part.start + length, self.checksum(part, length)?)?;
            self.rename(part)?;
            self.current = Some(next);
        }
        Ok(())
    }
}

/// Returns the rest of each name in `directory` that begins with `prefix`.
fn names_after(directory: &Path, prefix: &str) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let rest = name.to_str().and_then(|name| name.strip_prefix(prefix));
        names.extend(rest.map(String::from));
    }
    Ok(names)
}

fn now() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
