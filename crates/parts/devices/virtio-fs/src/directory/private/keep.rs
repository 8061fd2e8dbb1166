//! Keeps the guest's changes in one directory when they are not applied.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use rustix::io::{Errno, Result};

use super::journal::{Addition, Journal, Put, Removal, Stamp};
use super::metadata::Metadata;
use super::share::{Share, parent};
use super::staging::{free_path, hide_from_git};
use super::steps::spare;

/// The guest's new and modified files, by their paths.
pub(super) const FILES: &str = "files";
/// The host's old files whose names a program of the host has taken during the write-back.
const HOST: &str = "host";
const INTRODUCTION: &str = "\
These changes of a guest were not written back. The directory \"files\" has its new and modified
files. A directory \"host\" has the earlier versions of files that the host has changed in the
middle of the write-back. Copy what you need, and then remove this directory.

";

/// Empties the slots of a journal whose steps are all undone, and returns the new directory. After
/// an interruption, another call continues the work.
pub(super) fn keep(
    share: &Share<'_>,
    staging: &Path,
    journal: &Journal,
    progress: &mut dyn FnMut(),
) -> Result<PathBuf> {
    let kept = staging.join("kept");
    let files = kept.join(FILES);
    let host = kept.join(HOST);
    let mut changes = INTRODUCTION.to_owned();
    share.make_directories(&kept)?;
    hide_from_git(share, &kept);
    for (path, removal) in &journal.removals {
        let _ = writeln!(changes, "remove {path:?}");
        if let Removal::Take { slot, .. } = removal {
            move_slot(share, slot, &host.join(path))?;
        }
    }
    for (path, addition) in &journal.additions {
        progress();
        let Addition::Put(put) = addition else {
            let _ = writeln!(changes, "create the directory {path:?}");
            share.make_directories(&files.join(path))?;
            continue;
        };
        let _ = match &put.origin {
            Some(origin) => writeln!(changes, "give the old {origin:?} the name {path:?}"),
            None => writeln!(changes, "write {path:?}"),
        };
        keep_put(share, put, &files.join(path), &host.join(path))?;
    }
    for (path, setting) in &journal.settings {
        let Metadata { mode, owner, .. } = setting.new;
        let (user, group) = owner;
        let _ = writeln!(
            changes,
            "give {path:?} the mode {mode:o} and owner {user}:{group}"
        );
    }
    share.write(&kept.join("changes"), changes.as_bytes())?;
    share.sync()?;
    progress();
    let target = free_path(share, parent(staging), "guest-changes-")?;
    share.rename_to_new(&kept, &target)?;
    Ok(target)
}

fn keep_put(share: &Share<'_>, put: &Put, as_guests: &Path, as_hosts: &Path) -> Result<()> {
    for slot in [&spare(&put.slot), &put.slot] {
        let Some((_, status)) = share.find(slot)? else {
            continue;
        };
        let is_new = put.is_new(Some(Stamp::of(&status)));
        // The slot has only another link to one of the host's files, or a copy of it.
        let is_redundant = put.origin.is_some() && (is_new || status.stx_nlink > 1);
        if !is_redundant {
            move_slot(share, slot, if is_new { as_guests } else { as_hosts })?;
        }
    }
    Ok(())
}

fn move_slot(share: &Share<'_>, slot: &Path, to: &Path) -> Result<()> {
    let Some((file, _)) = share.find(slot)? else {
        return Ok(());
    };
    share.make_directories(parent(to))?;
    // An interrupted call may have left a part of a copy.
    let partial = parent(to).join(".write-back-copy");
    let to = match share.exists(to)? {
        true => free_path(share, parent(to), "other-version-")?,
        false => to.to_owned(),
    };
    match share.rename_to_new(slot, &to) {
        Err(Errno::XDEV) => {
            share.remove_all(&partial)?;
            share.copy(slot, &partial, &Metadata::read(share.export, &file)?)?;
            share.sync()?;
            share.rename_to_new(&partial, &to)
        }
        result => result,
    }
}
