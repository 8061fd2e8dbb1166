//! The host's files as the guest first saw them, by which the host's later changes are detected.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use host_directory::host::{self, Time};
use host_directory::{Export, has_writers};
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fs::{FileType, OFlags, Statx};
use rustix::io::{Errno, Result};

use super::metadata::{Metadata, read_xattrs};
use super::share::{Share, join};
use super::{database_logs, git_index};
use crate::directory::nodes::{Identity, Name, ROOT, identity};

#[derive(Debug)]
pub(super) struct Baseline {
    started: Time,
    files: FxHashMap<u64, Seen>,
    names: FxHashMap<(u64, Box<[u8]>), u64>,
    missing: FxHashSet<(u64, Box<[u8]>)>,
}

#[derive(Debug)]
pub(super) struct Seen {
    /// The first name. Its parent was seen earlier, so the parents form no cycle.
    pub(super) name: (u64, Box<[u8]>),
    pub(super) identity: Identity,
    pub(super) kind: FileType,
    pub(super) links: u32,
    pub(super) is_sparse: bool,
    pub(super) metadata: Metadata,
    /// The digest of what the file stages, if it is an index of Git.
    pub(super) git_index: Option<u64>,
    has_xattrs: bool,
    was_read: bool,
    /// A directory's mtime when the guest first listed it.
    listed: Option<Time>,
    /// The version that the guest has cached.
    cached: Version,
    /// `None` if the host had already changed the file during the run, or can do so unnoticed.
    version: Option<Version>,
}

impl Seen {
    pub(super) fn size(&self) -> u64 {
        self.cached.0
    }

    /// `cp -p` can rewrite a file and leave its size and mtime. Only the ctime shows that, but it
    /// also changes with a link or a mode, so it counts only if the guest has read the contents.
    fn is_outdated_by(&self, status: &Statx) -> bool {
        let (size, _, mtime, ctime) = self.cached;
        let (new_size, _, new_mtime, new_ctime) = version(status);
        let has_other_status =
            (self.identity, size, mtime) != (identity(status), new_size, new_mtime);
        has_other_status || (self.was_read && ctime != new_ctime)
    }

    pub(super) fn is_git_index(&self) -> bool {
        self.git_index.is_some()
    }
}

/// A guest can look for any number of names.
const MISSING_MAX: usize = 1 << 16;
const RECENT_SECONDS: i64 = 2;

/// A name in a directory, and its node.
type Entry = (Box<[u8]>, u64);

/// The size, mode, mtime and ctime.
type Version = (u64, u16, Time, Time);

impl Baseline {
    pub(super) fn new(root: &Statx) -> Self {
        let (files, names, missing) = Default::default();
        let mut baseline = Self {
            started: now(),
            files,
            names,
            missing,
        };
        baseline.note((0, b""), ROOT, root);
        baseline
    }

    pub(super) fn note(&mut self, (parent, name): Name<'_>, id: u64, status: &Statx) {
        self.names.entry((parent, name.into())).or_insert(id);
        let kind = host::kind(status);
        let changed = if kind.is_dir() {
            status.stx_btime
        } else {
            status.stx_ctime
        };
        let is_changed = (self.started..now()).contains(&host::time(changed));
        self.files.entry(id).or_insert_with(|| Seen {
            name: (parent, name.into()),
            identity: identity(status),
            kind,
            links: status.stx_nlink,
            is_sparse: status.stx_blocks < status.stx_size / 512,
            metadata: Metadata::of(status),
            git_index: None,
            has_xattrs: false,
            was_read: false,
            listed: None,
            cached: version(status),
            version: (!is_changed).then(|| version(status)),
        });
    }

    /// Call this when the guest lists a file's attributes, which it does before it copies the file.
    pub(super) fn note_xattrs(&mut self, export: &Export, id: u64, file: &File) -> Result<()> {
        if let Some(seen) = self.files.get_mut(&id).filter(|seen| !seen.has_xattrs) {
            (seen.metadata.xattrs, seen.has_xattrs) = (read_xattrs(export, file)?, true);
        }
        Ok(())
    }

    /// Call this before the guest reads a file. A store through a mapping changes no ctime if its
    /// page is already dirty, so the contents of a file that has a writer now are unknown.
    pub(super) fn note_read(&mut self, export: &Export, id: u64, file: &File) {
        let Some(seen) = self.files.get_mut(&id).filter(|seen| !seen.was_read) else {
            return;
        };
        seen.was_read = true;
        let opened = export.reopen(file, OFlags::RDONLY).ok();
        if opened.and_then(has_writers) == Some(true) {
            seen.version = None;
        }
    }

    /// Call this for each file that the guest looks up by the name of Git's index.
    pub(super) fn note_git_index(&mut self, export: &Export, id: u64, file: &File) {
        if let Some(seen) = self.files.get_mut(&id).filter(|seen| !seen.is_git_index()) {
            seen.git_index = git_index::digest(export, file);
        }
    }

    /// Notes the present entries of a directory as if the guest had looked them up, and returns
    /// them.
    pub(super) fn note_entries(&mut self, share: &Share<'_>, id: u64) -> Result<Vec<Entry>> {
        let directory = self.path(id)?;
        let mut entries = Vec::new();
        for name in share.list(&directory)? {
            if self.find(Some(id), &name).is_none()
                && let Some((_, status)) = share.find(&join(&directory, &name))?
            {
                // The guest's IDs count up from the root's, so they never get this high.
                let unused = u64::MAX - self.files.len() as u64;
                self.note((id, &name), unused, &status);
            }
            entries.extend(self.find(Some(id), &name).map(|child| (name, child)));
        }
        Ok(entries)
    }

    pub(super) fn note_listing(&mut self, id: u64, directory: &File) -> Result<()> {
        if let Some(seen) = self.files.get_mut(&id).filter(|seen| seen.listed.is_none()) {
            seen.listed = Some(host::time(host::status(directory)?.stx_mtime));
        }
        Ok(())
    }

    /// The directories whose entries have changed since the guest listed them.
    pub(super) fn stale_listings(&self, export: &Export) -> Vec<PathBuf> {
        let stale = self.files.iter().filter_map(|(&id, seen)| {
            let listed = seen.listed?;
            let now = self
                .open(export, id)
                .ok()?
                .and_then(|it| host::status(&it).ok());
            now.is_none_or(|now| host::time(now.stx_mtime) != listed)
                .then_some(id)
        });
        stale
            .flat_map(|id| self.path(id))
            .map(|path| Path::new(".").join(path))
            .collect()
    }

    /// Whether a file's ctime is in the run, or so shortly before that its writer may be running.
    pub(super) fn is_recent(&self, status: &Statx) -> bool {
        status.stx_ctime.tv_sec >= self.started.0 - RECENT_SECONDS
    }

    pub(super) fn get(&self, id: u64) -> Result<&Seen> {
        self.files.get(&id).ok_or(Errno::STALE)
    }

    /// The node that had this name. A new directory, which is `None`, had no names.
    pub(super) fn find(&self, parent: Option<u64>, name: &[u8]) -> Option<u64> {
        self.names.get(&(parent?, name.into())).copied()
    }

    pub(super) fn is_unchanged(&self, id: u64, status: &Statx) -> bool {
        let found = (identity(status), Some(version(status)));
        self.get(id)
            .is_ok_and(|seen| (seen.identity, seen.version) == found)
    }

    pub(super) fn note_missing(&mut self, (parent, name): Name<'_>) {
        // A missed log loses commits, and other names only lose a warning.
        let limit = match database_logs::is_log(name) {
            true => 2 * MISSING_MAX,
            false => MISSING_MAX,
        };
        if self.missing.len() < limit {
            self.missing.insert((parent, name.into()));
        }
    }

    /// Whether the guest has looked for the name in vain.
    pub(super) fn was_missing(&self, parent: u64, name: &[u8]) -> bool {
        self.missing.contains(&(parent, name.into()))
    }

    /// The regular files and symbolic links that the host has changed since the guest looked them
    /// up, and all files that it has created since.
    pub(super) fn stale_files(&self, export: &Export) -> Vec<PathBuf> {
        let mut cached: Vec<_> = self
            .files
            .values()
            .filter(|seen| seen.kind.is_file() || seen.kind.is_symlink())
            .filter(|seen| !self.is_refreshed_git_index(export, seen))
            .map(|seen| (&seen.name, Some(seen)))
            .chain(self.missing.iter().map(|name| (name, None)))
            .collect();
        cached.sort_unstable_by_key(|(name, _)| name.0);
        let mut stale = Vec::new();
        for siblings in cached.chunk_by(|(one, _), (other, _)| one.0 == other.0) {
            let Ok(parent) = self.open(export, siblings[0].0.0) else {
                continue;
            };
            for ((directory, name), cached) in siblings {
                let is_stale = match parent.as_ref().map(|it| host::entry_status(it, name)) {
                    Some(Ok(now)) => cached.is_none_or(|seen| seen.is_outdated_by(&now)),
                    Some(Err(Errno::NOENT)) | None => cached.is_some(),
                    Some(Err(_)) => false,
                };
                if is_stale && let Ok(path) = self.path(*directory) {
                    stale.push(path.join(OsStr::from_bytes(name)));
                }
            }
        }
        stale
    }

    /// Whether `seen` is an index of Git that still stages the same.
    fn is_refreshed_git_index(&self, export: &Export, seen: &Seen) -> bool {
        let present_digest = || {
            let directory = self.open(export, seen.name.0).ok()??;
            git_index::digest(export, &export.look_up(&directory, &seen.name.1).ok()?)
        };
        seen.is_git_index() && present_digest() == seen.git_index
    }

    pub(super) fn path(&self, id: u64) -> Result<PathBuf> {
        let names = self.lineage(id)?.into_iter();
        Ok(names.map(|seen| OsStr::from_bytes(&seen.name.1)).collect())
    }

    /// The nodes from below the root down to `id`.
    fn lineage(&self, mut id: u64) -> Result<Vec<&Seen>> {
        let mut nodes = Vec::new();
        while id != ROOT {
            let seen = self.get(id)?;
            nodes.push(seen);
            id = seen.name.0;
        }
        nodes.reverse();
        Ok(nodes)
    }

    /// Opens a node by its path. Returns `None` if the host has removed or replaced it.
    pub(super) fn open(&self, export: &Export, id: u64) -> Result<Option<File>> {
        let mut file = host::reference(export.root())?;
        for seen in self.lineage(id)? {
            file = match export.look_up(&file, &seen.name.1) {
                Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
                file => file?,
            };
        }
        Ok((identity(&host::status(&file)?) == self.get(id)?.identity).then_some(file))
    }
}

fn version(status: &Statx) -> Version {
    let (mode, [mtime, ctime]) = (
        status.stx_mode,
        [status.stx_mtime, status.stx_ctime].map(host::time),
    );
    match host::kind(status) {
        // A directory's entries are compared one by one.
        FileType::Directory => (0, mode, (0, 0), (0, 0)),
        // To read such a file, the export changes its mode for a moment, and thus its ctime.
        _ if mode & 0o400 == 0 => (status.stx_size, mode, mtime, (0, 0)),
        _ => (status.stx_size, mode, mtime, ctime),
    }
}

pub(super) fn now() -> Time {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    (now.as_secs().cast_signed(), now.subsec_nanos())
}
