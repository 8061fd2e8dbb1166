//! Stores the files of an upper layer in the staging directory, and its tree in memory.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use host_directory::{Creator, Export, host};
use rustc_hash::FxHashMap;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ftruncate};
use rustix::io::Errno;

use super::baseline::{Baseline, now};
use super::compare::{have_equal_contents, lacks_hidden_properties};
use super::error::{Result, WriteBackError, errno};
use super::future_times::FutureTimes;
use super::metadata::Metadata;
use super::records::{Entry, Record};
use super::share::{DEPTH_MAX, Share};
use super::staging::Staging;
use super::tree::{Change, Source, Tree};
use super::unsynced::{Unsynced, close};
use crate::directory::nodes::{Identity, ROOT};

const BLOCK: usize = 4096;
/// File systems differ this much in the space that they give to the same contents.
const ALLOCATION_SLACK: u64 = 1 << 20;

/// What the guest has changed, apart from the names in its tree.
#[derive(Debug, Default)]
pub(super) struct Received {
    /// The host's files that keep their contents, and the metadata that they have in the guest.
    pub(super) updated: BTreeMap<u64, Metadata>,
    /// The host's files with several links that get new contents, and the slots of those.
    pub(super) relinked: FxHashMap<Identity, (u64, PathBuf)>,
    /// The host's files that the guest has modified, although this process may not.
    pub(super) unwritable: Vec<PathBuf>,
    /// The files whose replacements have other owners on the host.
    pub(super) reowned: Vec<PathBuf>,
    /// The files with flags of `chattr`, or with space that `fallocate` has reserved.
    pub(super) with_dropped_properties: Vec<PathBuf>,
    pub(super) metadata_errors: Vec<(PathBuf, Errno)>,
}

#[derive(Debug, Default)]
pub(super) struct Receiver {
    /// The staging directory, and a descriptor of it. A guest that changes only times needs none.
    staging: Option<(Staging, File)>,
    unsynced: Unsynced,
    /// The root, once it is complete.
    root: Option<Tree>,
    failure: Option<(PathBuf, Errno)>,
    received: Received,
    /// The files with several names, by their inode numbers in the guest.
    shared: FxHashMap<u64, Source>,
    future_times: Option<FutureTimes>,
    /// The staged files whose times must be corrected.
    dated_ahead: Vec<(PathBuf, Metadata)>,
    /// The unfinished directories, from the root down.
    open: Vec<(Box<[u8]>, Tree)>,
    /// The regular file whose data is arriving, and its slot.
    current: Option<(Entry, PathBuf, File)>,
    /// The bytes of that file that have arrived.
    current_length: u64,
    latest_name: Option<Box<[u8]>>,
}

impl Receiver {
    pub(super) fn into_parts(
        self,
    ) -> (
        Result<Tree, WriteBackError>,
        Option<Staging>,
        Unsynced,
        Received,
    ) {
        let root = self.root.ok_or_else(|| match self.failure {
            Some((path, error)) => WriteBackError::NotStored(path, error.into()),
            None => WriteBackError::Incomplete,
        });
        let staging = self.staging.map(|(staging, _)| staging);
        (root, staging, self.unsynced, self.received)
    }

    pub(super) fn receive(
        &mut self,
        export: &Export,
        baseline: &Baseline,
        record: Record<'_>,
    ) -> Result<()> {
        if self.failure.is_some() || self.root.is_some() {
            return Err(Errno::PROTO);
        }
        if let Record::Data(offset, data) = record {
            self.current_length += data.len() as u64;
            return self.write(baseline, offset, data);
        }
        self.finish_file(export, baseline)?;
        let Record::Entry(mut entry) = record else {
            let (name, tree) = self.open.pop().ok_or(Errno::PROTO)?;
            if !self.open.is_empty() {
                return self.add(Some(name), Change::Directory(tree.into()));
            }
            return self.finish(export, tree);
        };
        self.latest_name.clone_from(&entry.name);
        if self.open.is_empty() {
            entry.origin = Some(ROOT);
        }
        if entry.has_flags {
            self.note_dropped_properties(baseline, &entry)?;
        }
        if let Some(origin) = entry.origin {
            let seen = baseline.get(origin)?;
            if seen.kind != entry.kind {
                return Err(Errno::STALE);
            }
            if entry.lacks_user_xattrs {
                let all = seen.metadata.xattrs.clone().into_iter();
                entry
                    .metadata
                    .xattrs
                    .extend(all.filter(|xattr| xattr.0.starts_with(b"user.")));
            }
        }
        match (entry.kind, entry.device) {
            (FileType::Directory, _) => self.enter(export, baseline, entry),
            (FileType::CharacterDevice, 0) => {
                self.staging(export, baseline)?;
                self.add(entry.name, Change::Removed)
            }
            _ => self.begin_file(export, baseline, entry),
        }
    }

    pub(super) fn fail(&mut self, error: Errno) {
        let path = self.latest_path();
        self.failure.get_or_insert((path, error));
    }

    fn latest_path(&self) -> PathBuf {
        let names = self
            .open
            .iter()
            .map(|open| &open.0)
            .chain(&self.latest_name);
        names.skip(1).map(|name| OsStr::from_bytes(name)).collect()
    }

    /// The path of the latest entry. One of the overlay's index has that of its origin.
    fn path_of(&self, baseline: &Baseline, entry: &Entry) -> Result<PathBuf> {
        match (&entry.name, entry.origin) {
            (None, Some(id)) => baseline.path(id),
            _ => Ok(self.latest_path()),
        }
    }

    fn note_dropped_properties(&mut self, baseline: &Baseline, entry: &Entry) -> Result<()> {
        let path = self.path_of(baseline, entry)?;
        self.received.with_dropped_properties.push(path);
        Ok(())
    }

    /// Notes the times of an entry, and returns whether they need a correction.
    fn note_times(&mut self, baseline: &Baseline, entry: &Entry) -> bool {
        let future = self
            .future_times
            .get_or_insert_with(|| FutureTimes::new(now()));
        let base = entry.origin.and_then(|id| baseline.get(id).ok());
        let base = base.map(|seen| [seen.metadata.atime, seen.metadata.mtime]);
        let mut is_ahead = false;
        for time in [entry.metadata.atime, entry.metadata.mtime] {
            let is_hosts = base.is_some_and(|times| times.contains(&time));
            is_ahead |= !is_hosts && future.note(time, entry.ctime);
        }
        is_ahead
    }

    fn finish(&mut self, export: &Export, mut root: Tree) -> Result<()> {
        let correct = self.future_times.take().ok_or(Errno::PROTO)?.correction();
        root.correct_times(&correct);
        for metadata in self.received.updated.values_mut() {
            metadata.correct_times(&correct);
        }
        let share = Share::new(export, Unsynced::default());
        for (slot, mut metadata) in self.dated_ahead.drain(..) {
            metadata.correct_times(&correct);
            metadata.write_changed_times(export, &share.open(&slot)?)?;
        }
        self.root = Some(root);
        Ok(())
    }

    fn add(&mut self, name: Option<Box<[u8]>>, change: Change) -> Result<()> {
        let entries = &mut self.open.last_mut().ok_or(Errno::PROTO)?.1.entries;
        match name.and_then(|name| entries.insert(name, change)) {
            Some(_) => Err(Errno::PROTO),
            None => Ok(()),
        }
    }

    /// Whether the node `id` already has this name in the innermost directory.
    fn has_name(&self, baseline: &Baseline, id: u64, name: &[u8]) -> bool {
        self.open
            .last()
            .is_none_or(|parent| baseline.find(parent.1.origin, name) == Some(id))
    }

    fn enter(&mut self, export: &Export, baseline: &Baseline, mut entry: Entry) -> Result<()> {
        let name = entry.name.take().ok_or(Errno::PROTO)?;
        if self.open.len() == DEPTH_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        self.note_times(baseline, &entry);
        let mut metadata = entry.metadata;
        let mut is_changed = true;
        let mut is_moved = false;
        if let Some(id) = entry.origin {
            let base = &baseline.get(id)?.metadata;
            is_moved = !self.has_name(baseline, id, &name);
            is_changed = is_moved || !metadata.equals_except_times(base);
            // The host's times are read before the staging directory can advance them.
            if let Some(directory) = baseline.open(export, id)? {
                let hosts = Metadata::of(&host::status(&directory)?);
                (metadata.atime, metadata.mtime) = metadata.merge_times(base, &hosts);
            }
        }
        let tree = Tree::new(entry.origin, is_moved, metadata);
        self.open.push((name, tree));
        self.latest_name = None;
        if is_changed {
            self.staging(export, baseline)?;
        }
        Ok(())
    }

    /// Creates the staging directory on first use, in the outermost directory that allows it.
    fn staging(&mut self, export: &Export, baseline: &Baseline) -> Result<&mut (Staging, File)> {
        let mut staging = self.staging.take().ok_or(Errno::PROTO);
        let unmoved = self.open.iter().take_while(|open| !open.1.is_moved);
        for id in unmoved.map_while(|open| open.1.origin) {
            if staging.is_ok() {
                break;
            }
            staging = create_staging(export, &baseline.path(id)?, &mut self.unsynced);
        }
        Ok(self.staging.insert(staging?))
    }

    fn begin_file(&mut self, export: &Export, baseline: &Baseline, entry: Entry) -> Result<()> {
        if let Some(source) = entry.shared_inode.and_then(|inode| self.shared.get(&inode)) {
            return self.add_file(baseline, entry, source.clone());
        }
        self.staging(export, baseline)?;
        if !entry.kind.is_file()
            && let Some((id, _)) = unchanged_origin(export, baseline, &entry)?
        {
            return self.add_origin(baseline, entry, id);
        }
        let (slot, file) = self.create(export, baseline, &entry)?;
        if entry.kind.is_file() {
            self.current = Some((entry, slot, file));
            self.current_length = 0;
            return Ok(());
        }
        self.write_metadata(export, baseline, &entry, &slot, &file)?;
        self.add_file(baseline, entry, Source::Staged(slot))
    }

    fn create(
        &mut self,
        export: &Export,
        baseline: &Baseline,
        entry: &Entry,
    ) -> Result<(PathBuf, File)> {
        let (staging, directory) = self.staging(export, baseline)?;
        let slot = staging.new_slot();
        let name = slot_name(&slot);
        let Metadata { mode, owner, .. } = entry.metadata;
        let creator = Creator::new(Some(owner.0), owner.1, 0);
        let file = match entry.kind {
            FileType::RegularFile => {
                export.create(directory, Some(name), OFlags::WRONLY, mode, creator)
            }
            FileType::Symlink => export.symlink(directory, name, &entry.target, creator),
            kind => {
                let mode = kind.as_raw_mode() | mode;
                export.mknod(directory, name, mode, entry.device, creator)
            }
        }?;
        Ok((slot, file))
    }

    fn write(&self, baseline: &Baseline, offset: u64, data: &[u8]) -> Result<()> {
        // The agent may repeat the data for each link.
        let Some((entry, _, file)) = &self.current else {
            return Ok(());
        };
        let end = offset
            .checked_add(data.len() as u64)
            .filter(|&end| end <= entry.size);
        let offsets = (offset..end.ok_or(Errno::PROTO)?).step_by(BLOCK);
        if !entry
            .origin
            .is_some_and(|id| baseline.get(id).is_ok_and(|seen| seen.is_sparse))
        {
            return errno(file.write_all_at(data, offset));
        }
        // overlayfs fills the smaller holes of a file that it copies.
        offsets
            .zip(data.chunks(BLOCK))
            .filter(|(_, block)| **block != [0; BLOCK][..block.len()])
            .try_for_each(|(offset, block)| errno(file.write_all_at(block, offset)))
    }

    /// A file is written back even if the host cannot store all of its metadata.
    fn write_metadata(
        &mut self,
        export: &Export,
        baseline: &Baseline,
        entry: &Entry,
        slot: &Path,
        file: &File,
    ) -> Result<()> {
        if self.note_times(baseline, entry) {
            let dated = (slot.to_owned(), entry.metadata.clone());
            self.dated_ahead.push(dated);
        }
        if let Err(error) = entry.metadata.write(export, file) {
            let path = self.path_of(baseline, entry)?;
            self.received.metadata_errors.push((path, error));
        }
        Ok(())
    }

    fn finish_file(&mut self, export: &Export, baseline: &Baseline) -> Result<()> {
        let Some((entry, slot, written)) = self.current.take() else {
            return Ok(());
        };
        if errno(written.metadata())?.len() != entry.size {
            ftruncate(&written, entry.size)?;
        }
        close(written)?;
        // Reserved pages are not sent, because they read as holes.
        if entry.allocated > self.current_length.next_multiple_of(BLOCK as u64) {
            self.note_dropped_properties(baseline, &entry)?;
        }
        let (_, directory) = self.staging(export, baseline)?;
        let file = export.look_up(directory, slot_name(&slot))?;
        let original = unchanged_origin(export, baseline, &entry)?;
        // overlayfs copies a file as soon as it is opened for writing.
        if let Some((id, origin)) = &original
            && baseline.get(*id)?.size() == entry.size
            && have_equal_contents(export, origin, &file, entry.size)?
        {
            export.unlink(directory, slot_name(&slot), AtFlags::empty())?;
            // The guest has punched or filled holes, unless overlayfs did so in its copy.
            let was_written = entry.metadata.mtime != baseline.get(*id)?.metadata.mtime;
            let allocated = host::status(origin)?.stx_blocks * 512;
            if was_written && entry.allocated.abs_diff(allocated) > ALLOCATION_SLACK {
                self.note_dropped_properties(baseline, &entry)?;
            }
            return self.add_origin(baseline, entry, *id);
        }
        self.write_metadata(export, baseline, &entry, &slot, &file)?;
        self.unsynced.add(export, &file)?;
        if let Some((id, origin)) = original {
            if lacks_hidden_properties(export, &origin, &file) {
                self.note_dropped_properties(baseline, &entry)?;
            }
            let old = host::status(&origin)?;
            let new = host::status(&file)?;
            // Opening our own file or a set-ID file could change it, and so cause a conflict.
            if old.stx_uid != new.stx_uid
                && !Mode::from_raw_mode(host::mode(&old)).intersects(Mode::SUID | Mode::SGID)
                && export.reopen(&origin, OFlags::WRONLY).err() == Some(Errno::ACCESS)
            {
                self.received.unwritable.push(baseline.path(id)?);
            } else if (old.stx_uid, old.stx_gid) != (new.stx_uid, new.stx_gid)
                && entry.metadata.owner == baseline.get(id)?.metadata.owner
            {
                self.received.reowned.push(baseline.path(id)?);
            }
        }
        if let (None, Some(id)) = (&entry.name, entry.origin) {
            let identity = baseline.get(id)?.identity;
            self.received.relinked.insert(identity, (id, slot.clone()));
        }
        self.add_file(baseline, entry, Source::Staged(slot))
    }

    /// Adds a file that has the contents of the host's node `id`.
    fn add_origin(&mut self, baseline: &Baseline, entry: Entry, id: u64) -> Result<()> {
        self.note_times(baseline, &entry);
        self.received.updated.insert(id, entry.metadata.clone());
        self.add_file(baseline, entry, Source::Origin(id))
    }

    fn add_file(&mut self, baseline: &Baseline, entry: Entry, source: Source) -> Result<()> {
        if let Some(inode) = entry.shared_inode {
            self.shared.insert(inode, source.clone());
        }
        match (&entry.name, source) {
            (None, _) => Ok(()),
            (Some(name), Source::Origin(id)) if self.has_name(baseline, id, name) => Ok(()),
            (Some(_), source) => self.add(entry.name, Change::File(source)),
        }
    }
}

fn create_staging(
    export: &Export,
    parent: &Path,
    unsynced: &mut Unsynced,
) -> Result<(Staging, File)> {
    let share = Share::new(export, Unsynced::default());
    let staging = Staging::create(&share, parent)?;
    let directory = share.open(&staging.path)?;
    unsynced.add(export, &share.open(parent)?)?;
    unsynced.add(export, &directory)?;
    Ok((staging, directory))
}

fn slot_name(slot: &Path) -> &[u8] {
    slot.file_name().unwrap_or_default().as_bytes()
}

fn unchanged_origin(
    export: &Export,
    baseline: &Baseline,
    entry: &Entry,
) -> Result<Option<(u64, File)>> {
    if let Some(id) = entry.origin
        && let Some(file) = baseline.open(export, id)?
        && baseline.is_unchanged(id, &export.attributes(&file)?)
    {
        return Ok(Some((id, file)));
    }
    Ok(None)
}
