//! Publishes a dataset in a local directory.
//!
//! The whole next version is built in a staging directory, with hard links to the files that it
//! keeps. One rename then publishes it, so nothing in the old version ever changes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use durable_files::{FileLock, sync_dir, sync_parent};

use crate::files::file_system::{
    Part, SUCCESS_MARKER, Save, destination_exists, invalid_data, with_path,
};
use crate::files::save_mode::{SaveMode, no_dataset_error};

const STAGING_PREFIX: &str = ".rdd-staging-";

pub(super) struct LocalSave<'a> {
    save: &'a Save,
    destination: PathBuf,
    /// A sibling of the destination, so that both are on the same file system.
    pub(super) staging: PathBuf,
}

impl<'a> LocalSave<'a> {
    pub(super) fn of(save: &'a Save) -> Self {
        let named = PathBuf::from(&save.destination);
        // An update replaces the directory that a symbolic link points to, and not the link.
        let destination = match save.mode {
            SaveMode::Create => named,
            _ => named.canonicalize().unwrap_or(named),
        };
        Self {
            save,
            staging: destination.with_file_name(format!("{STAGING_PREFIX}{}", save.id)),
            destination,
        }
    }

    pub(super) fn begin(&self) -> io::Result<()> {
        if self.save.mode != SaveMode::Create {
            self.has_dataset()?;
        } else if fs::symlink_metadata(&self.destination).is_ok() {
            return Err(destination_exists());
        }
        durable_files::create_published_dir_all(&self.staging)?;
        inherit_group(&self.destination, &self.staging)
    }

    pub(super) fn commit(&self, parts: &mut Vec<Part>) -> io::Result<()> {
        let _outer_locks = self.lock_outer_datasets()?;
        if self.save.mode == SaveMode::Create {
            return self.create(&self.build(parts, &[])?);
        }
        // Without the lock, one of two appends would drop the other's files.
        let _lock = FileLock::acquire(&sibling(&self.destination, "lock"))?;
        self.recover()?;
        if !self.has_dataset()? {
            return self.create(&self.build(parts, &[])?);
        }
        let mut old = Vec::new();
        list_files(&self.destination, "", &mut old)?;
        old.retain(|name| name != SUCCESS_MARKER);
        let kept = self.save.update(old, parts)?.kept;
        self.replace(&self.build(parts, &kept)?)
    }

    /// Locks the datasets that contain the destination, because an update of one of them drops
    /// what is published in it meanwhile. All saves lock from the outside in.
    fn lock_outer_datasets(&self) -> io::Result<Vec<FileLock>> {
        let staging = self.staging.canonicalize()?;
        let outer = Vec::from_iter(staging.ancestors().skip(1));
        let is_dataset = |path: &&Path| path.join(SUCCESS_MARKER).exists();
        let datasets = outer.into_iter().rev().filter(is_dataset);
        // A save needs no rights outside its own directory, and a plain one needs no locks.
        let try_lock = |dataset| FileLock::acquire(&sibling(dataset, "lock")).ok();
        Ok(datasets.filter_map(try_lock).collect())
    }

    /// Returns whether there is a dataset to update, and fails if something else is in its place.
    fn has_dataset(&self) -> io::Result<bool> {
        let is_empty = match fs::read_dir(&self.destination) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            entries => entries?.next().is_none(),
        };
        if is_empty || self.destination.join(SUCCESS_MARKER).exists() {
            Ok(true)
        } else {
            Err(no_dataset_error())
        }
    }

    /// Returns a durable directory with `parts` and the `kept` files of the destination.
    fn build(&self, parts: &[Part], kept: &[String]) -> io::Result<PathBuf> {
        let dataset = self.staging.join("dataset");
        let names = parts.iter().map(|part| &part.name).chain(kept);
        let parents = names.flat_map(|name| Path::new(name).ancestors().skip(1));
        let directories: BTreeSet<_> = parents.chain([Path::new("")]).collect();
        // Unlike `create_dir_all`, this fails if the file system equates `a=x` and `a=X`.
        for directory in &directories {
            fs::create_dir(dataset.join(directory))
                .map_err(|error| with_path(directory, &error))?;
        }
        for part in parts {
            fs::rename(self.staging.join(&part.attempt), dataset.join(&part.name))?;
        }
        for name in kept {
            let old = self.destination.join(name);
            let new = dataset.join(name);
            if is_staged(name) {
                // Another save may be writing this file, so a copy could be incomplete. That save
                // fails if the file is missing.
                let _ = fs::hard_link(&old, &new);
            } else {
                link_or_copy(&old, &new).map_err(|error| with_path(&old, &error))?;
            }
        }
        File::create(dataset.join(SUCCESS_MARKER))?.sync_all()?;
        for directory in directories {
            // A private dataset must stay private.
            if let Ok(old) = fs::metadata(self.destination.join(directory)) {
                copy_owner(&old, &dataset.join(directory), &self.destination);
                fs::set_permissions(dataset.join(directory), old.permissions())?;
            }
            sync_dir(&dataset.join(directory))?;
        }
        Ok(dataset)
    }

    fn create(&self, dataset: &Path) -> io::Result<()> {
        // If two saves race, the second one fails, because a rename cannot replace a non-empty
        // directory.
        fs::rename(dataset, &self.destination).map_err(|error| match error.kind() {
            ErrorKind::DirectoryNotEmpty => destination_exists(),
            _ => error,
        })?;
        self.sync_publication()
    }

    /// The rename cannot be taken back safely, so the error warns against repeating an append.
    fn sync_publication(&self) -> io::Result<()> {
        sync_parent(&self.destination).map_err(|error| {
            let message = format!(
                "the new version is published, but may not outlast a power cut ({error}): check \
                 the disk, and do not append the same rows again"
            );
            io::Error::new(error.kind(), message)
        })
    }

    /// Publishes `dataset`, and moves the old version into the staging directory.
    fn replace(&self, dataset: &Path) -> io::Result<()> {
        match exchange(dataset, &self.destination) {
            Ok(()) => return self.sync_publication(),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::Unsupported | ErrorKind::InvalidInput
                ) => {}
            Err(error) => return Err(error),
        }
        // NFS and Windows cannot exchange two names, so the destination is missing for a moment.
        fs::rename(&self.destination, sibling(&self.destination, "old"))?;
        let created = self.create(dataset);
        // The next save tries again, and a failure here does not change which version is published.
        if let Err(error) = self.recover() {
            let old = sibling(&self.destination, "old");
            log::warn!("the old version is left in {} ({error})", old.display());
        }
        created
    }

    /// Completes two renames that replace the destination. If only the first has happened, the old
    /// version returns.
    fn recover(&self) -> io::Result<()> {
        let old = sibling(&self.destination, "old");
        if !old.exists() {
            Ok(())
        } else if self.destination.exists() {
            // The rename is atomic, unlike a removal, so half a version never returns.
            let trash = tempfile::tempdir_in(&self.staging)?;
            fs::rename(old, trash.path().join("old"))
        } else {
            self.create(&old)
        }
    }
}

/// Returns a hidden path beside a dataset, which is the same for all its saves.
fn sibling(dataset: &Path, purpose: &str) -> PathBuf {
    let mut name = OsString::from(format!(".rdd-{purpose}-"));
    name.push(dataset.file_name().unwrap_or_default());
    dataset.with_file_name(name)
}

/// Returns whether a path belongs to a save into one of the dataset's directories.
fn is_staged(path: &str) -> bool {
    path.split('/').any(|name| name.starts_with(STAGING_PREFIX))
}

/// Adds the paths of all files below `directory`, each after `prefix`. A link counts as a file.
fn list_files(directory: &Path, prefix: &str, files: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else {
            let error = invalid_data("the name is not UTF-8: rename it");
            return Err(with_path(&entry.path(), &error));
        };
        if entry.file_type()?.is_dir() {
            let prefix = format!("{prefix}{name}/");
            match list_files(&entry.path(), &prefix, files) {
                // The other save has ended.
                Err(error) if error.kind() == ErrorKind::NotFound && is_staged(&prefix) => {}
                listed => listed?,
            }
        } else {
            files.push(format!("{prefix}{name}"));
        }
    }
    Ok(())
}

/// Lets the files of `staging` get the group that they would get in `destination`.
#[cfg(unix)]
fn inherit_group(destination: &Path, staging: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    const SET_GROUP_ID: u32 = 0o2000;
    let old = fs::metadata(destination).ok();
    let Some(old) = old.filter(|old| old.mode() & SET_GROUP_ID != 0) else {
        return Ok(());
    };
    // `copy_owner` warns if this process is not in that group.
    let _ = chown(staging, None, Some(old.gid()));
    let mode = fs::metadata(staging)?.mode() | SET_GROUP_ID;
    fs::set_permissions(staging, fs::Permissions::from_mode(mode))
}

#[cfg(not(unix))]
fn inherit_group(_: &Path, _: &Path) -> io::Result<()> {
    Ok(())
}

/// Gives a new directory the owner and group of the old one, as far as this process may.
#[cfg(unix)]
fn copy_owner(old: &fs::Metadata, new: &Path, dataset: &Path) {
    use std::os::unix::fs::{MetadataExt, chown};

    let is_same = |new: fs::Metadata| (new.uid(), new.gid()) == (old.uid(), old.gid());
    if new.metadata().is_ok_and(is_same) || chown(new, Some(old.uid()), Some(old.gid())).is_ok() {
        return;
    }
    let _ = chown(new, None, Some(old.gid()));
    static WARNED: std::sync::Once = std::sync::Once::new();
    WARNED.call_once(|| {
        log::warn!(
            "the directories of {} get another owner or group: use chown if that locks anyone out",
            dataset.display()
        );
    });
}

#[cfg(not(unix))]
fn copy_owner(_: &fs::Metadata, _: &Path, _: &Path) {}

/// Some file systems have no hard links, and Linux refuses those to files of other users.
fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    if fs::hard_link(from, to).is_ok() {
        return Ok(());
    }
    let (mut original, mut copy) = (File::open(from)?, File::create_new(to)?);
    copy.set_permissions(original.metadata()?.permissions())?;
    io::copy(&mut original, &mut copy)?;
    copy.sync_all()
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn exchange(a: &Path, b: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};

    Ok(renameat_with(CWD, a, CWD, b, RenameFlags::EXCHANGE)?)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn exchange(_: &Path, _: &Path) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}
