//! Compares the guest's changes with the host's files, and plans the steps of the write-back.
//!
//! Planning changes none of the host's files. After a conflict it continues, so that all conflicts
//! are reported, and all of the guest's files can be kept.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use host_directory::host;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fs::{Mode, Statx};
use rustix::io::Errno;

use super::baseline::Baseline;
use super::compare::is_same_file;
use super::error::Conflict;
use super::journal::{Removal, Setting, Stamp};
use super::metadata::Metadata;
use super::receive::Received;
use super::share::{Share, join, parent};
use super::staging::Staging;
use super::tree::{Change, Source, Tree};
use super::users::is_in_use;
use super::{database_logs, git_index, moves};
use crate::directory::nodes::{Identity, ROOT, identity};

/// `git status` holds the lock of the index for moments, and `git commit` while an editor is open.
const GIT_LOCK_POLLS: u32 = 100;
const GIT_LOCK_INTERVAL: Duration = Duration::from_millis(20);

type Result<T, E = Conflict> = std::result::Result<T, E>;

/// The steps, of which the additions have no slots yet.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) removals: Vec<(PathBuf, Removal)>,
    pub(super) additions: Vec<(PathBuf, Planned)>,
    pub(super) settings: Vec<(PathBuf, Setting)>,
    /// The settings of files, by their present paths.
    pub(super) updates: Vec<(PathBuf, Setting)>,
    pub(super) conflicts: BTreeMap<PathBuf, Conflict>,
    /// The directories whose times the steps advance, and the times that they should have.
    pub(super) times: Vec<(PathBuf, Metadata)>,
    pub(super) outside_links: Vec<PathBuf>,
    /// The new files that do not get the group of their set-group-ID directory.
    pub(super) regrouped: Vec<PathBuf>,
    /// The files of which Linux cannot tell whether they have writers.
    pub(super) possibly_in_use: Vec<PathBuf>,
    /// The new paths of the directories that are renamed as a whole, by their old ones.
    pub(super) moved: BTreeMap<PathBuf, PathBuf>,
}

#[derive(Debug)]
pub(super) enum Planned {
    NewDirectory(u32),
    MovedDirectory { origin: PathBuf, slot: PathBuf },
    File(PlannedFile),
}

#[derive(Debug)]
pub(super) struct PlannedFile {
    pub(super) source: Source,
    /// The present path of the innermost existing directory around it.
    pub(super) outer: PathBuf,
    /// The present path of the host's file that it replaces.
    pub(super) replaced: Option<(PathBuf, Stamp)>,
}

impl Plan {
    /// The path that a file will have if it keeps its name in its directory.
    pub(super) fn final_path(&self, present: &Path) -> PathBuf {
        let moved = parent(present).ancestors().find_map(|directory| {
            let below = present.strip_prefix(directory).ok()?;
            Some(self.moved.get(directory)?.join(below))
        });
        moved.unwrap_or_else(|| present.to_owned())
    }
}

/// A name in the guest's tree.
struct Place<'a> {
    path: PathBuf,
    /// The present path of the innermost existing directory around it.
    outer: &'a Path,
    /// The path that the host's file of this name has now, unless that is known not to be in the
    /// way.
    present: Option<PathBuf>,
    /// The node that the guest found there.
    seen: Option<u64>,
}

/// One of the host's directories, and the node in which the guest saw its entries.
type Existing = (PathBuf, Option<u64>);

struct Planner<'a> {
    share: &'a Share<'a>,
    baseline: &'a mut Baseline,
    staging: &'a mut Staging,
    received: &'a Received,
    moved: BTreeMap<u64, PathBuf>,
    /// The names that each of the host's files with several links loses.
    unlinked: FxHashMap<Identity, Vec<PathBuf>>,
    /// The nodes in whose place the host already has what the guest has written.
    equal: FxHashSet<u64>,
    plan: Plan,
    progress: &'a mut dyn FnMut(),
}

pub(super) fn plan(
    share: &Share<'_>,
    baseline: &mut Baseline,
    staging: &mut Staging,
    received: &Received,
    mut root: Tree,
    progress: &mut dyn FnMut(),
) -> Plan {
    let moved = moves::prepare(share, baseline, &mut root);
    let mut plan = Plan::default();
    for (&id, new) in &moved {
        let old = baseline.path(id).unwrap_or_default();
        plan.moved.insert(old, new.clone());
    }
    for path in &received.unwritable {
        plan.conflicts.insert(path.clone(), Errno::ACCESS.into());
    }
    let mut planner = Planner {
        share,
        baseline,
        staging,
        received,
        moved,
        unlinked: FxHashMap::default(),
        equal: FxHashSet::default(),
        plan,
        progress,
    };
    let top = Path::new("");
    planner.plan_directory(
        &Place {
            path: top.to_owned(),
            outer: top,
            present: Some(top.to_owned()),
            seen: Some(ROOT),
        },
        &root,
    );
    planner.plan_updates();
    planner.plan_other_links();
    planner.plan
}

impl Planner<'_> {
    /// Notes a conflict of `path` if the check fails.
    fn check<T>(&mut self, path: &Path, check: impl FnOnce(&mut Self) -> Result<T>) -> Option<T> {
        (self.progress)();
        let conflict = match check(self) {
            Ok(value) => return Some(value),
            Err(conflict) => conflict,
        };
        self.plan.conflicts.entry(path.into()).or_insert(conflict);
        None
    }

    fn find(&self, place: &Place<'_>) -> Result<Option<(File, Statx)>> {
        match &place.present {
            Some(present) => Ok(self.share.find(present)?),
            None => Ok(None),
        }
    }

    fn is_moved(&self, node: Option<u64>) -> bool {
        node.is_some_and(|id| self.moved.contains_key(&id))
    }

    fn plan_directory(&mut self, place: &Place<'_>, tree: &Tree) {
        let existing = self.check(&place.path, |this| this.place_directory(place, tree));
        let existing = existing.flatten();
        let metadata = tree.metadata.clone();
        match &existing {
            Some(existing) => {
                self.check(&place.path, |this| this.plan_setting(place, existing, tree));
            }
            None => {
                let step = Planned::NewDirectory(metadata.mode | 0o700);
                self.plan.additions.push((place.path.clone(), step));
                let setting = Setting {
                    old: None,
                    new: metadata.clone(),
                };
                self.plan.settings.push((place.path.clone(), setting));
            }
        }
        self.plan.times.push((place.path.clone(), metadata));
        let present = existing.as_ref().map(|(present, _)| present.as_path());
        let node = existing.as_ref().and_then(|(_, node)| *node);
        if let Some((present, Some(node))) = &existing {
            self.check_databases(present, *node, tree);
        }
        for (name, change) in &tree.entries {
            let seen = self.baseline.find(node, name);
            let is_vacated = self.is_moved(seen);
            let entry = Place {
                path: join(&place.path, name),
                outer: present.unwrap_or(place.outer),
                present: present.filter(|_| !is_vacated).map(|it| join(it, name)),
                seen: seen.filter(|_| !is_vacated),
            };
            match change {
                Change::Removed => self.vacate(&entry),
                Change::File(source) => self.plan_file(&entry, source, tree),
                Change::Directory(child) => self.plan_directory(&entry, child),
            }
        }
    }

    /// Checks the other parts of the databases that the guest has changed in one directory.
    fn check_databases(&mut self, directory: &Path, node: u64, tree: &Tree) {
        let changed = tree.entries.keys();
        for name in changed.flat_map(|name| database_logs::related_names(name)) {
            let seen = self.baseline.find(Some(node), &name);
            let was_looked_up = seen.is_some() || self.baseline.was_missing(node, &name);
            if !was_looked_up || tree.entries.contains_key(name.as_slice()) {
                continue;
            }
            let present = join(directory, &name);
            self.check(&present, |this| match (seen, this.share.find(&present)?) {
                (None, None) => Ok(()),
                (Some(id), Some((_, now))) if this.baseline.is_unchanged(id, &now) => Ok(()),
                _ => Err(Conflict::Changed),
            });
        }
    }

    /// Returns the host's directory that gets the entries of `tree`, or `None` if a new one does.
    fn place_directory(&mut self, place: &Place<'_>, tree: &Tree) -> Result<Option<Existing>> {
        if let Some(id) = tree.origin.filter(|_| tree.is_moved) {
            self.vacate(place);
            return self.move_directory(place, id).map(Some);
        }
        let found = self.find(place)?;
        let is_directory = found.is_some_and(|(_, status)| host::kind(&status).is_dir());
        let Some(present) = place.present.clone().filter(|_| is_directory) else {
            if tree.origin.is_some() {
                return Err(Conflict::Changed);
            }
            self.vacate(place);
            return Ok(None);
        };
        // A directory that the guest has made anew is reused, so that its files are never missing.
        if tree.origin.is_none() && place.seen.is_some() {
            for name in self.share.list(&present)? {
                if !tree.entries.contains_key(&name) {
                    self.remove(
                        &join(&present, &name),
                        self.baseline.find(place.seen, &name),
                    );
                }
            }
        }
        Ok(Some((present, place.seen)))
    }

    fn move_directory(&mut self, place: &Place<'_>, id: u64) -> Result<Existing> {
        let origin = self.baseline.path(id)?;
        self.check(&origin, |this| this.check_tree(&origin, id))
            .ok_or(Conflict::Changed)?;
        let slot = self.new_slot(&origin)?;
        let take = Removal::Take {
            slot: slot.clone(),
            old: Stamp::of_directory(),
        };
        self.plan.removals.push((origin.clone(), take));
        let put = Planned::MovedDirectory {
            origin: origin.clone(),
            slot,
        };
        self.plan.additions.push((place.path.clone(), put));
        Ok((origin, Some(id)))
    }

    /// Checks a renamed file or directory, and all that it contains.
    fn check_tree(&mut self, present: &Path, id: u64) -> Result<()> {
        let (file, status) = self.share.find(present)?.ok_or(Conflict::Changed)?;
        self.check_untouched(present, Some(id), &file, &status)?;
        let is_directory = host::kind(&status).is_dir();
        if !is_directory || self.share.volume(present)? != self.share.volume(parent(present))? {
            return Ok(());
        }
        // Another user's private directory can still be renamed with its parent.
        let entries = self.baseline.note_entries(self.share, id);
        for (name, child) in entries.unwrap_or_default() {
            let path = join(present, &name);
            // The guest's own changes of these are checked when they are planned.
            let is_planned = self.is_moved(Some(child)) || self.baseline.get(child)?.is_git_index();
            if !is_planned {
                self.check(&path, |this| this.check_tree(&path, child));
            }
        }
        Ok(())
    }

    fn plan_setting(&mut self, place: &Place<'_>, existing: &Existing, tree: &Tree) -> Result<()> {
        let (directory, status) = self.share.find(&existing.0)?.ok_or(Conflict::Changed)?;
        let old = Metadata::read(self.share.export, &directory)?;
        let is_known = |id| self.baseline.is_unchanged(id, &status);
        let merged = match tree.origin {
            Some(id) => tree.metadata.merge(&self.baseline.get(id)?.metadata, &old),
            None if place.seen.is_some_and(is_known) => Some(tree.metadata.clone()),
            // Both sides have created it.
            None => Some(old.clone()).filter(|old| old.equals_except_times(&tree.metadata)),
        };
        let new = merged.ok_or(Conflict::Changed)?;
        if new.equals_except_times(&old) {
            return Ok(());
        }
        self.check_ownership(&directory)?;
        let setting = Setting {
            old: Some(old),
            new,
        };
        self.plan.settings.push((place.path.clone(), setting));
        Ok(())
    }

    /// Settings follow the commit point, so one that the host would refuse must be found now.
    fn check_ownership(&self, file: &File) -> Result<()> {
        let status = host::status(file)?;
        let user = rustix::process::geteuid();
        match user.is_root() || user.as_raw() == status.stx_uid {
            true => Ok(()),
            // Some file systems show one owner for all files, and let anyone change them.
            false => Ok(self.share.export.set_mode(file, host::mode(&status))?),
        }
    }

    fn plan_file(&mut self, place: &Place<'_>, source: &Source, siblings: &Tree) {
        let mut source = source.clone();
        if let Source::Origin(id) = source
            && let Ok(seen) = self.baseline.get(id)
            && let Some((_, slot)) = self.received.relinked.get(&seen.identity)
        {
            source = Source::Staged(slot.clone());
        }
        let inherits_group = siblings.metadata.mode & Mode::SGID.as_raw_mode() != 0;
        if inherits_group && self.misses_group(place, &source) == Ok(true) {
            self.plan.regrouped.push(place.path.clone());
        }
        let target = self.check(&place.path, |this| this.target(place, &source, siblings));
        let replaced = match target {
            Some(Target::Equal) => return self.equal.extend(place.seen),
            Some(Target::File(present, stamp)) => Some((present, stamp)),
            Some(Target::Free) | None => None,
        };
        let file = PlannedFile {
            source,
            outer: place.outer.to_owned(),
            replaced,
        };
        let step = (place.path.clone(), Planned::File(file));
        self.plan.additions.push(step);
    }

    /// Whether a staged file has its directory's group in the guest, but not on the host. A user
    /// can inherit any group, but can give a file only one of their own.
    fn misses_group(&self, place: &Place<'_>, source: &Source) -> Result<bool, Errno> {
        let Source::Staged(slot) = source else {
            return Ok(false);
        };
        let file = self.share.open(slot)?;
        let directory = self.share.open(place.outer)?;
        let in_guest = |file| self.share.export.attributes(file).map(|it| it.stx_gid);
        let on_host = |file| host::status(file).map(|it| it.stx_gid);
        let has_group_in_guest = in_guest(&file)? == in_guest(&directory)?;
        Ok(has_group_in_guest && on_host(&file)? != on_host(&directory)?)
    }

    fn target(&mut self, place: &Place<'_>, source: &Source, siblings: &Tree) -> Result<Target> {
        let contents = match source {
            Source::Staged(slot) => self.share.open(slot)?,
            Source::Origin(id) => self.unchanged_origin(*id)?,
        };
        if let Some(target) = self.git_index_target(place, &contents, siblings)? {
            return Ok(target);
        }
        let (Some(present), Some((file, status))) = (&place.present, self.find(place)?) else {
            return match place.seen {
                Some(_) => Err(Conflict::Changed),
                None => Ok(Target::Free),
            };
        };
        if host::kind(&status).is_dir() {
            self.vacate(place);
            return Ok(Target::Free);
        }
        let is_unchanged = |id| self.baseline.is_unchanged(id, &status);
        if !place.seen.is_some_and(is_unchanged)
            && is_same_file(self.share.export, &file, &contents)?
        {
            return Ok(Target::Equal);
        }
        self.check_untouched(present, place.seen, &file, &status)?;
        self.note_unlinked(present, &status);
        Ok(Target::File(present.clone(), Stamp::of(&status)))
    }

    /// A side that has only refreshed Git's index has not changed it. Returns `None` for other
    /// files.
    fn git_index_target(
        &mut self,
        place: &Place<'_>,
        contents: &File,
        siblings: &Tree,
    ) -> Result<Option<Target>> {
        let seen = place.seen.and_then(|id| self.baseline.get(id).ok());
        let (Some(base), Some(present)) = (seen.and_then(|it| it.git_index), &place.present) else {
            return Ok(None);
        };
        let Some(guests) = git_index::digest(self.share.export, contents) else {
            return Ok(None);
        };
        // The host's version also has the times and inodes that are right on the host.
        if guests == base {
            return Ok(Some(Target::Equal));
        }
        // The lock would move with its directory, or be in the way of the guest's own.
        if *present == place.path && !siblings.entries.contains_key(git_index::LOCK_NAME) {
            self.lock_git_index(parent(present))?;
        }
        let (file, status) = self.share.find(present)?.ok_or(Conflict::Changed)?;
        match git_index::digest(self.share.export, &file) {
            Some(hosts) if hosts == guests => Ok(Some(Target::Equal)),
            Some(hosts) if hosts == base => {
                self.note_unlinked(present, &status);
                Ok(Some(Target::File(present.clone(), Stamp::of(&status))))
            }
            _ => Err(Conflict::Changed),
        }
    }

    /// Without the lock, a `git status` that has read the old index could write that back.
    fn lock_git_index(&mut self, directory: &Path) -> Result<()> {
        let lock = join(directory, git_index::LOCK_NAME);
        for _ in 0..GIT_LOCK_POLLS {
            match self.staging.hold(self.share, &lock) {
                Err(Errno::EXIST) => std::thread::sleep(GIT_LOCK_INTERVAL),
                // A file system without symbolic links still gets the check after the exchange.
                Ok(()) | Err(Errno::PERM | Errno::OPNOTSUPP) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        Err(Conflict::InUse)
    }

    fn unchanged_origin(&self, id: u64) -> Result<File> {
        let origin = self.share.find(&self.baseline.path(id)?)?;
        let unchanged = origin.filter(|(_, status)| self.baseline.is_unchanged(id, status));
        unchanged.map(|(file, _)| file).ok_or(Conflict::Changed)
    }

    /// Checks a file that loses its name.
    fn check_untouched(
        &mut self,
        present: &Path,
        seen: Option<u64>,
        file: &File,
        status: &Statx,
    ) -> Result<()> {
        match is_in_use(self.share.export, file, status) {
            Some(true) => return Err(Conflict::InUse),
            Some(false) => {}
            None => self.plan.possibly_in_use.push(present.to_owned()),
        }
        match seen.is_some_and(|id| self.baseline.is_unchanged(id, status)) {
            true => Ok(()),
            false => Err(Conflict::Changed),
        }
    }

    fn note_unlinked(&mut self, present: &Path, status: &Statx) {
        if self.received.relinked.contains_key(&identity(status)) {
            let names = self.unlinked.entry(identity(status)).or_default();
            names.push(present.to_owned());
        }
    }

    fn new_slot(&mut self, present: &Path) -> Result<PathBuf> {
        let directory = self.staging.slot_directory(self.share, parent(present))?;
        Ok(self.staging.new_slot_in(&directory))
    }

    fn vacate(&mut self, place: &Place<'_>) {
        if let Some(present) = &place.present {
            self.remove(present, place.seen);
        }
    }

    /// Plans the removal of a file or tree, except for the directories that move out of it.
    fn remove(&mut self, present: &Path, seen: Option<u64>) {
        if self.is_moved(seen) {
            return;
        }
        self.check(present, |this| {
            let Some((file, status)) = this.share.find(present)? else {
                return Ok(());
            };
            let untouched = this.check_untouched(present, seen, &file, &status);
            // After a conflict, the step only tells the user what the guest has done.
            if seen.is_none() {
                return untouched;
            }
            let removal = if host::kind(&status).is_dir() {
                for name in this.share.list(present)? {
                    this.remove(&join(present, &name), this.baseline.find(seen, &name));
                }
                Removal::Directory(Metadata::read(this.share.export, &file)?)
            } else {
                this.note_unlinked(present, &status);
                Removal::Take {
                    slot: this.new_slot(present)?,
                    old: Stamp::of(&status),
                }
            };
            this.plan.removals.push((present.to_owned(), removal));
            untouched
        });
    }

    /// Plans the settings of the files that keep their contents. They get their paths with the
    /// slots.
    fn plan_updates(&mut self) {
        for (&id, new) in &self.received.updated {
            let Ok(seen) = self.baseline.get(id) else {
                continue;
            };
            if seen.metadata == *new {
                continue;
            }
            let setting = Setting {
                old: Some(seen.metadata.clone()),
                new: new.clone(),
            };
            let present = self.baseline.path(id).unwrap_or_default();
            self.check(&present, |this| {
                this.check_ownership(&this.unchanged_origin(id)?)
            });
            self.plan.updates.push((present, setting));
        }
    }

    /// Replaces the links of modified files that the guest has not used.
    fn plan_other_links(&mut self) {
        if self.files_with_other_links().next().is_some() {
            self.search_links(Path::new(""));
        }
        let ids: Vec<_> = self.files_with_other_links().collect();
        let paths = ids.into_iter().flat_map(|id| self.baseline.path(id));
        self.plan.outside_links = paths.collect();
    }

    fn files_with_other_links(&self) -> impl Iterator<Item = u64> {
        let relinked = self.received.relinked.iter();
        relinked.filter_map(|(file, &(id, _))| {
            let unlinked = self.unlinked.get(file).map_or(0, Vec::len);
            let has_others = self.baseline.get(id).ok()?.links as usize > unlinked;
            (has_others && !self.equal.contains(&id)).then_some(id)
        })
    }

    /// Links that cannot be found are reported as being outside.
    fn search_links(&mut self, directory: &Path) {
        let mut has_links = false;
        for name in self.share.list(directory).unwrap_or_default() {
            (self.progress)();
            let present = join(directory, &name);
            let Ok(Some((file, status))) = self.share.find(&present) else {
                continue;
            };
            if host::kind(&status).is_dir() {
                self.search_links(&present);
                continue;
            }
            let Some((id, slot)) = self.received.relinked.get(&identity(&status)) else {
                continue;
            };
            let names = self.unlinked.get(&identity(&status));
            if names.is_some_and(|names| names.contains(&present)) {
                continue;
            }
            has_links = true;
            self.note_unlinked(&present, &status);
            self.check(&present, |this| {
                this.check_untouched(&present, Some(*id), &file, &status)
            });
            let file = PlannedFile {
                source: Source::Staged(slot.clone()),
                outer: directory.to_owned(),
                replaced: Some((present.clone(), Stamp::of(&status))),
            };
            let path = self.plan.final_path(&present);
            self.plan.additions.push((path, Planned::File(file)));
        }
        let metadata = |file| Metadata::read(self.share.export, &file);
        if has_links && let Ok(old) = self.share.open(directory).and_then(metadata) {
            let moved = self.plan.moved.get(directory).cloned();
            let path = moved.unwrap_or_else(|| self.plan.final_path(directory));
            // The guest's own times for the directory are set later, and so prevail.
            self.plan.times.insert(0, (path, old));
        }
    }
}

/// What the host has at the path of one of the guest's files.
enum Target {
    Free,
    /// The same file as the guest's, so nothing needs to be done.
    Equal,
    /// A file to replace, with its present path.
    File(PathBuf, Stamp),
}
