//! Stores the files of an upper layer in the staging directory, and its tree in memory.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use host_directory::{Creator, Export, has_writers, host};
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fs::{FileType, Mode, OFlags, ftruncate};
use rustix::io::{Errno, Result};

use super::baseline::Baseline;
use super::metadata::Metadata;
use super::records::{Entry, Record};
use super::staging::{Staged, Staging, errno};
use crate::directory::files::read_at;
use crate::directory::nodes::{Identity, ROOT};

pub(super) const DEPTH_MAX: usize = 1000;
const BLOCK: usize = 4096;
const CHUNK: usize = 64 << 10;

/// What the guest has done to a name.
#[derive(Debug)]
pub(super) enum Change {
    Removed,
    File(Staged),
    /// A new link to one of the host's nodes.
    Link(Staged, u64),
    Directory(Box<Tree>),
    /// A link to a node that the host has changed during the transfer.
    Lost,
}

#[derive(Debug)]
pub(super) struct Tree {
    /// The host's directory, whose other entries remain. A new directory has none.
    pub(super) origin: Option<u64>,
    pub(super) is_moved: bool,
    /// `None` if the guest's and the host's changes conflict.
    pub(super) metadata: Option<Metadata>,
    pub(super) entries: BTreeMap<Box<[u8]>, Change>,
}

/// Where the contents of a file are.
#[derive(Clone, Debug)]
pub(super) enum Source {
    Staged(Staged),
    Origin(u64),
}

#[derive(Debug, Default)]
pub(super) struct Receiver {
    pub(super) staging: Option<Staging>,
    /// The root, once it is complete.
    pub(super) root: Option<Tree>,
    /// The root was complete, but must not be applied.
    pub(super) is_rejected: bool,
    pub(super) failure: Option<(PathBuf, Errno)>,
    /// The files with several names, by their inode numbers in the guest.
    pub(super) shared: FxHashMap<u64, Source>,
    /// The host's files that only get new metadata.
    pub(super) updated: Vec<(u64, Metadata)>,
    /// The host's files with several links that get new contents.
    pub(super) relinked: FxHashMap<Identity, (u64, Staged)>,
    /// The host's directories that get new names, and their names in the staging directory.
    pub(super) moved: Vec<(u64, Staged)>,
    /// The staged files that are the host's nodes, or versions of them, under new names.
    pub(super) renamed: Vec<(u64, Staged)>,
    /// The host's files that the guest has modified, although this process may not.
    pub(super) unwritable: FxHashSet<u64>,
    /// The files whose replacements have other owners on the host.
    pub(super) reowned: Vec<PathBuf>,
    /// The replaced files of which Linux cannot tell whether they have writers.
    pub(super) possibly_in_use: Vec<PathBuf>,
    pub(super) metadata_errors: Vec<(PathBuf, Errno)>,
    /// The unfinished directories, from the root down.
    open: Vec<(Box<[u8]>, Tree)>,
    /// The regular file whose data is arriving.
    current: Option<(Entry, Staged, File)>,
    latest_name: Option<Box<[u8]>>,
}

impl Receiver {
    pub(super) fn receive(
        &mut self,
        export: &Export,
        baseline: &mut Baseline,
        record: Record<'_>,
    ) -> Result<()> {
        if self.failure.is_some() || self.root.is_some() {
            return Err(Errno::PROTO);
        }
        if let Record::Data(offset, data) = record {
            return self.write(baseline, offset, data);
        }
        self.finish_file(export, baseline)?;
        let Record::Entry(mut entry) = record else {
            let (name, tree) = self.open.pop().ok_or(Errno::PROTO)?;
            if !self.open.is_empty() {
                return self.add(Some(name), Change::Directory(tree.into()));
            }
            if let Some(staging) = &mut self.staging {
                staging.flush_names()?;
            }
            self.root = Some(tree);
            return Ok(());
        };
        self.latest_name.clone_from(&entry.name);
        if self.open.is_empty() {
            entry.origin = Some(ROOT);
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
            (FileType::CharacterDevice, 0) => self.add(entry.name, Change::Removed),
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

    fn record_name(&mut self, staged: &[u8]) -> Result<()> {
        let path = self.latest_path();
        self.staging
            .as_mut()
            .ok_or(Errno::PROTO)?
            .record_name(staged, &path)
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

    fn enter(&mut self, export: &Export, baseline: &Baseline, entry: Entry) -> Result<()> {
        let (name, origin) = (entry.name.ok_or(Errno::PROTO)?, entry.origin);
        if self.open.len() == DEPTH_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        let moved = origin.filter(|&id| !self.has_name(baseline, id, &name));
        let metadata = if let Some(id) = origin
            && let Some(directory) = baseline.open(export, id)?
        {
            entry.metadata.merge(
                &baseline.get(id)?.metadata,
                &Metadata::read(export, &directory)?,
            )
        } else {
            Some(entry.metadata)
        };
        if let Some(id) = moved {
            let staged = self.staging(export, baseline)?.new_name();
            self.record_name(&staged)?;
            self.moved.push((id, staged));
        }
        let tree = Tree {
            origin,
            is_moved: moved.is_some(),
            metadata,
            entries: BTreeMap::new(),
        };
        self.open.push((name, tree));
        self.latest_name = None;
        Ok(())
    }

    /// Creates the staging directory on first use, in the outermost directory that allows it.
    fn staging(&mut self, export: &Export, baseline: &Baseline) -> Result<&mut Staging> {
        let mut staging = self.staging.take().ok_or(Errno::PROTO);
        for id in self.open.iter().map_while(|open| open.1.origin) {
            staging = staging
                .or_else(|error| Staging::create(export, baseline.open(export, id)?.ok_or(error)?));
        }
        Ok(self.staging.insert(staging?))
    }

    fn begin_file(&mut self, export: &Export, baseline: &mut Baseline, entry: Entry) -> Result<()> {
        if let Some(source) = entry.shared_inode.and_then(|inode| self.shared.get(&inode)) {
            return self.add_file(export, baseline, entry, source.clone());
        }
        if !entry.kind.is_file()
            && let Some((id, _)) = unchanged_origin(export, baseline, &entry)?
        {
            self.updated.push((id, entry.metadata.clone()));
            return self.add_file(export, baseline, entry, Source::Origin(id));
        }
        let (staged, file) = self.create(export, baseline, &entry, None)?;
        if entry.kind.is_file() {
            self.current = Some((entry, staged, file));
            return Ok(());
        }
        self.write_metadata(export, baseline, &entry, &file)?;
        self.add_file(export, baseline, entry, Source::Staged(staged))
    }

    fn create(
        &mut self,
        export: &Export,
        baseline: &Baseline,
        entry: &Entry,
        contents: Option<&File>,
    ) -> Result<(Staged, File)> {
        let staging = self.staging(export, baseline)?;
        let (name, directory) = (staging.new_name(), &staging.directory);
        let Metadata { mode, owner, .. } = entry.metadata;
        let creator = Creator::new(Some(owner.0), owner.1, 0);
        let mut file = match entry.kind {
            FileType::RegularFile => {
                export.create(directory, Some(&name), OFlags::RDWR, mode, creator)
            }
            FileType::Symlink => export.symlink(directory, &name, &entry.target, creator),
            kind => export.mknod(
                directory,
                &name,
                kind.as_raw_mode() | mode,
                entry.device,
                creator,
            ),
        }?;
        if let Some(contents) = contents.filter(|_| entry.kind.is_file()) {
            errno(io::copy(
                &mut export.reopen(contents, OFlags::RDONLY)?,
                &mut file,
            ))?;
        }
        Ok((name, file))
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
        file: &File,
    ) -> Result<()> {
        if let Err(error) = entry.metadata.write(export, file) {
            let path = match (&entry.name, entry.origin) {
                (None, Some(id)) => baseline.path(id)?,
                _ => self.latest_path(),
            };
            self.metadata_errors.push((path, error));
        }
        Ok(())
    }

    fn finish_file(&mut self, export: &Export, baseline: &mut Baseline) -> Result<()> {
        let Some((entry, staged, file)) = self.current.take() else {
            return Ok(());
        };
        if errno(file.metadata())?.len() != entry.size {
            ftruncate(&file, entry.size)?;
        }
        let original = unchanged_origin(export, baseline, &entry)?;
        // overlayfs copies a file as soon as it is opened for writing.
        if let Some((id, ref origin)) = original
            && baseline.get(id)?.size() == entry.size
            && are_equal(&export.reopen(origin, OFlags::RDONLY)?, &file, entry.size)?
        {
            self.staging(export, baseline)?.unlink(export, &staged)?;
            self.updated.push((id, entry.metadata.clone()));
            return self.add_file(export, baseline, entry, Source::Origin(id));
        }
        self.write_metadata(export, baseline, &entry, &file)?;
        if let Some((id, origin)) = original {
            let (old, new) = (host::status(&origin)?, host::status(&file)?);
            // Opening our own file or a set-ID file could change it, and so cause a conflict.
            if old.stx_uid != new.stx_uid
                && !Mode::from_raw_mode(host::mode(&old)).intersects(Mode::SUID | Mode::SGID)
                && export.reopen(&origin, OFlags::WRONLY).err() == Some(Errno::ACCESS)
            {
                self.unwritable.insert(id);
            } else if (old.stx_uid, old.stx_gid) != (new.stx_uid, new.stx_gid)
                && entry.metadata.owner == baseline.get(id)?.metadata.owner
            {
                self.reowned.push(baseline.path(id)?);
            }
            if !self.unwritable.contains(&id) {
                self.check_writers(export, baseline, id, &origin)?;
            }
        }
        if let (None, Some(id)) = (&entry.name, entry.origin) {
            self.relinked
                .insert(baseline.get(id)?.identity, (id, staged.clone()));
        }
        self.add_file(export, baseline, entry, Source::Staged(staged))
    }

    /// Call this for each regular file that gets a new inode, which its writers would not follow.
    fn check_writers(
        &mut self,
        export: &Export,
        baseline: &mut Baseline,
        id: u64,
        origin: &File,
    ) -> Result<()> {
        match export
            .reopen(origin, OFlags::RDONLY)
            .ok()
            .and_then(has_writers)
        {
            Some(true) => baseline.note_writers(id)?,
            Some(false) => {}
            None => self.possibly_in_use.push(baseline.path(id)?),
        }
        Ok(())
    }

    fn add_file(
        &mut self,
        export: &Export,
        baseline: &mut Baseline,
        entry: Entry,
        source: Source,
    ) -> Result<()> {
        if let Some(inode) = entry.shared_inode {
            self.shared.insert(inode, source.clone());
        }
        let Some(name) = &entry.name else {
            return Ok(());
        };
        let change = match source {
            Source::Staged(staged) if entry.shared_inode.is_none() => Change::File(staged),
            Source::Staged(staged) => {
                Change::File(self.staging(export, baseline)?.duplicate(export, &staged)?)
            }
            Source::Origin(id) if self.has_name(baseline, id, name) => return Ok(()),
            Source::Origin(_) => self.stage_origin(export, baseline, &entry)?,
        };
        if let Change::File(staged) | Change::Link(staged, _) = &change {
            self.record_name(staged)?;
            if let Some(id) = entry
                .origin
                .filter(|&id| !self.has_name(baseline, id, name))
            {
                self.renamed.push((id, staged.clone()));
            }
        }
        self.add(entry.name, change)
    }

    fn stage_origin(
        &mut self,
        export: &Export,
        baseline: &mut Baseline,
        entry: &Entry,
    ) -> Result<Change> {
        let Some((id, origin)) = unchanged_origin(export, baseline, entry)? else {
            return Ok(Change::Lost);
        };
        match self.staging(export, baseline)?.link(export, &origin) {
            // Linux lets a user rename another's file, but not link it.
            Err(Errno::PERM) => {
                let (staged, copy) = self.create(export, baseline, entry, Some(&origin))?;
                self.write_metadata(export, baseline, entry, &copy)?;
                if host::status(&copy)?.stx_uid != host::status(&origin)?.stx_uid {
                    self.reowned.push(self.latest_path());
                }
                if entry.kind.is_file() {
                    self.check_writers(export, baseline, id, &origin)?;
                }
                Ok(Change::File(staged))
            }
            linked => baseline
                .note_own_change(export, id, &origin)
                .and(linked)
                .map(|staged| Change::Link(staged, id)),
        }
    }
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

/// Compares two files of this `size`, and skips the holes that both have.
fn are_equal(first: &File, second: &File, size: u64) -> Result<bool> {
    let (mut offset, mut chunks) = (0, [Vec::new(), Vec::new()]);
    while offset < size && chunks[0] == chunks[1] {
        let data = |file| match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => size,
            found => found.unwrap_or(offset),
        };
        offset = data(first).min(data(second));
        for (file, chunk) in [first, second].into_iter().zip(&mut chunks) {
            chunk.clear();
            read_at(file, offset, CHUNK, chunk)?;
        }
        offset += CHUNK as u64;
    }
    Ok(chunks[0] == chunks[1])
}
