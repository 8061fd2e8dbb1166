//! Takes the steps of a journal, or takes them back.
//!
//! No step deletes or overwrites a file. The host's old files move to slots, where they are checked
//! once more, because the host's programs can no longer open them there.

use std::path::{Path, PathBuf};

use host_directory::host;
use rustix::fs::RenameFlags;
use rustix::io::Errno;

use super::error::{Conflict, Result, WriteBackError};
use super::journal::{Addition, Journal, Phase, Put, Removal, Setting, Stamp};
use super::metadata::Metadata;
use super::share::Share;
use super::users::is_in_use;

/// A stored journal, and how far it has got.
pub(super) struct Steps<'a> {
    pub(super) share: &'a Share<'a>,
    pub(super) staging: &'a Path,
    pub(super) journal: &'a Journal,
    pub(super) phase: &'a mut Phase,
    pub(super) progress: &'a mut dyn FnMut(),
}

impl Steps<'_> {
    /// Takes all steps before the commit point, and stores them. Stops at the first conflict.
    pub(super) fn apply(&mut self) -> Result<(), (PathBuf, Conflict)> {
        let staging = self.staging;
        let not_stored = |error| (staging.to_owned(), Conflict::Failed(error));
        for (path, removal) in &self.journal.removals {
            (self.progress)();
            self.remove(path, removal)
                .map_err(|conflict| (path.clone(), conflict))?;
        }
        self.advance(Phase::Adding).map_err(not_stored)?;
        for (path, addition) in &self.journal.additions {
            (self.progress)();
            self.add(path, addition)
                .map_err(|conflict| (path.clone(), conflict))?;
        }
        (self.progress)();
        self.share.sync().map_err(not_stored)
    }

    pub(super) fn advance(&mut self, next: Phase) -> Result<()> {
        (self.progress)();
        self.phase.advance(next, self.share, self.staging)
    }

    fn remove(&self, path: &Path, removal: &Removal) -> Result<(), Conflict> {
        match removal {
            Removal::Take { slot, old } => {
                self.share.rename_to_new(path, slot).map_err(conflict)?;
                self.check_taken(slot, *old)
            }
            Removal::Directory(_) => self.share.remove_directory(path).map_err(conflict),
        }
    }

    fn add(&self, path: &Path, addition: &Addition) -> Result<(), Conflict> {
        let put = match addition {
            Addition::Directory(mode) => {
                self.share.make_directory(path, *mode).map_err(conflict)?;
                return Ok(());
            }
            Addition::Put(put) => put,
        };
        let Some(replaced) = put.replaced else {
            return self.share.rename_to_new(&put.slot, path).map_err(conflict);
        };
        self.exchange(path, &put.slot).map_err(conflict)?;
        self.check_taken(&put.slot, replaced)
    }

    fn check_taken(&self, slot: &Path, expected: Stamp) -> Result<(), Conflict> {
        let file = self.share.open(slot)?;
        // A writer that closes the file after this check would have been found by it.
        if is_in_use(self.share.export, &file, &host::status(&file)?) == Some(true) {
            return Err(Conflict::InUse);
        }
        match Stamp::of(&self.share.export.attributes(&file)?) == expected {
            true => Ok(()),
            false => Err(Conflict::Changed),
        }
    }

    fn exchange(&self, path: &Path, slot: &Path) -> Result<()> {
        match self.share.rename(slot, path, RenameFlags::EXCHANGE) {
            // Some file systems, such as NFS, lack the flag.
            Err(Errno::INVAL) => {
                self.share.rename_to_new(path, &spare(slot))?;
                self.share.rename_to_new(slot, path)?;
                self.share.rename_to_new(&spare(slot), slot)
            }
            result => result,
        }
    }

    /// Takes back the steps that were taken. A file that the host has changed since then stays, and
    /// its path is returned.
    pub(super) fn undo(&mut self) -> Result<Vec<PathBuf>> {
        let mut changed = Vec::new();
        let mut note = |path: &PathBuf, result| match result {
            Err(error) if is_hosts_change(error) => {
                changed.push(path.clone());
                Ok(())
            }
            result => result,
        };
        self.share.close_directories();
        if *self.phase == Phase::Adding {
            for (path, addition) in self.journal.additions.iter().rev() {
                (self.progress)();
                note(path, self.undo_addition(path, addition))?;
            }
            self.advance(Phase::Removing)?;
        }
        for (path, removal) in self.journal.removals.iter().rev() {
            (self.progress)();
            note(path, self.undo_removal(path, removal))?;
        }
        Ok(changed)
    }

    fn undo_addition(&self, path: &Path, addition: &Addition) -> Result<()> {
        match addition {
            Addition::Put(put) => self.undo_put(path, put),
            Addition::Directory(_) => match self.share.remove_directory(path) {
                // It was never made, or holds only what the host has added.
                Err(error) if is_hosts_change(error) => Ok(()),
                result => result,
            },
        }
    }

    fn undo_put(&self, path: &Path, put: &Put) -> Result<()> {
        let spare = spare(&put.slot);
        // An exchange in three renames was interrupted after the first or the second.
        if put.replaced.is_some() && self.share.exists(&spare)? {
            match self.share.exists(&put.slot)? {
                true => self.share.rename_to_new(&spare, path)?,
                false => self.share.rename_to_new(&spare, &put.slot)?,
            }
        }
        let in_slot = Stamp::at(self.share, &put.slot)?;
        let was_taken = match put.replaced {
            Some(_) => !put.is_new(in_slot),
            None => in_slot.is_none(),
        };
        if !was_taken {
            return Ok(());
        }
        if !put.is_new(Stamp::at(self.share, path)?) {
            return Err(Errno::EXIST);
        }
        let swap = |from, to| match in_slot {
            Some(_) => self.exchange(path, &put.slot),
            None => self.share.rename_to_new(from, to),
        };
        swap(path, &put.slot)?;
        if put.is_new(Stamp::at(self.share, &put.slot)?) {
            return Ok(());
        }
        // The host has saved the file just after the check, and its version must keep the name.
        swap(&put.slot, path)?;
        Err(Errno::EXIST)
    }

    fn undo_removal(&self, path: &Path, removal: &Removal) -> Result<()> {
        match removal {
            Removal::Take { slot, .. } if self.share.exists(slot)? => {
                self.share.rename_to_new(slot, path)
            }
            Removal::Directory(metadata) if !self.share.exists(path)? => {
                let directory = self.share.make_directory(path, metadata.mode)?;
                // The files matter more than an owner that this process cannot restore.
                let _ = metadata.write(self.share.export, &directory);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Takes the steps after the commit point, which can be repeated.
    pub(super) fn complete(&mut self) -> Vec<WriteBackError> {
        let mut errors = Vec::new();
        for (path, setting) in self.journal.settings.iter().rev() {
            (self.progress)();
            if let Err(error) = self.set(path, setting) {
                errors.push(WriteBackError::Metadata(path.clone(), error.into()));
            }
        }
        errors
    }

    /// What the host has changed since the plan counts as a later change, and stays.
    fn set(&self, path: &Path, setting: &Setting) -> Result<()> {
        let Some((file, status)) = self.share.find(path)? else {
            return Ok(());
        };
        let present = Metadata::read(self.share.export, &file)?;
        let merged = match &setting.old {
            Some(old) => setting.new.merge(old, &present),
            None => host::kind(&status).is_dir().then(|| setting.new.clone()),
        };
        let Some(merged) = merged else {
            return Ok(());
        };
        self.share.note_change(&file)?;
        merged.write(self.share.export, &file)
    }
}

/// The name that a file has in the middle of an exchange in three renames.
pub(super) fn spare(slot: &Path) -> PathBuf {
    slot.with_extension("spare")
}

/// Whether a step has failed because a name is not as the plan found it.
fn is_hosts_change(error: Errno) -> bool {
    matches!(
        error,
        Errno::NOENT | Errno::NOTDIR | Errno::EXIST | Errno::NOTEMPTY
    )
}

fn conflict(error: Errno) -> Conflict {
    match is_hosts_change(error) {
        true => Conflict::Changed,
        false => Conflict::Failed(error),
    }
}
