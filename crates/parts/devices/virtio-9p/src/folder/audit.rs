//! Detects data errors that Linux's 9P client can cause and that the server cannot prevent. The
//! audit never changes a reply, so deterministic runs are unaffected.

use std::collections::{HashMap, HashSet};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use host_directory::host;
use rustix::fs::{OFlags, fcntl_getfl};

use super::Folder;

const CACHED_MAX: usize = 1 << 20;

/// A file's size and mtime.
type Version = (u64, i64, i64);

#[derive(Debug, Default)]
pub(super) struct Audit {
    /// The version of each file when the guest first saw it, if the guest never revalidates its
    /// cache.
    cached: Option<HashMap<PathBuf, Version>>,
    /// A cached file that the guest has opened after the host changed it.
    outdated: Option<PathBuf>,
    /// The state of each fid that was opened with `O_APPEND`.
    pub(super) appenders: HashMap<u32, Appender>,
    /// The size in the latest GETATTR of each file, by device and inode.
    reported: HashMap<(u64, u64), u64>,
    /// A file in which appended data landed at a different offset than the guest requested.
    misplaced: Option<PathBuf>,
    pub(super) has_changed: bool,
    /// The fids of open directories that were neither listed nor synced.
    pub(super) unlisted: HashSet<u32>,
    closed_unlisted: usize,
    /// Whether the guest has opened nothing since it mounted the directory.
    pub(super) is_new_mount: bool,
    /// Whether it opened the root first, as its setup does.
    has_probed: bool,
    /// The size that the guest assumes for each file, after its own writes.
    assumed: HashMap<(u64, u64), u64>,
    /// A file in which the guest has overwritten data beyond the size that it assumed.
    overwritten: Option<PathBuf>,
    /// A file whose lock has stayed in the guest.
    locked: Option<PathBuf>,
    /// A directory on another file system than the root's.
    mounted: Option<PathBuf>,
}

/// The state of a fid opened with `O_APPEND`. Linux does not tell the server when `F_SETFL` clears
/// the flag. However, it sends each append with the file's size as the offset, so an offset below
/// any size that the guest could have seen reveals that the flag was cleared.
#[derive(Debug)]
pub(super) struct Appender {
    file: (u64, u64),
    size_min: u64,
    has_written: bool,
    /// The file size reported by a GETATTR between two writes. The guest may process that reply
    /// after a newer one, and so use the older size.
    concurrent_size: Option<u64>,
}

fn file_id(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

fn file_version(file: &Metadata) -> Version {
    (file.len(), file.mtime(), file.mtime_nsec())
}

fn has_changed(path: &Path, old: Version) -> bool {
    !path
        .symlink_metadata()
        .is_ok_and(|now| file_version(&now) == old)
}

fn note_first(path: &mut Option<PathBuf>, file: &File) {
    path.get_or_insert_with(|| host::location(file).unwrap_or_default());
}

impl Audit {
    fn unlisted_count(&self) -> usize {
        self.closed_unlisted + self.unlisted.len()
    }

    pub(super) fn note_directory_open(&mut self, fid: u32, file: &File, root: (u64, u64)) {
        self.unlisted.insert(fid);
        if self.cached.is_none()
            && let Ok(metadata) = file.metadata()
        {
            self.has_probed |= self.is_new_mount && file_id(&metadata) == root;
            if metadata.dev() != root.0 {
                note_first(&mut self.mounted, file);
            }
        }
    }

    /// A loose cache is exempt, because any change of its files is reported.
    pub(super) fn note_local_lock(&mut self, file: &File) {
        if self.cached.is_none() {
            note_first(&mut self.locked, file);
        }
    }

    /// Call this before a write. Linux does not send an `O_APPEND` that `F_SETFL` sets, so such an
    /// append arrives as a write at the size that the guest assumes. A `pwrite` there looks the
    /// same, so the server can neither move the data nor refuse it.
    pub(super) fn check_overwrite(&mut self, file: &File, offset: u64, length: usize) {
        let Ok(metadata) = file.metadata() else {
            return;
        };
        let end = offset.saturating_add(length as u64);
        // After a restore the assumed size is unknown.
        let size = self
            .assumed
            .get(&file_id(&metadata))
            .copied()
            .unwrap_or(metadata.len());
        if (offset..end.min(metadata.len())).contains(&size)
            && fcntl_getfl(file).is_ok_and(|flags| !flags.contains(OFlags::APPEND))
        {
            note_first(&mut self.overwritten, file);
        }
        self.assume_size(&metadata, size.max(end));
    }

    fn assume_size(&mut self, metadata: &Metadata, size: u64) {
        if self.assumed.len() == CACHED_MAX {
            self.assumed.clear();
        }
        self.assumed.insert(file_id(metadata), size);
    }

    pub(super) fn note_open(&mut self, file: &File) {
        self.is_new_mount = false;
        if let Some(cached) = &self.cached
            && let Ok(path) = host::location(file)
        {
            let replaced = path
                .to_str()
                .and_then(|path| path.strip_suffix(" (deleted)"));
            let path = replaced.map_or(&*path, Path::new);
            if cached.get(path).is_some_and(|&old| has_changed(path, old)) {
                self.outdated = Some(path.into());
            }
        }
    }

    pub(super) fn note_attributes(&mut self, file: &File, metadata: &Metadata) {
        if metadata.is_dir() {
            return;
        }
        if let Some(cached) = self
            .cached
            .as_mut()
            .filter(|cached| cached.len() < CACHED_MAX)
            && let Ok(path) = host::location(file)
        {
            cached.entry(path).or_insert_with(|| file_version(metadata));
        }
        if self.reported.len() == CACHED_MAX {
            self.reported.clear();
        }
        self.reported.insert(file_id(metadata), metadata.len());
        self.assume_size(metadata, metadata.len());
        for appender in self.appenders.values_mut() {
            if appender.file == file_id(metadata) {
                appender.size_min = appender.size_min.min(metadata.len());
                if appender.has_written {
                    appender.concurrent_size = Some(metadata.len());
                }
            }
        }
    }

    pub(super) fn note_append_open(&mut self, fid: u32, metadata: &Metadata) {
        let file = file_id(metadata);
        let size_min = self
            .reported
            .get(&file)
            .map_or(0, |&size| size.min(metadata.len()));
        self.appenders.insert(
            fid,
            Appender {
                file,
                size_min,
                has_written: false,
                concurrent_size: None,
            },
        );
    }

    /// Records that a request may have truncated `file`.
    pub(super) fn note_truncation(&mut self, file: &File) {
        if let Ok(metadata) = file.metadata() {
            self.note_attributes(file, &metadata);
        }
    }

    pub(super) fn note_close(&mut self, fid: u32) {
        self.appenders.remove(&fid);
        self.closed_unlisted += usize::from(self.unlisted.remove(&fid));
    }

    pub(super) fn note_write(&mut self, fid: u32, file: &File, offset: u64, length: usize) {
        if let Some(appender) = self.appenders.get_mut(&fid) {
            if offset < appender.size_min && Some(offset) != appender.concurrent_size {
                self.misplaced = Some(host::location(file).unwrap_or_default());
            }
            appender.has_written = true;
            appender.size_min = offset.saturating_add(length as u64);
        }
    }
}

impl Folder {
    /// Declares that the guest mounts with `cache=loose`, and so misses the host's changes.
    /// [`finish`](Self::finish) then reports them.
    #[must_use]
    pub fn with_loose_cache(mut self) -> Self {
        self.audit.cached = Some(HashMap::new());
        self
    }

    /// Returns whether a writing guest may have locked a directory, which Linux does not report
    /// to the server. The heuristic is that the guest opened a directory without listing or syncing
    /// it.
    #[must_use]
    pub fn may_have_locked_directory(&self) -> bool {
        (self.locks.is_some() || !self.is_read_only()) && self.audit.unlisted_count() > 0
    }

    /// Like [`may_have_locked_directory`](Self::may_have_locked_directory), but ignores an open of
    /// the root directly after the mount.
    #[must_use]
    pub fn may_have_locked_directory_after_setup(&self) -> bool {
        self.may_have_locked_directory()
            && self.audit.unlisted_count() > self.audit.has_probed.into()
    }

    /// Messages for the user about what 9P could not convey to the guest or from it. They include
    /// the [`warning`](Self::warning) about owners.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let audit = &self.audit;
        let overwritten = audit.overwritten.iter().map(|path| {
            format!("the guest has overwritten what another side appended to {path:?}: over 9p, append only with O_APPEND in open, and without a cache")
        });
        let locked = audit.locked.iter().map(|path| {
            format!("over cached 9p, the guest's lock on {path:?} does not exclude the host: do not change that file during the run")
        });
        let mounted = audit.mounted.iter().map(|path| {
            format!("over 9p, the guest cannot see that {path:?} is on another file system, so options such as --one-file-system enter it: share it by itself")
        });
        overwritten
            .chain(locked)
            .chain(mounted)
            .chain(self.warning())
            .collect()
    }

    /// Call this when the guest has ended. It writes an uncached guest's changes to the disk,
    /// because Linux does not send `sync`.
    ///
    /// # Errors
    ///
    /// If that fails, if the guest has written to a file after clearing `O_APPEND`, or if it has
    /// opened an outdated file in its [loose cache](Self::with_loose_cache).
    pub fn finish(&self) -> io::Result<()> {
        if self.audit.has_changed && self.locks.is_some() {
            self.export.sync(self.export.root())?;
        }
        if let Some(path) = &self.audit.misplaced {
            return Err(io::Error::other(format!(
                "a write to {path:?} was appended, because 9p cannot clear O_APPEND; open the file again instead"
            )));
        }
        if let Some(path) = &self.audit.outdated {
            return Err(io::Error::other(format!(
                "the host has changed {path:?}, which the guest had cached; run again, or share its directory"
            )));
        }
        Ok(())
    }

    /// Returns a file that the host has changed since the guest cached it under `cache=loose`. The
    /// guest has not necessarily used the file since the change.
    #[must_use]
    pub fn changed_file(&self) -> Option<&Path> {
        let mut cached = self.audit.cached.iter().flatten();
        cached.find_map(|(path, &old)| has_changed(path, old).then_some(&**path))
    }
}
