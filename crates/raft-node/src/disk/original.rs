//! Tells the files of a log from copies of them, and notices when they are deleted.
//!
//! The file `original` has its own time of creation as its text. No program can set that time, so a
//! copy does not match its text. The file is replaced as the log grows, so that an old copy does
//! not match either if it is written back over the original.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::mem;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raft_log::wal::{Files, Storage, StorageError};
use rustix::fs::{AtFlags, StatxFlags, statx};

use super::spare_descriptors::SpareDescriptors;

const FILE: &str = "original";
const SEGMENT_SUFFIX: &str = ".log";
/// Replacing the file at each sync would slow down small writes.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn is_copy(log: &Path) -> io::Result<bool> {
    let mut file = match File::open(log.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        opened => opened?,
    };
    let mut text = Vec::new();
    (&mut file).take(64).read_to_end(&mut text)?;
    // The file is not synced, so a power cut can leave it without its text.
    let recorded = String::from_utf8_lossy(&text).trim().parse::<u128>().ok();
    let times = recorded.zip(creation_nanos(&file));
    Ok(times.is_some_and(|(recorded, created)| recorded != created))
}

/// Returns `None` if the file system does not keep this time. The standard library reports it only
/// in builds for glibc.
fn creation_nanos(file: &File) -> Option<u128> {
    let status = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::BTIME).ok()?;
    if !StatxFlags::from_bits_retain(status.stx_mask).contains(StatxFlags::BTIME) {
        return None;
    }
    let seconds = u64::try_from(status.stx_btime.tv_sec).ok()?;
    Some(Duration::new(seconds, status.stx_btime.tv_nsec).as_nanos())
}

/// The files of a log that is no copy.
pub(super) struct MarkedLog {
    files: Files,
    spares: SpareDescriptors,
    mark: PathBuf,
    renewed_at: Option<Instant>,
    /// The segments that have existed, and that the log has not removed itself.
    segments: BTreeSet<String>,
}

impl MarkedLog {
    pub(super) fn new(log: &Path) -> Self {
        Self {
            files: Files::new(log),
            spares: SpareDescriptors::new(log),
            mark: log.join(FILE),
            renewed_at: None,
            segments: BTreeSet::new(),
        }
    }

    fn renew(&self) -> io::Result<()> {
        let new = self.mark.with_extension("new");
        let mut options = durable_files::private_options();
        let mut file = options.write(true).create(true).truncate(true).open(&new)?;
        if let Some(created) = creation_nanos(&file) {
            file.write_all(format!("{created}\n").as_bytes())?;
        }
        let old = File::options().write(true).open(&self.mark);
        fs::rename(new, &self.mark)?;
        // A copy that consists of hard links shares the old file, and so its time of creation.
        if let Ok(mut old) = old
            && old.metadata()?.nlink() > 0
        {
            // Otherwise a power cut could bring the changed file back into the log.
            File::open(self.mark.with_file_name("."))?.sync_all()?;
            old.write_all(b"0")?;
            old.set_len(1)?;
            old.sync_data()?;
        }
        Ok(())
    }

    /// Fails if a segment is gone. An open file still takes writes then, which no restart finds.
    fn check_segments(&mut self, written: &str) -> Result<(), StorageError> {
        let names = match self.files.list() {
            Ok(names) => names,
            Err(StorageError::NotFound) => Vec::new(),
            // A lack of file descriptors, for example, says nothing about the files.
            Err(_) => return Ok(()),
        };
        let names = BTreeSet::from_iter(names);
        self.segments.insert(written.into());
        if let Some(name) = self.segments.difference(&names).next() {
            log::error!(
                "{} was deleted or moved under the running node: put it back, or replace the node",
                self.mark.with_file_name(name).display()
            );
            return Err(StorageError::NotFound);
        }
        self.segments = names;
        self.segments.retain(|name| name.ends_with(SEGMENT_SUFFIX));
        Ok(())
    }

    fn prepare_sync(&mut self, name: &str) -> Result<(), StorageError> {
        let is_recent = |at: Instant| at.elapsed() < RENEWAL_INTERVAL;
        if self.renewed_at.is_some_and(is_recent) {
            return Ok(());
        }
        self.check_segments(name)?;
        self.renewed_at = Some(Instant::now());
        // On a full disk, the last file keeps serving.
        let _stays_as_it_was = self.renew();
        Ok(())
    }
}

impl Storage for MarkedLog {
    fn sync(&mut self, name: &str) -> Result<(), StorageError> {
        self.prepare_sync(name)?;
        self.spares.retry(|| self.files.sync(name))
    }

    fn lock_for_wal(&mut self) -> Result<(), StorageError> {
        self.files.lock_for_wal()
    }

    fn list(&self) -> Result<Vec<String>, StorageError> {
        self.files.list()
    }

    fn len(&self, name: &str) -> Result<u64, StorageError> {
        self.files.len(name)
    }

    fn read(&self, name: &str, offset: u64, bytes: &mut [u8]) -> Result<(), StorageError> {
        self.files.read(name, offset, bytes)
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        self.spares.retry(|| self.files.write(name, offset, bytes))
    }

    fn remove(&mut self, name: &str) -> Result<(), StorageError> {
        self.segments.remove(name);
        // An attempt that lacks a descriptor has removed the file, but not synced the directory.
        let mut is_repeated = false;
        self.spares
            .retry(|| match mem::replace(&mut is_repeated, true) {
                false => self.files.remove(name),
                true => Ok(durable_files::sync_dir(&self.mark.with_file_name("."))?),
            })
    }

    fn rename(&mut self, name: &str, new: &str) -> Result<(), StorageError> {
        self.segments.remove(name);
        self.files.rename(name, new)
    }
}
