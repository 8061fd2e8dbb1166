//! Gives the staged files their names, and removes what the guest has removed. Each of the host's
//! files is compared with the baseline just before it is touched.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use host_directory::{Export, host};
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fs::{AtFlags, RenameFlags, Statx};
use rustix::io::{Errno, Result};

use super::baseline::Baseline;
use super::metadata::Metadata;
use super::receive::{Change, DEPTH_MAX, Receiver, Source, Tree};
use super::staging::{Staged, Staging, creator, list};
use crate::directory::nodes::{Identity, ROOT, identity};

/// Leaves room for the suffix of a conflicting file's name.
const STEM_MAX: usize = 240;

/// A reason why a private directory differs from what its guest saw. Paths are relative to it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteBackError {
    /// The guest has not sent all changes, and none was applied.
    #[error("the guest stopped before it had sent its changes, so none was written back")]
    Incomplete,
    /// A file could not be staged, and no change was applied.
    #[error("cannot store {0:?}, so no change was written back: {1}")]
    NotStored(PathBuf, io::Error),
    /// The caller has rejected the changes, and none was applied.
    #[error("the changes to another share are incomplete, so no change was written back")]
    Rejected,
    /// Both sides have changed the first path. The guest's version has the second.
    #[error("the host has changed {0:?} too: the guest's version is {1:?}")]
    Conflict(PathBuf, PathBuf),
    /// The guest has modified the first path, which the host has open for writing. The guest's
    /// version has the second.
    #[error("the host has {0:?} open for writing: the guest's version is {1:?}")]
    InUse(PathBuf, PathBuf),
    /// The host has changed a file that the guest has removed, renamed or given other metadata.
    #[error("the host has changed {0:?}, so the guest's removal or change of it was not applied")]
    Kept(PathBuf),
    /// One change has failed.
    #[error("cannot write back {0:?}: {1}")]
    Failed(PathBuf, io::Error),
    /// A file was written back without some of its metadata.
    #[error("cannot store the extended attributes, owner, mode or times of {0:?}: {1}")]
    Metadata(PathBuf, io::Error),
    /// A file could not get its new name, and has this old one.
    #[error("{0:?} could not be moved, and keeps its old name")]
    NotRenamed(PathBuf),
    /// A replaced file has hard links outside the directory.
    #[error("{0:?} was replaced, but its hard links outside the directory keep the old contents")]
    OutsideLinks(PathBuf),
    /// This directory holds the files that could not get their names.
    #[error("the files that were not written back are in {0:?}: see its file \"names\"")]
    Left(PathBuf),
}

struct Writer<'a> {
    export: &'a Export,
    baseline: &'a mut Baseline,
    staging: Option<Staging>,
    /// The renamed directories, which wait in the staging directory.
    detached: FxHashMap<u64, Staged>,
    /// The number of links that each of the host's nodes has lost.
    unlinked: FxHashMap<u64, u32>,
    unwritable: FxHashSet<u64>,
    /// The file at hand.
    path: PathBuf,
    errors: BTreeMap<PathBuf, WriteBackError>,
    progress: &'a mut dyn FnMut(),
}

/// A name on the host.
#[derive(Clone, Copy)]
struct Place<'a> {
    directory: &'a File,
    name: &'a [u8],
    /// The node that the guest found there.
    seen: Option<u64>,
}

pub(super) fn apply(
    export: &Export,
    baseline: &mut Baseline,
    mut received: Receiver,
    progress: &mut dyn FnMut(),
) -> Vec<WriteBackError> {
    let mut writer = Writer {
        export,
        baseline,
        staging: received.staging.take(),
        detached: FxHashMap::default(),
        unlinked: FxHashMap::default(),
        unwritable: std::mem::take(&mut received.unwritable),
        path: PathBuf::new(),
        errors: BTreeMap::new(),
        progress,
    };
    match (received.root.take(), received.failure.take()) {
        (Some(root), _) => writer.apply_all(&root, received),
        (None, failure) => {
            writer.report(|_| match failure {
                Some((path, error)) => WriteBackError::NotStored(path, error.into()),
                None if received.is_rejected => WriteBackError::Rejected,
                None => WriteBackError::Incomplete,
            });
            let all = writer.staging.as_ref().and_then(|it| it.files(export).ok());
            writer.remove_staging(all.into_iter().flatten());
        }
    }
    writer.errors.into_values().collect()
}

impl Writer<'_> {
    fn apply_all(&mut self, root: &Tree, mut received: Receiver) {
        let top = self.export.root();
        for (id, metadata) in &received.updated {
            self.visit_node(*id, |this| this.update(*id, metadata));
        }
        // Detach the deepest directories first, while their old paths are valid.
        received.moved.sort_by_cached_key(|&(id, _)| {
            Reverse(self.baseline.lineage(id).map_or(0, |all| all.len()))
        });
        for (id, staged) in &received.moved {
            self.visit_node(*id, |this| this.detach(*id, staged));
        }
        self.apply_entries(top, Some(ROOT), root);
        if !self.errors.is_empty() {
            for (id, staged) in received.moved.iter().rev().chain(&received.renamed) {
                self.visit_node(*id, |this| this.restore_name(*id, staged));
            }
        }
        if received
            .relinked
            .values()
            .any(|&(id, _)| self.has_links(id))
        {
            self.visit(b"", |this| this.relink(top, &received.relinked));
        }
        for &(id, _) in received.relinked.values() {
            if self.has_links(id) {
                self.visit_node(id, |this| {
                    this.report(WriteBackError::OutsideLinks);
                    Ok(())
                });
            }
        }
        self.remove_staging(
            received
                .shared
                .into_values()
                .filter_map(|source| match source {
                    Source::Staged(staged) => Some(staged),
                    Source::Origin(_) => None,
                }),
        );
        for (path, error) in received.metadata_errors {
            self.visit(path.as_os_str().as_bytes(), |this| {
                this.report(|path| WriteBackError::Metadata(path, error.into()));
                Ok(())
            });
        }
        self.visit(b".", |this| this.finish_directory(top, root));
    }

    fn remove_staging(&mut self, unneeded: impl Iterator<Item = Staged>) {
        let Some(staging) = self.staging.take() else {
            return;
        };
        for staged in unneeded {
            (self.progress)();
            // A file that remains is reported with the directory.
            let _ = staging.unlink(self.export, &staged);
        }
        if let Some(path) = staging.remove(self.export) {
            self.errors.insert(path.clone(), WriteBackError::Left(path));
        }
    }

    /// Runs `action` for a path below the current one. Its failure does not stop other changes.
    fn visit(&mut self, below: &[u8], action: impl FnOnce(&mut Self) -> Result<()>) {
        (self.progress)();
        let path = self.path.join(OsStr::from_bytes(below));
        let outer = std::mem::replace(&mut self.path, path);
        if let Err(error) = action(self) {
            self.report(|path| WriteBackError::Failed(path, error.into()));
        }
        self.path = outer;
    }

    fn visit_node(&mut self, id: u64, action: impl FnOnce(&mut Self) -> Result<()>) {
        let path = self.baseline.path(id).unwrap_or_default();
        self.visit(path.as_os_str().as_bytes(), action);
    }

    fn report(&mut self, error: impl FnOnce(PathBuf) -> WriteBackError) {
        self.errors
            .entry(self.path.clone())
            .or_insert_with(|| error(self.path.clone()));
    }

    fn find(&self, place: Place<'_>) -> Result<Option<(File, Statx)>> {
        let file = match self.export.look_up(place.directory, place.name) {
            Err(Errno::NOENT) => return Ok(None),
            file => file?,
        };
        self.export
            .attributes(&file)
            .map(|status| Some((file, status)))
    }

    fn update(&mut self, id: u64, metadata: &Metadata) -> Result<()> {
        let base = &self.baseline.get(id)?.metadata;
        if metadata == base {
            return Ok(());
        }
        match self.baseline.open(self.export, id)? {
            Some(file)
                if self
                    .baseline
                    .is_unchanged(id, &self.export.attributes(&file)?) =>
            {
                let result = metadata.write(self.export, &file);
                self.baseline
                    .note_own_change(self.export, id, &file)
                    .and(result)?;
            }
            _ => self.report(WriteBackError::Kept),
        }
        Ok(())
    }

    fn detach(&mut self, id: u64, staged: &[u8]) -> Result<()> {
        let name = self.baseline.get(id)?.name.clone();
        // If the directory stays, this also keeps its files from being removed with the old name.
        self.baseline.remove_name(&name);
        let open = |id| self.baseline.open(self.export, id);
        let (Some(parent), Some(_)) = (open(name.0)?, open(id)?) else {
            self.report(WriteBackError::Kept);
            return Ok(());
        };
        let staging = self.staging.as_ref().ok_or(Errno::PROTO)?;
        self.export.rename(
            (&parent, &name.1),
            (&staging.directory, staged),
            RenameFlags::empty(),
        )?;
        self.detached.insert(id, staged.into());
        Ok(())
    }

    /// Gives a file that did not get its new name its old one, if that is still free.
    fn restore_name(&mut self, id: u64, staged: &[u8]) -> Result<()> {
        let (parent, name) = &self.baseline.get(id)?.name;
        if self.staging.as_ref().is_some_and(|it| it.contains(staged))
            && let Some(parent) = self.baseline.open(self.export, *parent)?
            && host::entry_status(&parent, name).err() == Some(Errno::NOENT)
        {
            self.rename_to_new(staged, &parent, name)?;
            self.report(WriteBackError::NotRenamed);
        }
        Ok(())
    }

    /// `node` is the directory in which the guest saw the present entries of `directory`.
    fn apply_entries(&mut self, directory: &File, node: Option<u64>, tree: &Tree) {
        for (name, change) in &tree.entries {
            let place = Place {
                directory,
                name,
                seen: self.baseline.find(node, name),
            };
            self.visit(name, |this| match change {
                Change::Removed => this.remove(place).map(drop),
                Change::File(staged) => this.replace(place, staged),
                Change::Link(staged, id) => this.replace_by_link(place, staged, *id),
                Change::Directory(tree) => this.apply_directory(place, tree),
                Change::Lost => {
                    this.report(WriteBackError::Kept);
                    Ok(())
                }
            });
        }
    }

    fn apply_directory(&mut self, place: Place<'_>, tree: &Tree) -> Result<()> {
        let detached = tree.origin.and_then(|id| self.detached.remove(&id));
        let (directory, node) = match (detached, self.find(place)?) {
            (Some(staged), _) => {
                let name = self.vacate(place)?;
                self.rename_to_new(&staged, place.directory, &name)?;
                (self.export.look_up(place.directory, &name)?, tree.origin)
            }
            // Reuse a directory that the guest has made anew, so that its files are never missing.
            (None, Some((directory, status))) if host::kind(&status).is_dir() => {
                if place.seen.is_some() && (tree.origin.is_none() || tree.is_moved) {
                    self.remove_entries(&directory, place.seen, &tree.entries)?;
                }
                let is_known = place
                    .seen
                    .is_some_and(|id| self.baseline.is_unchanged(id, &status));
                if let (Some(guest), None, false) = (&tree.metadata, tree.origin, is_known)
                    && !guest.equals_except_times(&Metadata::read(self.export, &directory)?)
                {
                    self.apply_entries(&directory, place.seen, tree);
                    self.report(WriteBackError::Kept);
                    return Ok(());
                }
                (directory, place.seen)
            }
            // The failure to detach it is reported.
            (None, _) if tree.is_moved && tree.entries.is_empty() => return Ok(()),
            (None, _) => {
                let name = self.vacate(place)?;
                (
                    self.export
                        .mkdir(place.directory, &name, 0o700, creator())?,
                    None,
                )
            }
        };
        self.apply_entries(&directory, node, tree);
        self.finish_directory(&directory, tree)
    }

    fn finish_directory(&mut self, directory: &File, tree: &Tree) -> Result<()> {
        match &tree.metadata {
            Some(metadata) => metadata.write(self.export, directory)?,
            None => self.report(WriteBackError::Kept),
        }
        Ok(())
    }

    fn replace(&mut self, place: Place<'_>, staged: &[u8]) -> Result<()> {
        if place.seen.is_some_and(|id| self.unwritable.contains(&id)) {
            return Err(Errno::ACCESS);
        }
        if let Some(id) = place.seen
            && let Some((old, status)) = self.find(place)?
            && !host::kind(&status).is_dir()
            && self.baseline.is_unchanged(id, &status)
        {
            let staging = self.staging.as_ref().ok_or(Errno::PROTO)?;
            let (from, to) = ((&staging.directory, staged), (place.directory, place.name));
            // A rename between two links of one file would leave both.
            match identity(&host::entry_status(from.0, from.1)?) == identity(&status) {
                true => staging.unlink(self.export, staged)?,
                false => self.export.rename(from, to, RenameFlags::empty())?,
            }
            return self.note_unlinked(id, &old);
        }
        let name = self.vacate(place)?;
        self.rename_to_new(staged, place.directory, &name)
    }

    /// The rename changes the ctime of the node `id`, whose old names may still have to be removed.
    fn replace_by_link(&mut self, place: Place<'_>, staged: &[u8], id: u64) -> Result<()> {
        let staging = self.staging.as_ref().ok_or(Errno::PROTO)?;
        let file = self.export.look_up(&staging.directory, staged)?;
        let is_unchanged = self
            .baseline
            .is_unchanged(id, &self.export.attributes(&file)?);
        self.replace(place, staged)?;
        match is_unchanged {
            true => self.baseline.note_own_change(self.export, id, &file),
            false => Ok(()),
        }
    }

    fn rename_to_new(&self, staged: &[u8], directory: &File, name: &[u8]) -> Result<()> {
        let from = (
            &self.staging.as_ref().ok_or(Errno::PROTO)?.directory,
            staged,
        );
        match self
            .export
            .rename(from, (directory, name), RenameFlags::NOREPLACE)
        {
            // Some file systems, such as NFS, lack the flag.
            Err(Errno::INVAL) => self
                .export
                .rename(from, (directory, name), RenameFlags::empty()),
            result => result,
        }
    }

    /// Frees a name for the guest's file. Returns that name, or another one after a conflict.
    fn vacate(&mut self, place: Place<'_>) -> Result<Vec<u8>> {
        let is_free = match self.find(place)? {
            Some(_) => self.remove(place)?,
            None => place.seen.is_none(),
        };
        if is_free {
            return Ok(place.name.into());
        }
        let stem = &place.name[..place.name.len().min(STEM_MAX)];
        for number in 1..u16::MAX {
            let name = [stem, format!(".guest-{number}").as_bytes()].concat();
            if self
                .find(Place {
                    name: &name,
                    ..place
                })?
                .is_none()
            {
                let copy = self
                    .path
                    .with_file_name(Path::new(OsStr::from_bytes(&name)));
                let conflict = match place.seen.map(|id| self.baseline.get(id)) {
                    Some(Ok(seen)) if seen.has_writers => {
                        WriteBackError::InUse(self.path.clone(), copy)
                    }
                    _ => WriteBackError::Conflict(self.path.clone(), copy),
                };
                self.errors.insert(self.path.clone(), conflict);
                return Ok(name);
            }
        }
        Err(Errno::EXIST)
    }

    /// Removes a file or tree, except for what the host has changed. Returns whether it is gone.
    fn remove(&mut self, place: Place<'_>) -> Result<bool> {
        let Some((file, status)) = self.find(place)? else {
            return Ok(true);
        };
        let Some(id) = place
            .seen
            .filter(|&id| self.baseline.is_unchanged(id, &status))
        else {
            self.report(WriteBackError::Kept);
            return Ok(false);
        };
        if !host::kind(&status).is_dir() {
            self.export
                .unlink(place.directory, place.name, AtFlags::empty())?;
            return self.note_unlinked(id, &file).map(|()| true);
        }
        let errors = self.errors.len();
        self.remove_entries(&file, place.seen, &BTreeMap::new())?;
        match self
            .export
            .unlink(place.directory, place.name, AtFlags::REMOVEDIR)
        {
            Err(Errno::NOTEMPTY) if self.errors.len() > errors => Ok(false),
            result => result.map(|()| true),
        }
    }

    fn remove_entries(
        &mut self,
        directory: &File,
        node: Option<u64>,
        except: &BTreeMap<Box<[u8]>, Change>,
    ) -> Result<()> {
        for name in self
            .list(directory)?
            .iter()
            .filter(|&name| !except.contains_key(name))
        {
            let place = Place {
                directory,
                name,
                seen: self.baseline.find(node, name),
            };
            self.visit(name, |this| this.remove(place).map(drop));
        }
        Ok(())
    }

    /// Lists the directory at hand, unless a walk would become too deep for the stack.
    fn list(&self, directory: &File) -> Result<Vec<Box<[u8]>>> {
        match self.path.iter().count() > DEPTH_MAX {
            true => Err(Errno::NAMETOOLONG),
            false => list(self.export, directory),
        }
    }

    fn note_unlinked(&mut self, id: u64, file: &File) -> Result<()> {
        *self.unlinked.entry(id).or_default() += 1;
        match self.has_links(id) {
            true => self.baseline.note_own_change(self.export, id, file),
            false => Ok(()),
        }
    }

    fn has_links(&self, id: u64) -> bool {
        let unlinked = self.unlinked.get(&id).copied().unwrap_or(0);
        self.baseline
            .get(id)
            .is_ok_and(|seen| seen.links > unlinked)
    }

    /// Searches a tree for the other links of replaced `files`, and replaces them too.
    fn relink(
        &mut self,
        directory: &File,
        files: &FxHashMap<Identity, (u64, Staged)>,
    ) -> Result<()> {
        let before = Metadata::read(self.export, directory);
        let mut is_changed = false;
        // Links that cannot be found are reported as being outside.
        for name in &self.list(directory).unwrap_or_default() {
            self.visit(name, |this| {
                let place = Place {
                    directory,
                    name,
                    seen: None,
                };
                let Ok(Some((file, status))) = this.find(place) else {
                    return Ok(());
                };
                match files.get(&identity(&status)) {
                    _ if host::kind(&status).is_dir() => this.relink(&file, files),
                    Some((id, staged)) if !this.errors.contains_key(&this.path) => {
                        let staging = this.staging.as_mut().ok_or(Errno::PROTO)?;
                        let link = staging.duplicate(this.export, staged)?;
                        staging.record_name(&link, &this.path)?;
                        staging.flush_names()?;
                        is_changed = true;
                        this.replace(
                            Place {
                                seen: Some(*id),
                                ..place
                            },
                            &link,
                        )
                    }
                    _ => Ok(()),
                }
            });
        }
        match is_changed {
            true => before?.write(self.export, directory),
            false => Ok(()),
        }
    }
}
