//! Turns a plan into a journal, in which each added name has a slot on its own volume.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use rustc_hash::FxHashMap;
use rustix::io::{Errno, Result};

use super::baseline::Baseline;
use super::journal::{Addition, Journal, Put, Removal, Stamp};
use super::metadata::Metadata;
use super::plan::{Plan, Planned, PlannedFile};
use super::receive::Received;
use super::share::{Share, parent};
use super::staging::Staging;
use super::tree::Source;

pub(super) struct Slots<'a> {
    pub(super) share: &'a Share<'a>,
    pub(super) baseline: &'a Baseline,
    pub(super) staging: &'a mut Staging,
    pub(super) received: &'a mut Received,
    pub(super) plan: &'a mut Plan,
    /// The first slot of each file in each directory of slots. Further names are links to it.
    pub(super) first_slots: FxHashMap<(Source, PathBuf), PathBuf>,
}

impl Slots<'_> {
    /// A failure is added to the plan's conflicts.
    pub(super) fn fill(mut self, progress: &mut dyn FnMut()) -> Journal {
        let mut journal = Journal {
            removals: std::mem::take(&mut self.plan.removals),
            additions: Vec::new(),
            settings: std::mem::take(&mut self.plan.settings),
        };
        // Where the host's files that lose their names are at the commit point.
        let mut taken = FxHashMap::default();
        for (path, planned) in std::mem::take(&mut self.plan.additions) {
            progress();
            let addition = match planned {
                Planned::NewDirectory(mode) => Addition::Directory(mode),
                Planned::MovedDirectory { origin, slot } => Addition::Put(Put {
                    slot,
                    new: Stamp::of_directory(),
                    replaced: None,
                    origin: Some(origin),
                }),
                Planned::File(file) => {
                    let mut put = self.put(&path, &file);
                    match file.replaced {
                        // After an exchange of equal stamps, nobody could tell that it was made.
                        Some((present, old)) if old == put.new => {
                            let slot = self.staging.new_slot_in(parent(&put.slot));
                            journal
                                .removals
                                .push((present, Removal::Take { slot, old }));
                        }
                        Some((present, old)) => {
                            put.replaced = Some(old);
                            taken.insert(present, put.slot.clone());
                        }
                        None => {}
                    }
                    Addition::Put(put)
                }
            };
            journal.additions.push((path, addition));
        }
        for (present, removal) in &journal.removals {
            if let Removal::Take { slot, .. } = removal {
                self.check_stays(present, slot);
                taken.insert(present.clone(), slot.clone());
            }
        }
        for (present, setting) in std::mem::take(&mut self.plan.updates) {
            let slot = taken.get(&present).cloned();
            let path = slot.unwrap_or_else(|| self.plan.final_path(&present));
            journal.settings.push((path, setting));
        }
        let depth = |path: &PathBuf| Reverse(path.iter().count());
        journal.removals.sort_by_cached_key(|(path, _)| depth(path));
        journal
    }

    fn put(&mut self, path: &Path, file: &PlannedFile) -> Put {
        let origin = match file.source {
            Source::Origin(id) => self.baseline.path(id).ok(),
            Source::Staged(_) => None,
        };
        let slot = match (self.slot(path, file), &file.source) {
            (Ok(slot), _) => slot,
            (Err(error), source) => {
                let conflict = self.plan.conflicts.entry(path.to_owned());
                conflict.or_insert_with(|| error.into());
                match source {
                    Source::Staged(slot) => slot.clone(),
                    Source::Origin(_) => self.staging.new_slot(),
                }
            }
        };
        self.check_stays(path, &slot);
        Put {
            new: Stamp::at(self.share, &slot)
                .ok()
                .flatten()
                .unwrap_or_default(),
            slot,
            replaced: None,
            origin,
        }
    }

    /// The journal would lose track of a slot in a subvolume that is renamed.
    fn check_stays(&mut self, path: &Path, slot: &Path) {
        if !self.plan.moved.is_empty() && self.plan.final_path(slot) != slot {
            let conflict = self.plan.conflicts.entry(path.to_owned());
            conflict.or_insert_with(|| Errno::XDEV.into());
        }
    }

    fn slot(&mut self, path: &Path, file: &PlannedFile) -> Result<PathBuf> {
        let has_failed = !self.plan.conflicts.is_empty();
        let directory = match has_failed {
            true => self.staging.path.clone(),
            false => self.staging.slot_directory(self.share, &file.outer)?,
        };
        let key = (file.source.clone(), directory);
        let slot = match (self.first_slots.get(&key), &file.source) {
            // A link would change the ctime of the host's file, and is not needed to keep it.
            (_, Source::Origin(_)) if has_failed => return Ok(self.staging.new_slot()),
            (Some(first), _) => self.duplicate(&first.clone(), &key.1, None)?,
            (None, Source::Staged(slot)) if parent(slot) == key.1 => slot.clone(),
            (None, Source::Staged(slot)) => self.duplicate(slot, &key.1, None)?,
            (None, Source::Origin(id)) => {
                let origin = self.baseline.path(*id)?;
                let metadata = self.received.updated.get(id).cloned();
                let slot = self.duplicate(&origin, &key.1, metadata)?;
                let owner = |path| self.share.open(path).and_then(|it| host_owner(&it));
                if owner(&slot)? != owner(&origin)? {
                    self.received.reowned.push(path.to_owned());
                }
                slot
            }
        };
        self.first_slots.entry(key).or_insert_with(|| slot.clone());
        Ok(slot)
    }

    /// Links a file to a new slot, or else copies it with `metadata`, by default its own.
    fn duplicate(
        &mut self,
        file: &Path,
        directory: &Path,
        metadata: Option<Metadata>,
    ) -> Result<PathBuf> {
        let slot = self.staging.new_slot_in(directory);
        match self.share.link(file, &slot) {
            // Linux lets a user rename another's file, but not link it.
            Err(Errno::PERM | Errno::XDEV | Errno::OPNOTSUPP) => {
                let own = || Metadata::read(self.share.export, &self.share.open(file)?);
                self.share
                    .copy(file, &slot, &metadata.map_or_else(own, Ok)?)?;
            }
            linked => linked?,
        }
        Ok(slot)
    }
}

fn host_owner(file: &std::fs::File) -> Result<u32> {
    host_directory::host::status(file).map(|status| status.stx_uid)
}
